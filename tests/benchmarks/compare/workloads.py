"""The contestants, the workloads, and the goal of each."""

from dataclasses import dataclass, field, replace

from tests.benchmarks.compare.programs import COOKIE, HOST

TASKS = 100
THREADS = 16
CHUNK_SIZE = 200
GRPC_PORT = 28001
PYRO_PORT = 28005


@dataclass(frozen=True)
class Contestant:
    """A client, its server, the modules and the program that they need, and a `settings` name."""

    client: str | None
    server: str | None = None
    needs: tuple[str, ...] = ()
    setting: str = ""
    program: str | None = None


GRPC_MODULES = ("grpc", "google", "google.protobuf")
FASTAPI_MODULES = ("fastapi", "uvicorn", "uvloop", "httptools", "httpx")
CONTESTANTS = {
    "Trio": Contestant("ours.trio_client", "ours.trio_worker"),
    "asyncio": Contestant("ours.asyncio_client", "ours.asyncio_worker"),
    "blocking": Contestant("ours.blocking_client", "ours.trio_worker"),
    "gRPC": Contestant("peer_grpc.client", "peer_grpc.server", GRPC_MODULES),
    "gRPC aio": Contestant("peer_grpc.asyncio_client", "peer_grpc.asyncio_server", GRPC_MODULES),
    "FastAPI": Contestant("peer_fastapi.client", "peer_fastapi.server", FASTAPI_MODULES),
    "Pyro5": Contestant("peer_pyro.client", "peer_pyro.server", ("Pyro5",)),
    "process pool": Contestant("peer_pool.client"),
    "socket": Contestant("peer_socket.client", "peer_socket.server"),
    "Trio topic": Contestant("topics.trio_publisher"),
    "asyncio topic": Contestant("topics.asyncio_publisher"),
    "Redis": Contestant("topics.redis_publisher", needs=("redis",), program="redis-server"),
    "Redis pipeline": Contestant(
        "topics.pipeline_publisher", needs=("redis",), program="redis-server"
    ),
    "barnacle_trio": Contestant(None),
    "import trio": Contestant(None),
}
for name in ("Trio", "asyncio", "blocking", "gRPC", "gRPC aio"):
    CONTESTANTS[f"{name}, TLS"] = replace(CONTESTANTS[name], setting="tls")
for name in ("Trio", "asyncio"):
    CONTESTANTS[f"{name}, tracing"] = replace(CONTESTANTS[name], setting="tracing")
    CONTESTANTS[f"{name}, bare spans"] = replace(CONTESTANTS[name], setting="bare spans")
CONTESTANTS["gRPC aio, tracing"] = replace(
    CONTESTANTS["gRPC aio"],
    needs=(*GRPC_MODULES, "opentelemetry.instrumentation", "opentelemetry.instrumentation.grpc"),
    setting="tracing",
)

SCRIPTS = {
    "blocking": f"""
from dataclasses import dataclass
from barnacle_trio import blocking, local_epmd, remote

@dataclass
class Order:
    customer: str
    cents: int

@remote
def plain(order: Order) -> Order: ...

result = blocking.Client(local_epmd(), cookie="{COOKIE}").run(plain, Order("Ann", 200))
assert result.cents == 180
""",
    "gRPC": f"""
import grpc
from tests.benchmarks.compare.grpc_messages import OrderMessage

channel = grpc.insecure_channel("{HOST}:{GRPC_PORT}")
one = channel.unary_unary("/Shop/one", OrderMessage.SerializeToString, OrderMessage.FromString)
assert one(OrderMessage(customer="Ann", cents=200)).cents == 180
""",
    "Pyro5": f"""
import Pyro5.api

shop = Pyro5.api.Proxy("PYRO:shop@{HOST}:{PYRO_PORT}")
assert shop.discount(dict(customer="Ann", cents=200))["cents"] == 180
""",
    "barnacle_trio": "from barnacle_trio import epmd, open_barnacle, open_node",
    "import trio": "import trio",
}
"""For the method ``script``: what a contestant runs in a new interpreter."""


@dataclass(frozen=True)
class Workload:
    """One table of results.

    Attributes:
      group: the name that selects it on the command line.
      method: a measurement of `clients`, or ``script``.
      ours: our contestants, each with the peer to which its goal refers.
      goal: the highest acceptable ratio to that peer's wall time; with TLS or tracing, CPU time.
      own_goals: the goals of the contestants that have another one.
      others: more peers, in case one of them is faster.
      functions: the functions that our contestants call. Peers run their version of the first.
      step: the number of operations in a run is a multiple of this.
      length: multiplies the length of a run, where batches need time to reach their size.
      megabytes: the size of the array.
      max_copies: the goal for peak memory, in copies of the array. It is measured only if set.
    """

    group: str
    title: str
    method: str
    ours: dict[str, str]
    goal: float | None
    own_goals: dict[str, float] = field(default_factory=dict)
    others: tuple[str, ...] = ()
    functions: tuple[str, ...] = ("plain", "coroutine")
    step: int = 1
    length: int = 1
    megabytes: int | None = None
    max_copies: float | None = None

    @property
    def peers(self):
        return tuple(dict.fromkeys([*self.ours.values(), *self.others]))


def beside(peer, clients=("Trio", "asyncio", "blocking")):
    return dict.fromkeys(clients, peer)


WORKLOADS = [
    Workload(
        "calls",
        "One small call at a time",
        "one_by_one",
        ours={"Trio": "gRPC aio", "asyncio": "gRPC aio", "blocking": "gRPC"},
        goal=0.5,
        own_goals={"blocking": 0.7},
        others=("Pyro5", "FastAPI"),
    ),
    Workload(
        "calls",
        f"{THREADS} threads on one client",
        "in_threads",
        ours={"blocking": "Pyro5"},
        goal=1,
        others=("gRPC",),
        step=THREADS,
    ),
    Workload(
        "calls",
        f"{TASKS} concurrent callers",
        "in_tasks",
        ours=beside("gRPC aio", ("Trio", "asyncio")),
        goal=0.15,
        step=TASKS,
    ),
    Workload(
        "many",
        "run_many",
        "in_bulk",
        ours=beside("process pool"),
        goal=3,
        others=("gRPC",),
        length=3,
    ),
    Workload(
        "many",
        f"run_many of chunks of {CHUNK_SIZE}, as in the process pool",
        "in_chunks",
        ours=beside("process pool"),
        goal=1,
        functions=("plain_chunk",),
        step=CHUNK_SIZE,
        length=3,
    ),
    Workload(
        "many",
        "run_many with arguments of 20 KB",
        "in_bulk_with_payloads",
        ours=beside("gRPC"),
        goal=1,
        functions=("plain_length", "coroutine_length"),
        length=3,
    ),
    Workload(
        "processes",
        "in_process, one call at a time",
        "one_by_one",
        ours=beside("process pool", ("Trio", "blocking")),
        goal=2,
        functions=("process",),
    ),
    Workload(
        "processes",
        "in_process, run_many",
        "in_bulk",
        ours=beside("process pool", ("Trio", "blocking")),
        goal=4,
        functions=("process",),
        length=3,
    ),
    Workload(
        "processes",
        f"in_process, run_many of chunks of {CHUNK_SIZE}, as in the process pool",
        "in_chunks",
        ours=beside("process pool", ("Trio", "blocking")),
        goal=1,
        functions=("process_chunk",),
        step=CHUNK_SIZE,
        length=3,
    ),
    Workload(
        "records",
        "1,000 dataclasses there and back",
        "one_by_one",
        ours=beside("gRPC", ("Trio", "blocking")),
        goal=0.5,
        others=("Pyro5",),
        functions=("rows",),
    ),
    Workload(
        "records",
        "1,000 pydantic models there and back",
        "one_by_one",
        ours=beside("FastAPI", ("Trio", "blocking")),
        goal=0.7,
        functions=("models",),
    ),
    Workload(
        "records",
        "1,000 nested dataclasses with a UUID, an enum and dates",
        "one_by_one",
        ours=beside("gRPC", ("Trio", "blocking")),
        goal=0.5,
        functions=("invoices",),
    ),
    Workload(
        "records",
        "1,000 nested pydantic models with a UUID, an enum and dates",
        "one_by_one",
        ours=beside("FastAPI", ("Trio", "blocking")),
        goal=0.7,
        functions=("invoice_models",),
    ),
    Workload(
        "arrays",
        "An array of 20 MB there and back",
        "one_by_one",
        ours=beside("socket", ("Trio", "blocking")),
        goal=2,
        others=("gRPC", "Pyro5"),
        functions=("array",),
        megabytes=20,
    ),
    Workload(
        "memory",
        "An array of 200 MB there and back",
        "one_by_one",
        ours=beside("socket", ("Trio", "blocking")),
        goal=None,
        functions=("array",),
        megabytes=200,
        max_copies=4,
    ),
    Workload(
        "streams",
        "A stream of small items",
        "stream",
        ours=beside("FastAPI"),
        goal=0.7,
        others=("gRPC", "gRPC aio", "Pyro5"),
    ),
    Workload(
        "topics",
        "A burst of typed messages to three subscribers",
        "burst",
        ours=beside("Redis", ("Trio topic", "asyncio topic")),
        goal=0.5,
        others=("Redis pipeline",),
        functions=("plain",),
        length=3,
    ),
    Workload(
        "tls",
        "One small call at a time, with TLS",
        "one_by_one",
        ours={f"{name}, TLS": name for name in ("Trio", "asyncio", "blocking")},
        goal=1.2,
        others=("gRPC, TLS", "gRPC aio, TLS"),
        functions=("plain",),
    ),
    Workload(
        "tls",
        "An array of 20 MB there and back, with TLS",
        "one_by_one",
        ours=beside("gRPC, TLS", ("Trio, TLS", "blocking, TLS")),
        goal=1,
        functions=("array",),
        megabytes=20,
    ),
    *(
        Workload(
            "tracing",
            f"{TASKS} concurrent callers of {label}, with tracing",
            "in_tasks",
            ours={f"{name}, tracing": f"{name}, bare spans" for name in ("Trio", "asyncio")},
            goal=1.2,
            others=("gRPC aio, tracing",),
            functions=(function,),
            step=TASKS,
        )
        for function, label in (("plain", "a def"), ("coroutine", "an async def"))
    ),
    Workload(
        "start",
        "A script, from its start to its first result",
        "script",
        ours={"blocking": "gRPC"},
        goal=1.5,
        others=("Pyro5",),
        functions=("plain",),
        step=3,
    ),
    Workload(
        "start",
        "Importing open_node, open_barnacle and epmd",
        "script",
        ours={"barnacle_trio": "import trio"},
        goal=1.4,
        functions=("plain",),
        step=3,
    ),
]
