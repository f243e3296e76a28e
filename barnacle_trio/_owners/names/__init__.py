"""Global process names, compatible with OTP's ``global`` module.

`names.py` has the interface, and serves guests. `member_names.py` serves members, from the table in
`name_table.py`. `member.py` runs the merges that `merging.py` decides, with `messages.py`.
`names_lock.py` holds the lock on all members, and `partitions.py` dials missing members, and
prevents overlapping partitions.

- A *member* keeps a full copy of the table of global names. Visible BEAM nodes are members, and so
  are Python nodes opened with ``member=True``.
- A *guest* is any other Python node. It has no table, and calls a connected member to register or
  look up a name. Guests take and grant locks like members do.
- A *merge* is the exchange of name tables when two members connect.
- The *names lock* is the lock on the resource ``global``. A node holds it while it changes names.
"""
