"""What many workers with many async functions cost one blocking client, in its CPU time.

The workers are real nodes that share one other process. gRPC has the same number of servers and
methods, but is given their addresses, and does not learn which server has which method.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import trio

from barnacle_trio import blocking, local_epmd, open_node, remote
from tests.benchmarks.compare.programs import COOKIE, HOST, START_TIMEOUT, read_reply, reply, start
from tests.benchmarks.tables import median, print_table

WORKERS = 50
FUNCTIONS = 30
QUIET_SECONDS = 0.5  # For the messages that follow a step.
JOIN_SECONDS = 6  # The client polls its strategy every 5 seconds.
STEPS = ("connect to all workers", "first call of each function", "a worker joins", "it leaves")


def declare(count):
    async def echo(number: int) -> int:
        return number

    return [remote(echo, name=f"function_{number}") for number in range(count)]


def serve(function_count):
    """Run the workers. Each line of input starts or stops one more."""

    async def run_worker(name, task_status):
        async with open_node(name, cookie=COOKIE) as node, trio.open_nursery() as nursery:
            await nursery.start(node.serve, *functions)
            task_status.started((node, nursery.cancel_scope))

    async def main():
        async with trio.open_nursery() as nursery:
            for number in range(WORKERS):
                await nursery.start(run_worker, f"worker{number}@{HOST}")
            reply()

            await trio.to_thread.run_sync(sys.stdin.readline)
            node, scope = await nursery.start(run_worker, f"newcomer@{HOST}")
            await trio.to_thread.run_sync(sys.stdin.readline)
            await node.drain()
            scope.cancel()

    functions = declare(function_count)
    trio.run(main)


def cpu_seconds_of(step, *, then_wait=QUIET_SECONDS):
    before = time.process_time()
    step()
    time.sleep(then_wait)
    return time.process_time() - before


def measure_ours(function_count):
    def connect():
        while len(client.workers(functions[-1])) < WORKERS:
            time.sleep(0.2)

    def change_workers():
        print(file=workers.stdin, flush=True)

    functions = declare(function_count)
    client = blocking.Client(local_epmd(), cookie=COOKIE, connect_timeout=START_TIMEOUT)
    with start("large_cluster.serve", function_count) as workers, client:
        read_reply(workers)
        connecting = cpu_seconds_of(connect)
        calling = cpu_seconds_of(lambda: [client.run(function, 1) for function in functions])

        idle = cpu_seconds_of(lambda: None, then_wait=JOIN_SECONDS)
        joining = cpu_seconds_of(change_workers, then_wait=JOIN_SECONDS) - idle
        assert len(client.workers(functions[-1])) == WORKERS + 1
        leaving = cpu_seconds_of(change_workers) - idle * QUIET_SECONDS / JOIN_SECONDS
        assert len(client.workers(functions[-1])) == WORKERS
    reply([connecting, calling, joining, leaving])


def serve_grpc():
    import grpc

    echo = grpc.unary_unary_rpc_method_handler(lambda request, _context: request)
    methods = {f"function_{number}": echo for number in range(FUNCTIONS)}
    handlers = [grpc.method_handlers_generic_handler("Shop", methods)]
    servers = [grpc.server(ThreadPoolExecutor(1), handlers) for _ in range(WORKERS)]
    ports = [server.add_insecure_port(f"{HOST}:0") for server in servers]
    for server in servers:
        server.start()
    reply(ports)
    sys.stdin.read()


def measure_grpc():
    import grpc

    def connect():
        channels.extend(grpc.insecure_channel(f"{HOST}:{port}") for port in ports)
        for channel in channels:
            grpc.channel_ready_future(channel).result()

    def call_each():
        for number in range(FUNCTIONS):
            channels[number].unary_unary(f"/Shop/function_{number}")(b"1")

    channels = []
    with start("large_cluster.serve_grpc") as servers:
        ports = read_reply(servers)
        reply([cpu_seconds_of(connect), cpu_seconds_of(call_each)])


def main(rounds):
    def measure(function, *arguments):
        with start(f"large_cluster.{function}", *arguments) as process:
            return read_reply(process)

    contestants = {
        f"{FUNCTIONS} functions": ("measure_ours", FUNCTIONS),
        "1 function": ("measure_ours", 1),
    }
    if find_spec("grpc"):
        contestants["gRPC"] = ("measure_grpc",)

    runs = [[measure(*program) for program in contestants.values()] for _ in range(rounds)]
    columns = [
        [1000 * median(times) for times in zip(*column, strict=True)]
        for column in zip(*runs, strict=True)
    ]
    rows = [
        (step, *(column[index] if index < len(column) else "-" for column in columns))
        for index, step in enumerate(STEPS)
    ]
    print_table(f"{WORKERS} workers: CPU ms of one blocking client", ("", *contestants), rows)
