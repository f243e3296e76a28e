"""The worker and the web application of `tests.lab.overload`.

As a program, this serves `work`. For gunicorn, it is both the application and the configuration.
"""

import os
import sys
import time

import trio

from barnacle_trio import blocking, open_node, remote

cluster = blocking.Client(connect_timeout=60)


@remote(name="work", max_concurrent=1)
def work(seconds: float) -> int:
    time.sleep(seconds)
    return os.getpid()


def application(environ, start_response):
    """Answer ``/SECONDS/TIMEOUT`` with the pid of the worker, or with "timeout"."""
    seconds, timeout = map(float, environ["PATH_INFO"].split("/")[1:])
    try:
        reply = str(cluster.run(work.options(timeout=timeout), seconds))
    except TimeoutError:
        reply = "timeout"

    start_response("200 OK", [("Content-Length", str(len(reply)))])
    return [reply.encode()]


def post_worker_init(_worker):
    """Connect before the first request. gunicorn calls this in each of its processes."""
    cluster.run(work, 0)
    print("ready", flush=True)


async def serve(name):
    cookie = os.environ["BARNACLE_COOKIE"]
    async with open_node(name, cookie=cookie) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, work)
        print("ready", flush=True)


if __name__ == "__main__":
    trio.run(serve, sys.argv[1])
