"""The tables of a store. They are users' data, so any change needs a new format and a migration."""

from .interface import FORMAT, READY

_TABLES = """
CREATE TABLE barnacle_store (
    id {binary} PRIMARY KEY,
    format integer NOT NULL,
    status text NOT NULL
);
CREATE TABLE barnacle_states (
    name text NOT NULL,
    key {binary} NOT NULL,
    version bigint NOT NULL,
    state {binary},
    expires double precision,
    PRIMARY KEY (name, key)
);
CREATE INDEX barnacle_states_expires ON barnacle_states (expires) WHERE expires IS NOT NULL;
CREATE TABLE barnacle_receipts (
    name text NOT NULL,
    key {binary} NOT NULL,
    id {binary} NOT NULL,
    receipt {binary} NOT NULL,
    expires double precision NOT NULL,
    PRIMARY KEY (name, key, id)
);
CREATE INDEX barnacle_receipts_expires ON barnacle_receipts (expires);
CREATE TABLE barnacle_planned (
    number {sequence} PRIMARY KEY,
    id {binary} NOT NULL UNIQUE,
    name text NOT NULL,
    key {binary} NOT NULL,
    shard integer NOT NULL,
    is_timer boolean NOT NULL,
    due double precision NOT NULL,
    planned_at double precision NOT NULL,
    function text NOT NULL,
    arguments {binary} NOT NULL,
    failures integer NOT NULL DEFAULT 0,
    error {binary}
);
CREATE INDEX barnacle_planned_due ON barnacle_planned (name, due, number);
CREATE INDEX barnacle_planned_calls ON barnacle_planned (name, key, number) WHERE NOT is_timer;
CREATE INDEX barnacle_planned_timers ON barnacle_planned (name, key, due, number) WHERE is_timer;
CREATE INDEX barnacle_planned_failing ON barnacle_planned (name) WHERE failures > 0;
INSERT INTO barnacle_store VALUES ({store_id}, {format}, '{status}');
"""


def create_tables(*, binary: str, sequence: str, store_id: str) -> str:
    """Return the statements for a new store. The arguments are SQL in the database's dialect."""
    return _TABLES.format(
        binary=binary, sequence=sequence, store_id=store_id, format=FORMAT, status=READY
    )
