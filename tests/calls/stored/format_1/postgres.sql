CREATE FUNCTION public.barnacle_check(store bytea) RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE 'the server is a standby';
    END IF;
    PERFORM FROM barnacle_store WHERE id = store AND format = 1 AND status = 'ready';
    IF NOT FOUND THEN
        RAISE 'the store has been moved, upgraded or replaced';
    END IF;
    RETURN true;
END $$;

CREATE FUNCTION public.barnacle_load(store bytea, names text[], keys bytea[], versions bigint[], receipt_ids bytea[], times double precision[]) RETURNS TABLE(version bigint, state bytea, receipt bytea, id bytea, function text, arguments bytea, is_timer boolean, failures integer, has_more boolean)
    LANGUAGE plpgsql STABLE
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET lock_timeout TO '4s'
    AS $$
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
                
        SELECT
            s.version,
            CASE WHEN s.version <> q.known THEN s.state END AS state,
            CASE WHEN q.receipt_id IS NOT NULL THEN (
                SELECT r.receipt FROM barnacle_receipts r
                WHERE r.name = q.name AND r.key = q.key AND r.id = q.receipt_id
                    AND r.expires > barnacle_now()
            ) END AS receipt,
            p.id, p.function, p.arguments, p.is_timer, p.failures,
            CASE WHEN p.id IS NOT NULL THEN
                (SELECT o.due FROM barnacle_planned o WHERE o.name = q.name AND o.key BETWEEN q.key AND q.key AND o.number <> p.number AND NOT o.is_timer ORDER BY o.key, o.number LIMIT 1) IS NOT NULL
                OR ((SELECT o.due FROM barnacle_planned o WHERE o.name = q.name AND o.key BETWEEN q.key AND q.key AND o.number <> p.number AND o.is_timer ORDER BY o.key, o.due, o.number LIMIT 1) <= q.due_by)
                    IS TRUE
            END AS has_more
        FROM (SELECT 1) AS one
        LEFT JOIN barnacle_states s ON s.name = q.name AND s.key = q.key
        LEFT JOIN barnacle_planned p ON p.number = CASE WHEN q.due_by IS NOT NULL THEN (
            SELECT heads.number FROM (
                SELECT * FROM (SELECT o.number, o.due, o.planned_at FROM barnacle_planned o WHERE o.name = q.name AND o.key BETWEEN q.key AND q.key AND NOT o.is_timer ORDER BY o.key, o.number LIMIT 1) AS c
                UNION ALL
                SELECT * FROM (SELECT o.number, o.due, o.planned_at FROM barnacle_planned o WHERE o.name = q.name AND o.key BETWEEN q.key AND q.key AND o.is_timer ORDER BY o.key, o.due, o.number LIMIT 1) AS t
            ) AS heads
            WHERE heads.due <= q.due_by
            ORDER BY
                CASE WHEN heads.due > heads.planned_at THEN heads.due ELSE heads.planned_at END,
                heads.number
            LIMIT 1
        ) END
     OFFSET 0
            ) AS answer
        ORDER BY q.n;
    END IF;
END $$;

CREATE FUNCTION public.barnacle_look(overdue_at double precision, store bytea, names text[], keys bytea[], versions bigint[]) RETURNS TABLE(backlog text, first_due double precision, failing_or_index bigint, overdue bigint)
    LANGUAGE plpgsql STABLE
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET lock_timeout TO '4s'
    AS $_$
#variable_conflict use_column
BEGIN
    PERFORM barnacle_check(store);
    RETURN QUERY 
    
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
            WHERE p.name = names.name AND p.failures > 0 LIMIT 10000
        ) AS failing),
        (SELECT count(*) FROM (
            SELECT p.planned_at FROM barnacle_planned p
            WHERE p.name = names.name AND p.due < overdue_at ORDER BY p.due, p.number LIMIT 10000
        ) AS late WHERE late.planned_at < overdue_at)
    FROM names WHERE name IS NOT NULL
;
    RETURN QUERY SELECT NULL::text, NULL::float8, w.n - 1, NULL::bigint
    FROM unnest($3, keys, versions) WITH ORDINALITY AS w (name, key, known, n)
    WHERE w.known <> coalesce(
        (SELECT s.version FROM barnacle_states s WHERE s.name = w.name AND s.key = w.key), 0
    );
END $_$;

CREATE FUNCTION public.barnacle_now() RETURNS double precision
    LANGUAGE sql STABLE
    AS $$ SELECT date_part('epoch', now()) $$;

CREATE FUNCTION public.barnacle_save(store bytea, names text[], keys bytea[], olds bigint[], news bigint[], states bytea[], receipt_ids bytea[], receipts bytea[], receipt_seconds double precision[], ends_timers boolean[], ended_ends bigint[], plan_ends bigint[], ended bytea[], plan_ids bytea[], plan_names text[], plan_keys bytea[], plan_shards bigint[], plan_is_timer boolean[], plan_due double precision[], plan_at double precision[], plan_functions text[], plan_arguments bytea[]) RETURNS SETOF bigint
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET lock_timeout TO '4s'
    AS $$
DECLARE
    expiry float8;
    is_saved boolean;
BEGIN
    PERFORM barnacle_check(store);
    FOR i IN 1 .. cardinality(keys) LOOP
        expiry := CASE WHEN states[i] IS NULL THEN barnacle_now() + 604800.0 END;
        is_saved := receipt_ids[i] IS NULL;
        IF NOT is_saved THEN
            is_saved := NOT EXISTS (
                SELECT FROM barnacle_receipts
                WHERE name = names[i] AND key = keys[i] AND id = receipt_ids[i]
                    AND expires > barnacle_now()
            );
        END IF;
        IF is_saved AND olds[i] = 0 THEN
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

CREATE TABLE public.barnacle_planned (
    number bigint NOT NULL,
    id bytea NOT NULL,
    name text NOT NULL,
    key bytea NOT NULL,
    shard integer NOT NULL,
    is_timer boolean NOT NULL,
    due double precision NOT NULL,
    planned_at double precision NOT NULL,
    function text NOT NULL,
    arguments bytea NOT NULL,
    failures integer DEFAULT 0 NOT NULL,
    error bytea
);

ALTER TABLE public.barnacle_planned ALTER COLUMN number ADD GENERATED BY DEFAULT AS IDENTITY (
    SEQUENCE NAME public.barnacle_planned_number_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);

CREATE TABLE public.barnacle_receipts (
    name text NOT NULL,
    key bytea NOT NULL,
    id bytea NOT NULL,
    receipt bytea NOT NULL,
    expires double precision NOT NULL
);

CREATE TABLE public.barnacle_states (
    name text NOT NULL,
    key bytea NOT NULL,
    version bigint NOT NULL,
    state bytea,
    expires double precision
);
ALTER TABLE ONLY public.barnacle_states ALTER COLUMN state SET COMPRESSION lz4;

CREATE TABLE public.barnacle_store (
    id bytea NOT NULL,
    format integer NOT NULL,
    status text NOT NULL
);

INSERT INTO public.barnacle_planned VALUES (1, '\x01a2fdea595170d8b5d5690ce54f3b8d', 'auctions', '\x6d000000046c616d70', 670, true, 32472230400, 1799556323.6657603, 'close', '\x8374000000027704617267736c000000016d000000046c616d706a77066b77617267737400000000', 0, NULL);
INSERT INTO public.barnacle_planned VALUES (2, '\x01a2fdea599d761580a45b468f1a1dbb', 'ledgers', '\x68026d000000046c616d7062000007e4', 652, false, 0, 1799556323.741251, 'record', '\x8374000000027704617267736c0000000168026d000000046c616d7062000007e46a77066b776172677374000000026d000000046e6f74656d000000036269646d000000056f66666572740000000277066269646465726d000000047a6fc3ab770570726963657400000004770a5f5f7374727563745f5f770e456c697869722e446563696d616c77047369676e61017704636f6566616e770365787062fffffffe', 0, NULL);
INSERT INTO public.barnacle_planned VALUES (3, '\x01a2fdea59b2718585bab2ade46b2220', 'ledgers', '\x68026d000000046c616d7062000007e4', 652, false, 0, 1799556323.7623808, 'record', '\x8374000000027704617267736c0000000168026d000000046c616d7062000007e46a77066b776172677374000000026d000000046e6f74656d000000036269646d000000056f66666572740000000277066269646465726d00000003616e6e770570726963657400000004770a5f5f7374727563745f5f770e456c697869722e446563696d616c77047369676e61017704636f6566610277036578706100', 0, NULL);
INSERT INTO public.barnacle_planned VALUES (5, '\x01a2fdea59d0704caefe444df33d55c9', 'auctions', '\x6d00000005636c6f636b', 322, true, 1799556324.8035128, 1799556323.7925122, 'close', '\x8374000000027704617267736c000000016d00000005636c6f636b6a77066b77617267737400000000', 1, '\x61406d656d6f727920646f6573206e6f7420736572766520746869732066756e6374696f6e3a2073657276652069742c206f722064726f70207468652063616c6c');

INSERT INTO public.barnacle_receipts VALUES ('auctions', '\x6d000000046c616d70', '\xf21026fdce688dd8f3df4c2c456424360a352735376a600085f4becbd677ca62', '\x8368036d000000201929d926c72292d8b812da731f335ca122eadbcd6a2f2ab7bdb333bb87880e7d77026f6b6101', 32472230400);
INSERT INTO public.barnacle_receipts VALUES ('auctions', '\x6d000000046c616d70', '\xcd79603a4d49755fc5702841dd3836ed446291015d96d4be1b9512ecbf17dafa', '\x8368036d00000020a52618f2a4896d97cebe8214ca656666c7fc146d8ab400b0cb7ec9f16e4eebf977056572726f7274000000047704747970656d0000002a74657374732e63616c6c732e73746f7265642e666f726d61745f312e70726f6772616d2e546f6f4c6f7777076d6573736167656d00000004312e313077066672616d65736a770672616973656474000000047705636c6173736d00000006546f6f4c6f777704706174686d0000002a74657374732e63616c6c732e73746f7265642e666f726d61745f312e70726f6772616d2e546f6f4c6f777704617267736c000000016d00000004312e31306a770a617474726962757465737400000000', 32472230400);
INSERT INTO public.barnacle_receipts VALUES ('auctions', '\x6d000000046c616d70', '\xe0d053c7703642f77d06ef1f54bdf0734f05e9fab9db332e4aadd4414b5d8612', '\x8368036d0000000077026f6b6102', 32472230400);
INSERT INTO public.barnacle_receipts VALUES ('auctions', '\x6d0000000476617365', '\xe05fda404daa78fde11a84a0737a111bf8ed11d551e37149406de57f9ffadb87', '\x8368036d00000020f102660550ef71fbfeefefe5a5b4d69b80463d1ec97667b259c8ec1b3ffd101e77026f6b6d0000000764656c65746564', 32472230400);

INSERT INTO public.barnacle_states VALUES ('auctions', '\x6d000000046c616d70', 5692645843166527467, '\x8374000000067707656e64735f6174740000000d770a5f5f7374727563745f5f770f456c697869722e4461746554696d65770863616c656e6461727713456c697869722e43616c656e6461722e49534f7704796561726200000bb777056d6f6e74686101770364617961027704686f7572610077066d696e757465610077067365636f6e646100770b6d6963726f7365636f6e64680261006106770a7574635f6f66667365746100770a7374645f6f66667365746100770974696d655f7a6f6e656d000000074574632f55544377097a6f6e655f616262726d000000035554437705737461676577046f70656e7704626964736c00000002740000000277066269646465726d000000047a6fc3ab770570726963657400000004770a5f5f7374727563745f5f770e456c697869722e446563696d616c77047369676e61017704636f6566616e770365787062fffffffe740000000277066269646465726d00000003616e6e770570726963657400000004770a5f5f7374727563745f5f770e456c697869722e446563696d616c77047369676e61017704636f65666102770365787061006a7707626964646572737400000002770a5f5f7374727563745f5f770d456c697869722e4d617053657477036d617074000000026d00000003616e6e6a6d000000047a6fc3ab6a7707706963747572656d0000000200ff770574696d65726d0000002430316132666465612d353935312d373064382d623564352d363930636535346633623864', NULL);
INSERT INTO public.barnacle_states VALUES ('auctions', '\x6d00000005636c6f636b', 7494633186183114609, '\x8374000000067707656e64735f6174740000000d770a5f5f7374727563745f5f770f456c697869722e4461746554696d65770863616c656e6461727713456c697869722e43616c656e6461722e49534f77047965617262000007e477056d6f6e74686101770364617961027704686f7572610377066d696e757465610477067365636f6e646105770b6d6963726f7365636f6e64680262000002a66106770a7574635f6f66667365746100770a7374645f6f66667365746100770974696d655f7a6f6e656d000000074574632f55544377097a6f6e655f616262726d000000035554437705737461676577046f70656e7704626964736a7707626964646572737400000002770a5f5f7374727563745f5f770d456c697869722e4d617053657477036d617074000000007707706963747572656d0000000200ff770574696d65726d0000002430316132666465612d353964302d373034632d616566652d343434646633336435356339', NULL);
INSERT INTO public.barnacle_states VALUES ('auctions', '\x6d0000000476617365', 8576161322378741741, NULL, 32472230400);

INSERT INTO public.barnacle_store VALUES ('\x01a2fdea582775bfb974ebade85d66d5', 1, 'ready');

SELECT pg_catalog.setval('public.barnacle_planned_number_seq', 5, true);

ALTER TABLE ONLY public.barnacle_planned
    ADD CONSTRAINT barnacle_planned_id_key UNIQUE (id);

ALTER TABLE ONLY public.barnacle_planned
    ADD CONSTRAINT barnacle_planned_pkey PRIMARY KEY (number);

ALTER TABLE ONLY public.barnacle_receipts
    ADD CONSTRAINT barnacle_receipts_pkey PRIMARY KEY (name, key, id);

ALTER TABLE ONLY public.barnacle_states
    ADD CONSTRAINT barnacle_states_pkey PRIMARY KEY (name, key);

ALTER TABLE ONLY public.barnacle_store
    ADD CONSTRAINT barnacle_store_pkey PRIMARY KEY (id);

CREATE INDEX barnacle_planned_calls ON public.barnacle_planned USING btree (name, key, number) WHERE (NOT is_timer);

CREATE INDEX barnacle_planned_due ON public.barnacle_planned USING btree (name, due, number);

CREATE INDEX barnacle_planned_failing ON public.barnacle_planned USING btree (name) WHERE (failures > 0);

CREATE INDEX barnacle_planned_timers ON public.barnacle_planned USING btree (name, key, due, number) WHERE is_timer;

CREATE INDEX barnacle_receipts_expires ON public.barnacle_receipts USING btree (expires);

CREATE INDEX barnacle_states_expires ON public.barnacle_states USING btree (expires) WHERE (expires IS NOT NULL);
