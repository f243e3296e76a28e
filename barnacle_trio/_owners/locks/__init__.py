"""Connects the state machine of ownership to a node, and offers its locks to the package.

==================  ===============================================================================
the machine's I/O   `driver.py` feeds it, and carries out its effects. `batches.py` sends requests
                    to Python peers, and `server.py` receives those of all peers
holding locks       `lock_set.py` holds any number, and `single_lock.py` one that a task waits for;
                    `blocks.py` implements `Node.lock` with that
finding peers       `peer_search.py` dials lost peers, and those that other nodes have named
==================  ===============================================================================
"""
