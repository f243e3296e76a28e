"""The state machine that decides who owns a lock. Nothing here does I/O or reads a clock.

`docs/internals/ownership.md` has the rules, to whose numbers the comments refer, and argues why
they are safe. Start with `machine.py`, which takes the events, and joins the other parts.

==============  ===================================================================================
`claims.py`     the locks that this node wants or holds, each a `claim.py`
`grants.py`     the locks that this node has granted, to itself or to a peer
`quorum.py`     whether this node reaches enough of its cluster to own anything
`start.py`      whether a node that has just started may still have unknown peers
`stop.py`       why a node is stopped, and what ends that
`inputs.py`     the values in events
`effects.py`    what the machine asks its driver to do
`limits.py`     all time limits and size limits
==============  ===================================================================================
"""
