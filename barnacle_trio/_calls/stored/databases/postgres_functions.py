"""The functions of a store in PostgreSQL. Like the tables, they are part of its format.

A function has its own settings, and keeps its plans, also behind a pooler. Each takes a batch as
parallel arrays, which are twice as fast as one array of records. The ended and the new planned
calls of all changes are in one list each, and ``ended_ends`` and ``plan_ends`` say where a change's
end.
"""

# ruff: noqa: S608 - only constants become SQL text

from . import statements
from .interface import EMPTY_ROW_LIFETIME, FORMAT, NO_ROW, READY

# A plan that was made for an empty table must still use the indexes. The server must give up on a
# lock before we do, or each new attempt would leave one more waiting session behind.
_SETTINGS = """
    SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
    SET plan_cache_mode = force_generic_plan SET lock_timeout = '4s'
"""

FUNCTIONS = f"""
CREATE FUNCTION barnacle_now() RETURNS float8 LANGUAGE sql STABLE
    AS $$ SELECT date_part('epoch', now()) $$;

CREATE FUNCTION barnacle_check(store bytea) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE 'the server is a standby';
    END IF;
    PERFORM FROM barnacle_store WHERE id = store AND format = {FORMAT} AND status = '{READY}';
    IF NOT FOUND THEN
        RAISE 'the store has been moved, upgraded or replaced';
    END IF;
    RETURN true;
END $$;

CREATE FUNCTION barnacle_load(
    store bytea, names text[], keys bytea[], versions bigint[], receipt_ids bytea[], times float8[]
) RETURNS TABLE (
    version bigint, state bytea, receipt bytea,
    id bytea, function text, arguments bytea, is_timer boolean, failures integer, has_more boolean
) LANGUAGE plpgsql STABLE {_SETTINGS} AS $$
BEGIN
    PERFORM barnacle_check(store);
    IF num_nonnulls(VARIADIC receipt_ids) + num_nonnulls(VARIADIC times) = 0 THEN
        FOR i IN 1 .. cardinality(keys) LOOP
            SELECT s.version, CASE WHEN s.version <> versions[i] THEN s.state END
            INTO version, state
            FROM barnacle_states s WHERE s.name = names[i] AND s.key = keys[i];
            RETURN NEXT;
        END LOOP;
    ELSE
        -- Starting this query takes longer than running it, so a batch starts it only once.
        -- OFFSET keeps the planner from joining the batch with whole tables.
        RETURN QUERY SELECT answer.*
        FROM unnest(names, keys, versions, receipt_ids, times)
            WITH ORDINALITY AS q (name, key, known, receipt_id, due_by, n),
            LATERAL (
                {statements.load("q.name", "q.key", "q.known", "q.receipt_id", "q.due_by")} OFFSET 0
            ) AS answer
        ORDER BY q.n;
    END IF;
END $$;

CREATE FUNCTION barnacle_save(
    store bytea, names text[], keys bytea[], olds bigint[], news bigint[], states bytea[],
    receipt_ids bytea[], receipts bytea[], receipt_seconds float8[], ends_timers boolean[],
    ended_ends bigint[], plan_ends bigint[], ended bytea[],
    plan_ids bytea[], plan_names text[], plan_keys bytea[], plan_shards bigint[],
    plan_is_timer boolean[], plan_due float8[], plan_at float8[], plan_functions text[],
    plan_arguments bytea[]
) RETURNS SETOF bigint LANGUAGE plpgsql {_SETTINGS} AS $$
DECLARE
    expiry float8;
    is_saved boolean;
BEGIN
    PERFORM barnacle_check(store);
    FOR i IN 1 .. cardinality(keys) LOOP
        expiry := CASE WHEN states[i] IS NULL THEN barnacle_now() + {EMPTY_ROW_LIFETIME} END;
        is_saved := receipt_ids[i] IS NULL;
        IF NOT is_saved THEN
            is_saved := NOT EXISTS (
                SELECT FROM barnacle_receipts
                WHERE name = names[i] AND key = keys[i] AND id = receipt_ids[i]
                    AND expires > barnacle_now()
            );
        END IF;
        IF is_saved AND olds[i] = {NO_ROW} THEN
            INSERT INTO barnacle_states VALUES (names[i], keys[i], news[i], states[i], expiry)
            ON CONFLICT DO NOTHING;
            is_saved := FOUND;
        ELSIF is_saved THEN
            UPDATE barnacle_states SET version = news[i], state = states[i], expires = expiry
            WHERE name = names[i] AND key = keys[i] AND version = olds[i];
            is_saved := FOUND;
        END IF;
        IF NOT is_saved THEN  -- An earlier copy of this statement may have saved the change.
            RETURN QUERY SELECT version FROM barnacle_states
            WHERE name = names[i] AND key = keys[i] AND version = news[i];
            CONTINUE;
        END IF;

        IF receipt_ids[i] IS NOT NULL THEN
            INSERT INTO barnacle_receipts VALUES (
                names[i], keys[i], receipt_ids[i], receipts[i], barnacle_now() + receipt_seconds[i]
            ) ON CONFLICT (name, key, id)
            DO UPDATE SET receipt = excluded.receipt, expires = excluded.expires;
        END IF;
        FOR j IN coalesce(ended_ends[i - 1], 0) + 1 .. ended_ends[i] LOOP
            -- No index serves this form of equality, so that of the id is used.
            DELETE FROM barnacle_planned
            WHERE id = ended[j] AND (name, key) IS NOT DISTINCT FROM (names[i], keys[i]);
        END LOOP;
        IF ends_timers[i] THEN
            DELETE FROM barnacle_planned WHERE name = names[i] AND key = keys[i] AND is_timer;
        END IF;
        FOR j IN coalesce(plan_ends[i - 1], 0) + 1 .. plan_ends[i] LOOP
            INSERT INTO barnacle_planned
                (id, name, key, shard, is_timer, due, planned_at, function, arguments)
            VALUES (
                plan_ids[j], plan_names[j], plan_keys[j], plan_shards[j], plan_is_timer[j],
                plan_due[j], plan_at[j], plan_functions[j], plan_arguments[j]
            );
        END LOOP;
        RETURN NEXT news[i];
    END LOOP;
END $$;

CREATE FUNCTION barnacle_look(
    overdue_at float8, store bytea, names text[], keys bytea[], versions bigint[]
) RETURNS TABLE (backlog text, first_due float8, failing_or_index bigint, overdue bigint)
LANGUAGE plpgsql STABLE {_SETTINGS} AS $$
#variable_conflict use_column
BEGIN
    PERFORM barnacle_check(store);
    RETURN QUERY {statements.BACKLOGS.replace("?1", "overdue_at")};
    RETURN QUERY SELECT NULL::text, NULL::float8, w.n - 1, NULL::bigint
    FROM unnest($3, keys, versions) WITH ORDINALITY AS w (name, key, known, n)
    WHERE w.known <> coalesce(
        (SELECT s.version FROM barnacle_states s WHERE s.name = w.name AND s.key = w.key), {NO_ROW}
    );
END $$;
"""
