"""Collects what a running node reports about itself.

`_status/` has the data classes and the rendering, and `metrics/` the exporters.

====================  ====================================================================
the status            `status.py` collects it; `status_service.py` exchanges it with peers
the metrics           `metrics.py`, `function_metrics.py`
a stop, and shards    `ownership.py` collects their status and their metrics
the store             `store.py` does the same for it, and for its stored keys
the function table    `function_survey.py` collects it from the peers
unserved functions    `workers.py` finds them, and the cordoned nodes
a blocked event loop  `watchdog.py` keeps the peers connected, and logs the blocking code
an owner's pause      `pauses.py` cancels it if its peers may have taken over meanwhile
====================  ====================================================================
"""
