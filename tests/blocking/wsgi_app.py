"""A bare WSGI application that calls the cluster. With ``WARM`` set, it also calls at import."""

import os

from barnacle_trio import blocking
from tests.blocking.worker import double

cluster = blocking.Client(connect_timeout=30)
if os.environ.get("WARM"):
    cluster.run(double, 0)


def application(environ, start_response):
    result = cluster.run(double, 21)
    start_response("200 OK", [])
    return [str(result).encode()]
