"""A bare WSGI application that calls the cluster. With ``WARM`` set, it also calls at import."""

import os
import time

from barnacle_trio import blocking
from tests.blocking.worker import double

cluster = blocking.Client(connect_timeout=30)
if os.environ.get("WARM"):
    cluster.run(double, 0)
    # Let the client's thread become idle. If it holds the GIL when uWSGI forks, the child hangs
    # before it can run any Python code.
    time.sleep(0.2)


def application(environ, start_response):
    result = cluster.run(double, 21)
    start_response("200 OK", [])
    return [str(result).encode()]
