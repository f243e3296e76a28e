CREATE TABLE IF NOT EXISTS usage (
    tenant text PRIMARY KEY,
    epoch bigint NOT NULL DEFAULT 0,  -- Each owner raises it, and writes only if it is unchanged.
    resets_at double precision NOT NULL DEFAULT 0,  -- in seconds since 1970
    used integer NOT NULL DEFAULT 0
);
