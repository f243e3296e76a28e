"""Stored keys: each call for one is a transaction in the user's database.

A key's row has a random *version*, and whatever belongs to the key changes only together with it.
Each call checks that version in the database. That is the whole argument for safety, so it holds
with two owners, a paused machine or a late write. Ownership only keeps conflicts rare. Start with
`declaration.py`, and then read `transaction.py`.

================  ================================================================================
public names      `declaration.py` has `Stored`, and `planning.py` has `call_soon` and the timers
one call          `transaction.py` loads and saves; `draft.py` is what the function sees and
                  changes meanwhile; `states.py` and `receipts.py` encode what is saved
one `Stored`      `served.py` joins its parts on a worker: `grants.py` decides when that takes a
                  shard, `runner.py` runs the planned calls, and `watchers.py` has the streams
one node          `service.py` starts all this, with `shared.py`; `store.py` has the connections,
                  each a `link.py`, whose statements wait in a `lane.py`; `cache.py` saves loads,
                  `upkeep.py` looks for work and cleans up, and `figures.py` counts
the database      `databases/` has the tables, and the statements for each kind of database
the command       `copying.py` moves a store, and `maintenance.py` has the rest of `barnacle store`
================  ================================================================================
"""

STORE_VARIABLE = "BARNACLE_STORE"
