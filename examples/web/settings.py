"""The time limits, in seconds. The guarantees in README.md follow from them."""

MAX_AGE = 30  # of an entry in the cache
REPORT_PERIOD = 10
DATABASE_TIMEOUT = 4  # for a transaction, including the wait for a connection
CALL_TIMEOUT = DATABASE_TIMEOUT + 2  # for a remote function, which runs a transaction
FAILURE_TIMEOUT = 10  # until a silent instance counts as lost
