"""The tables of a store, and the statements for each kind of database.

`interface.py` says what a database must do, and `urls.py` chooses one: `sqlite.py`, which
`memory.py` uses through `memory_connection.py`, or `postgres.py` with its `postgres_functions.py`.
`schema.py` has the tables, and `statements.py` the SQL that both understand. `copy_statements.py`
has that for a copy.
"""
