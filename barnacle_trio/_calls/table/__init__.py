"""The table of the remote functions of a whole cluster. Nothing here does I/O or reads a clock.

Each node counts its own calls (`counters.py`), and describes them in a report (`report.py`). The
node that is asked for the table collects the reports of its peers, in
`_node/monitoring/function_survey.py`. It merges them (`merge.py`), with the problems that
`outages.py` finds, and the causes in `key_waits.py`. `render.py` prepares the table for the
terminal and the live page.
"""
