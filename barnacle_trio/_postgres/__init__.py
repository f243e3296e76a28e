"""A client for PostgreSQL, for the strategy `postgres` and for the store of keys.

`connection.py` talks to the server that `dsn.py` reads from the connection string, and
`binary.py` converts parameters and rows. All need the extra ``postgres``.
"""
