CREATE TABLE IF NOT EXISTS prices (item text PRIMARY KEY, cents bigint NOT NULL);

-- A row claims one period of a job. `start` is in seconds since 1970.
CREATE TABLE IF NOT EXISTS job_runs (job text, start bigint, PRIMARY KEY (job, start));
