"""Restarts tasks that have crashed.

===============  ==============================================================================
`supervisor.py`  `supervise`; start with `_Child.run`, the restart loop of one child
`restarts.py`    the policy, the delays and the limit, which a barnacle's restart loops use too
`supervised.py`  what the children and the nodes of a program know about each other
`crashes.py`     records crashes for the status and the metrics
===============  ==============================================================================
"""
