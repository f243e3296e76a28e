"""gRPC with protobuf, with threads and with asyncio.

Its servers work on small messages directly. Lists of records are converted from and to dataclasses.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc
import numpy as np

from tests.benchmarks.compare.clients import AsyncClient, BlockingClient
from tests.benchmarks.compare.grpc_messages import BlobMessage, OrderMessage, RowsMessage
from tests.benchmarks.compare.programs import HOST, wait_for_port
from tests.benchmarks.compare.values import Order, Row
from tests.benchmarks.compare.workloads import GRPC_PORT, THREADS

ASYNCIO_PORT = 28002
OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
METHODS = {
    "one": ("unary_unary", OrderMessage),
    "many": ("stream_stream", OrderMessage),
    "items": ("unary_stream", OrderMessage),
    "rows": ("unary_unary", RowsMessage),
    "array": ("unary_unary", BlobMessage),
}


def create_handlers(**functions):
    handlers = {}
    for name, function in functions.items():
        kind, message = METHODS[name]
        create = getattr(grpc, f"{kind}_rpc_method_handler")
        handlers[name] = create(function, message.FromString, message.SerializeToString)
    return [grpc.method_handlers_generic_handler("Shop", handlers)]


def create_stubs(channel):
    return {
        name: getattr(channel, kind)(f"/Shop/{name}", message.SerializeToString, message.FromString)
        for name, (kind, message) in METHODS.items()
    }


def encode_order(order):
    return OrderMessage(customer=order.customer, cents=order.cents)


def decode_order(message):
    return Order(message.customer, message.cents)


def encode_rows(rows):
    return RowsMessage(rows=[vars(row) for row in rows])


def decode_rows(message):
    return [Row(row.id, row.name, row.price, row.active) for row in message.rows]


def encode_array(array):
    return BlobMessage(data=array.tobytes())


def decode_array(message):
    return np.frombuffer(message.data, "f4")


def discount(order):
    return OrderMessage(customer=order.customer, cents=order.cents * 90 // 100)


def orders(count):
    return (OrderMessage(customer="Ann", cents=cents) for cents in range(count))


class Client(BlockingClient):
    def __init__(self):
        self.stubs = create_stubs(grpc.insecure_channel(f"{HOST}:{GRPC_PORT}", OPTIONS))

    def caller(self, function):
        stub, encode, decode = {
            "plain": (self.stubs["one"], encode_order, decode_order),
            "rows": (self.stubs["rows"], encode_rows, decode_rows),
            "array": (self.stubs["array"], encode_array, decode_array),
        }[function]
        return lambda value: decode(stub(encode(value)))

    def many(self, _function, arguments):
        return self.stubs["many"](map(encode_order, arguments))

    def items(self, _function, count):
        return self.stubs["items"](OrderMessage(cents=count))


class AsyncioClient(AsyncClient):
    async def main(self):
        self.stubs = create_stubs(grpc.aio.insecure_channel(f"{HOST}:{ASYNCIO_PORT}", OPTIONS))
        await self.obey()

    def caller(self, _function):
        async def call(order):
            return decode_order(await self.stubs["one"](encode_order(order)))

        return call

    async def items(self, _function, count):
        return [order.cents async for order in self.stubs["items"](OrderMessage(cents=count))]


def server():
    handlers = create_handlers(
        one=lambda order, _: discount(order),
        many=lambda requests, _: map(discount, requests),
        items=lambda request, _: orders(request.cents),
        rows=lambda message, _: encode_rows(decode_rows(message)),
        array=lambda message, _: encode_array(decode_array(message)),
    )
    running = grpc.server(ThreadPoolExecutor(THREADS), handlers, options=OPTIONS)
    running.add_insecure_port(f"{HOST}:{GRPC_PORT}")
    running.start()
    running.wait_for_termination()


def asyncio_server():
    async def one(order, _context):
        return discount(order)

    async def items(request, _context):
        for order in orders(request.cents):
            yield order

    async def serve():
        running = grpc.aio.server(handlers=create_handlers(one=one, items=items), options=OPTIONS)
        running.add_insecure_port(f"{HOST}:{ASYNCIO_PORT}")
        await running.start()
        await running.wait_for_termination()

    asyncio.run(serve())


def client():
    wait_for_port(GRPC_PORT)
    Client().obey()


def asyncio_client():
    wait_for_port(ASYNCIO_PORT)
    asyncio.run(AsyncioClient().main())
