"""Cluster-wide locks, process names and singletons, compatible with OTP's ``global`` module.

Terms used in this package:

- A *member* keeps a full copy of the table of global names. Visible BEAM nodes are members, and so
  are Python nodes opened with ``member=True``.
- A *guest* is any other Python node. It has no table, and calls a connected member to register or
  look up a name. Guests take and grant locks like members do.
- A *merge* is the exchange of name tables when two members connect.
- The *names lock* is the lock on the resource ``global``. A node holds it while it changes names.
- A lock has a *resource* (what is locked), a *requester* (on whose behalf), and one or more
  *owners* (the processes that hold it for that requester), as in ``global:set_lock``.
"""
