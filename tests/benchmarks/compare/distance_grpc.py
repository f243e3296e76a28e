"""gRPC's side of `distance`. It sends raw bytes."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager

import grpc

from tests.benchmarks.compare.programs import reply
from tests.benchmarks.compare.slow_link import FAR

ADDRESS = f"{FAR}:28001"


def work(seconds):
    started_at = time.perf_counter()
    time.sleep(float(seconds))
    return b"%f" % (time.perf_counter() - started_at)


def lengths(requests, _context):
    return (b"%d" % len(data) for data in requests)


def items(request, _context):
    count, size = map(int, request.split())
    return (bytes(size) for _ in range(count))


def server():
    handlers = {
        "one": grpc.unary_unary_rpc_method_handler(lambda data, _: b"%d" % len(data)),
        "work": grpc.stream_stream_rpc_method_handler(lambda requests, _: map(work, requests)),
        "lengths": grpc.stream_stream_rpc_method_handler(lengths),
        "items": grpc.unary_stream_rpc_method_handler(items),
    }
    service = grpc.method_handlers_generic_handler("Far", handlers)
    running = grpc.server(ThreadPoolExecutor(4), [service])
    running.add_insecure_port(ADDRESS)
    running.start()
    reply()
    running.wait_for_termination()


class Client:
    """Has the methods of `distance.Client`. They block the event loop, as a thread adds time."""

    def __init__(self):
        self.channel = grpc.insecure_channel(ADDRESS)

    async def call(self, _function, data):
        assert int(self.channel.unary_unary("/Far/one")(data)) == len(data)

    def work(self, durations):
        requests = (b"%f" % seconds for seconds in durations)
        return open_results(self.channel.stream_stream("/Far/work")(requests))

    def lengths(self, _function, arguments):
        return open_results(self.channel.stream_stream("/Far/lengths")(arguments))

    def items(self, count, size):
        return open_results(self.channel.unary_stream("/Far/items")(b"%d %d" % (count, size)))


@asynccontextmanager
async def open_results(call):
    async def results():
        for result in call:
            yield result

    try:
        async with aclosing(results()) as iterator:
            yield iterator
    finally:
        call.cancel()
