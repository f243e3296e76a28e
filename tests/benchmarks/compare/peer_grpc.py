"""gRPC with protobuf, with threads and with asyncio.

Its servers work on small messages directly. Lists of records are converted from and to dataclasses.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime
from uuid import UUID

import grpc
import numpy as np

from tests.benchmarks.compare.clients import AsyncClient, BlockingClient
from tests.benchmarks.compare.grpc_messages import (
    BlobMessage,
    InvoicesMessage,
    OrderMessage,
    RowsMessage,
)
from tests.benchmarks.compare.programs import HOST, wait_for_port
from tests.benchmarks.compare.settings import PORT_OFFSET, SETTING, read_pem, start_tracing
from tests.benchmarks.compare.values import Address, Invoice, Order, Row, Status
from tests.benchmarks.compare.workloads import GRPC_PORT, THREADS

PORT = GRPC_PORT + PORT_OFFSET
ASYNCIO_PORT = 28002 + PORT_OFFSET
OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
METHODS = {
    "one": ("unary_unary", OrderMessage),
    "many": ("stream_stream", OrderMessage),
    "lengths": ("stream_stream", BlobMessage),
    "items": ("unary_stream", OrderMessage),
    "rows": ("unary_unary", RowsMessage),
    "invoices": ("unary_unary", InvoicesMessage),
    "array": ("unary_unary", BlobMessage),
}


if SETTING == "tracing":
    from opentelemetry.instrumentation import grpc as instrumentation

    start_tracing()
    instrumentation.GrpcAioInstrumentorClient().instrument()
    instrumentation.GrpcAioInstrumentorServer().instrument()


def open_channel(api, port):
    if SETTING != "tls":
        return api.insecure_channel(f"{HOST}:{port}", OPTIONS)
    credentials = grpc.ssl_channel_credentials(*map(read_pem, ("CA", "KEY", "CERT")))
    return api.secure_channel(f"{HOST}:{port}", credentials, OPTIONS)


def listen(server, port):
    if SETTING != "tls":
        return server.add_insecure_port(f"{HOST}:{port}")
    pair = read_pem("KEY"), read_pem("CERT")
    credentials = grpc.ssl_server_credentials([pair], read_pem("CA"), require_client_auth=True)
    return server.add_secure_port(f"{HOST}:{port}", credentials)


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


def encode_invoices(invoices):
    return InvoicesMessage(
        invoices=[
            {
                "id": invoice.id.bytes,
                "status": invoice.status.value,
                "created": invoice.created.timestamp(),
                "address": vars(invoice.address),
                "due": invoice.due and invoice.due.toordinal(),
                "tags": invoice.tags,
                "cents": invoice.cents,
            }
            for invoice in invoices
        ]
    )


def decode_invoices(message):
    return [
        Invoice(
            UUID(bytes=invoice.id),
            Status(invoice.status),
            datetime.fromtimestamp(invoice.created, UTC),
            Address(invoice.address.city, invoice.address.postcode or None),
            date.fromordinal(invoice.due) if invoice.due else None,
            list(invoice.tags),
            invoice.cents,
        )
        for invoice in message.invoices
    ]


def encode_array(array):
    return BlobMessage(data=array.tobytes())


def decode_array(message):
    return np.frombuffer(message.data, "f4")


def discount(order):
    return OrderMessage(customer=order.customer, cents=order.cents * 90 // 100)


def length(message):
    return BlobMessage(data=b"%d" % len(message.data))


def orders(count):
    return (OrderMessage(customer="Ann", cents=cents) for cents in range(count))


class Client(BlockingClient):
    def __init__(self):
        self.stubs = create_stubs(open_channel(grpc, PORT))

    def caller(self, function):
        stub, encode, decode = {
            "plain": (self.stubs["one"], encode_order, decode_order),
            "rows": (self.stubs["rows"], encode_rows, decode_rows),
            "invoices": (self.stubs["invoices"], encode_invoices, decode_invoices),
            "array": (self.stubs["array"], encode_array, decode_array),
        }[function]
        return lambda value: decode(stub(encode(value)))

    def many(self, _function, arguments):
        return self.stubs["many"](map(encode_order, arguments))

    def lengths(self, _function, payloads):
        requests = (BlobMessage(data=payload) for payload in payloads)
        return [int(reply.data) for reply in self.stubs["lengths"](requests)]

    def items(self, _function, count):
        return self.stubs["items"](OrderMessage(cents=count))


class AsyncioClient(AsyncClient):
    async def main(self):
        self.stubs = create_stubs(open_channel(grpc.aio, ASYNCIO_PORT))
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
        lengths=lambda requests, _: map(length, requests),
        items=lambda request, _: orders(request.cents),
        rows=lambda message, _: encode_rows(decode_rows(message)),
        invoices=lambda message, _: encode_invoices(decode_invoices(message)),
        array=lambda message, _: encode_array(decode_array(message)),
    )
    running = grpc.server(ThreadPoolExecutor(THREADS), handlers, options=OPTIONS)
    listen(running, PORT)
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
        listen(running, ASYNCIO_PORT)
        await running.start()
        await running.wait_for_termination()

    asyncio.run(serve())


def client():
    wait_for_port(PORT)
    Client().obey()


def asyncio_client():
    wait_for_port(ASYNCIO_PORT)
    asyncio.run(AsyncioClient().main())
