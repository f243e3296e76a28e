"""The SQL that both kinds of database understand. Values only ever travel as parameters.

Each provides ``barnacle_now()``, the time by which rows expire. It is the database's own, so that a
worker with a wrong clock cannot delete receipts early.

No statement may read a whole table or backlog, even if the planner's statistics are missing or out
of date. So several are written in a way that only one index can serve. An expression such as
``due + 0`` rules out the indexes of that column. A ``LIMIT (SELECT ...)`` hides its size from
PostgreSQL, which could otherwise expect to need all matching rows, and sort them for each page.
"""

# ruff: noqa: S608 - only constants and the names of parameters become SQL text

MAX_COUNTED = 10_000  # Counting more would make a backlog slow down its own cure.
MAX_MOVED = 10_000  # by one postponement. The others still wait, but each search passes over them.
SWEEP_ROWS = 1000
SAMPLE_ROWS = 20


def _of_key(name: str, key: str) -> str:
    # With `=`, PostgreSQL may follow another index in the same order, and filter all rows by key.
    return f"FROM barnacle_planned o WHERE o.name = {name} AND o.key BETWEEN {key} AND {key}"


def load(name: str, key: str, known: str, receipt_id: str, due_by: str) -> str:
    """Return the query for one `Row`. The arguments are SQL expressions for a `Query`.

    Of a key's first planned call and its first timer, the one that has waited longer is next. So
    neither kind can starve the other.
    """
    of_key = _of_key(name, key)
    first_call = "AND NOT o.is_timer ORDER BY o.key, o.number LIMIT 1"
    first_timer = "AND o.is_timer ORDER BY o.key, o.due, o.number LIMIT 1"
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
                (SELECT o.due {of_key} AND o.number <> p.number {first_call}) IS NOT NULL
                OR ((SELECT o.due {of_key} AND o.number <> p.number {first_timer}) <= {due_by})
                    IS TRUE
            END AS has_more
        FROM (SELECT 1) AS one
        LEFT JOIN barnacle_states s ON s.name = {name} AND s.key = {key}
        LEFT JOIN barnacle_planned p ON p.number = CASE WHEN {due_by} IS NOT NULL THEN (
            SELECT heads.number FROM (
                SELECT * FROM (SELECT o.number, o.due, o.planned_at {of_key} {first_call}) AS c
                UNION ALL
                SELECT * FROM (SELECT o.number, o.due, o.planned_at {of_key} {first_timer}) AS t
            ) AS heads
            WHERE heads.due <= {due_by}
            ORDER BY
                CASE WHEN heads.due > heads.planned_at THEN heads.due ELSE heads.planned_at END,
                heads.number
            LIMIT 1
        ) END
    """


# It jumps from name to name in an index, so future timers cost nothing. The last name is NULL.
_WITH_NAMES = """
    WITH RECURSIVE names (name) AS (
        SELECT min(name) FROM barnacle_planned
        UNION ALL
        SELECT (SELECT min(p.name) FROM barnacle_planned p WHERE p.name > names.name)
        FROM names WHERE names.name IS NOT NULL
    )
"""

# Takes the time before which a call is overdue, and returns a `Backlog` for each name.
BACKLOGS = f"""
    {_WITH_NAMES}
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

# Takes the time. A call that waits behind a postponed one is not due.
ANY_DUE_CALL = f"""
    {_WITH_NAMES}
    SELECT 1 FROM names CROSS JOIN barnacle_planned p
    WHERE p.name = names.name AND p.due <= ?1 AND (p.is_timer OR NOT EXISTS (
        SELECT 1 FROM barnacle_planned o
        WHERE o.name = p.name AND o.key = p.key AND NOT o.is_timer AND o.number < p.number
            AND o.due > ?1
    ))
    LIMIT 1
"""

# Takes a name, the key after which to continue, and the size of the page.
STATES = """
    SELECT key, state FROM barnacle_states
    WHERE name = ?1 AND key > ?2 AND state IS NOT NULL ORDER BY key LIMIT (SELECT ?3)
"""

# Takes a name, and returns its first and last keys, each with whether it has a state. Skipping the
# deleted keys could mean reading millions of rows.
_KEYS = "SELECT key, state IS NOT NULL FROM barnacle_states WHERE name = ?1 ORDER BY key"
SAMPLE_KEYS = f"""
    SELECT * FROM ({_KEYS} LIMIT (SELECT {SAMPLE_ROWS})) AS first_keys
    UNION ALL SELECT * FROM ({_KEYS} DESC LIMIT (SELECT {SAMPLE_ROWS})) AS last_keys
"""


def postpone(count: int) -> list[str]:
    """Return two statements. Both take so many times a name, a key, an id, a time and an error.

    The first postpones the calls. The second moves the calls that wait behind them too, so that no
    search finds those meanwhile. Neither changes what a key will do, so they need no new version.
    The second only mentions the error because SQLite refuses a last parameter that is not used.
    """
    rows = [[f"?{5 * row + column}" for column in range(1, 6)] for row in range(count)]
    values = ", ".join(f"({', '.join(row)})" for row in rows)
    waiting = " UNION ALL ".join(
        f"""
        SELECT number, {until} AS until FROM (
            SELECT o.number {_of_key(name, key)} AND NOT o.is_timer AND o.due + 0 < {until}
                AND (SELECT NOT is_timer FROM barnacle_planned WHERE id = {call_id})
                AND {error} IS NOT NULL
            ORDER BY o.key, o.number LIMIT (SELECT {MAX_MOVED // count})
        ) AS calls
        """
        for name, key, call_id, until, error in rows
    )
    return [
        f"""
        UPDATE barnacle_planned SET due = v.column4, failures = failures + 1, error = v.column5
        FROM (VALUES {values}) AS v WHERE id = v.column3
        """,
        f"""
        UPDATE barnacle_planned SET due = waiting.until FROM ({waiting}) AS waiting
        WHERE barnacle_planned.number = waiting.number AND due + 0 < waiting.until
        """,
    ]


def _sweep(table: str, columns: str) -> str:
    # The condition is repeated for a row that a save renews while this statement waits for it.
    return f"""
        DELETE FROM {table} WHERE expires + 0 < barnacle_now() AND ({columns}) IN (
            SELECT {columns} FROM {table} WHERE expires < barnacle_now()
            ORDER BY expires LIMIT {SWEEP_ROWS}
        )
        RETURNING 1
    """


SWEEPS = (_sweep("barnacle_receipts", "name, key, id"), _sweep("barnacle_states", "name, key"))
