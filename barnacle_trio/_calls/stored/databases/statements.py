"""The SQL that both kinds of database understand. Values only ever travel as parameters.

Each provides ``barnacle_now()``, the time by which rows expire. It is the database's own, so that a
worker with a wrong clock cannot delete receipts early.
"""

# ruff: noqa: S608 - only constants and the names of parameters become SQL text

MAX_COUNTED = 10_000  # Counting more would make a backlog slow down its own cure.
SWEEP_ROWS = 1000


def load(name: str, key: str, known: str, receipt_id: str, due_by: str) -> str:
    """Return the query for one `Row`. The arguments are SQL expressions for a `Query`.

    Of a key's first planned call and its first timer, the one that has waited longer is next. So
    neither kind can starve the other.
    """
    calls = f"FROM barnacle_planned o WHERE o.name = {name} AND o.key = {key} AND NOT o.is_timer"
    timers = (
        f"FROM barnacle_planned o WHERE o.name = {name} AND o.key = {key} AND o.is_timer "
        f"AND o.due <= {due_by}"
    )
    return f"""
        SELECT
            s.version,
            CASE WHEN s.version <> {known} THEN s.state END AS state,
            CASE WHEN {receipt_id} IS NOT NULL THEN (
                SELECT r.receipt FROM barnacle_receipts r
                WHERE r.name = {name} AND r.key = {key} AND r.id = {receipt_id}
                    AND r.expires > barnacle_now()
            ) END AS receipt,
            p.id, p.function, p.arguments, p.is_timer, p.failures,
            CASE WHEN p.id IS NOT NULL THEN
                EXISTS (SELECT 1 {calls} AND o.number <> p.number)
                OR EXISTS (SELECT 1 {timers} AND o.number <> p.number)
            END AS has_more
        FROM (SELECT 1) AS one
        LEFT JOIN barnacle_states s ON s.name = {name} AND s.key = {key}
        LEFT JOIN barnacle_planned p ON p.number = CASE WHEN {due_by} IS NOT NULL THEN (
            SELECT heads.number FROM (
                SELECT * FROM (
                    SELECT o.number, o.due, o.planned_at {calls} ORDER BY o.number LIMIT 1
                ) AS first_call
                UNION ALL
                SELECT * FROM (
                    SELECT o.number, o.due, o.planned_at {timers} ORDER BY o.due, o.number LIMIT 1
                ) AS first_timer
            ) AS heads
            WHERE heads.due <= {due_by}
            ORDER BY
                CASE WHEN heads.due > heads.planned_at THEN heads.due ELSE heads.planned_at END,
                heads.number
            LIMIT 1
        ) END
    """


# Takes the time before which a call is overdue, and returns a `Backlog` for each name. It jumps
# from name to name in an index, so future timers cost nothing.
BACKLOGS = f"""
    WITH RECURSIVE names (name) AS (
        SELECT min(name) FROM barnacle_planned
        UNION ALL
        SELECT (SELECT min(p.name) FROM barnacle_planned p WHERE p.name > names.name)
        FROM names WHERE names.name IS NOT NULL
    )
    SELECT
        name,
        (SELECT p.due FROM barnacle_planned p WHERE p.name = names.name ORDER BY p.due LIMIT 1),
        (SELECT count(*) FROM (
            SELECT 1 FROM barnacle_planned p
            WHERE p.name = names.name AND p.failures > 0 LIMIT {MAX_COUNTED}
        ) AS failing),
        (SELECT count(*) FROM (
            SELECT p.planned_at FROM barnacle_planned p
            WHERE p.name = names.name AND p.due < ?1 ORDER BY p.due, p.number LIMIT {MAX_COUNTED}
        ) AS late WHERE late.planned_at < ?1)
    FROM names WHERE name IS NOT NULL
"""

# Takes a name, the `due` and `number` after which to continue, the last `due`, a "1" or "0" for
# each shard, and the size of the page.
DUE_CALLS = """
    SELECT due, number, key, function FROM barnacle_planned
    WHERE name = ?1 AND (due, number) > (?2, ?3) AND due <= ?4 AND substr(?5, shard + 1, 1) = '1'
    ORDER BY due, number LIMIT ?6
"""

# Takes the time. A call that waits behind a postponed one is not due.
ANY_DUE_CALL = """
    SELECT 1 FROM barnacle_planned p
    WHERE p.due <= ?1 AND (p.is_timer OR NOT EXISTS (
        SELECT 1 FROM barnacle_planned o
        WHERE o.name = p.name AND o.key = p.key AND NOT o.is_timer AND o.number < p.number
            AND o.due > ?1
    ))
    LIMIT 1
"""

# Takes a name, the key after which to continue, and the size of the page.
STATES = """
    SELECT key, state FROM barnacle_states
    WHERE name = ?1 AND key > ?2 AND state IS NOT NULL ORDER BY key LIMIT ?3
"""


def postpone(count: int) -> list[str]:
    """Return two statements. Both take so many times a name, a key, an id, a time and an error.

    The first postpones the calls. The second moves the calls that wait behind them too, so that no
    search finds those meanwhile. Neither changes what a key will do, so they need no new version.
    """
    rows = (range(start, start + 5) for start in range(1, 5 * count, 5))
    values = ", ".join("(" + ", ".join(f"?{number}" for number in row) + ")" for row in rows)
    return [
        f"""
        UPDATE barnacle_planned SET due = v.column4, failures = failures + 1, error = v.column5
        FROM (VALUES {values}) AS v WHERE id = v.column3
        """,
        f"""
        UPDATE barnacle_planned SET due = v.column4
        FROM (VALUES {values}) AS v
        WHERE name = v.column1 AND key = v.column2 AND NOT is_timer AND due < v.column4
            AND EXISTS (SELECT 1 FROM barnacle_planned o WHERE o.id = v.column3 AND NOT o.is_timer)
        """,
    ]


def _sweep(table: str, columns: str) -> str:
    # The condition is repeated for a row that a save renews while this statement waits for it.
    return f"""
        DELETE FROM {table} WHERE expires < barnacle_now() AND ({columns}) IN (
            SELECT {columns} FROM {table} WHERE expires < barnacle_now()
            ORDER BY expires LIMIT {SWEEP_ROWS}
        )
        RETURNING 1
    """


SWEEPS = (_sweep("barnacle_receipts", "name, key, id"), _sweep("barnacle_states", "name, key"))
