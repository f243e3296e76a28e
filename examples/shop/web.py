"""The HTTP server of an instance. It handles one request per connection.

PUT /orders/ID  accepts an order; the body names the item
GET /           returns the number of open orders, and of finished orders per instance
"""

import json
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from urllib.parse import unquote

import h11
import trio

from examples.shop.orders import Orders

MAX_REQUEST_BYTES = 10_000
REQUEST_TIMEOUT = 10  # Seconds for a request and its response.
SHUTDOWN_GRACE = 0.5  # Seconds to keep accepting requests that are in flight at shutdown.


@asynccontextmanager
async def open_website(port: int, orders: Orders) -> AsyncIterator[None]:
    """Serve until the block ends, and then answer every request that has arrived."""
    listeners = await trio.open_tcp_listeners(port, host="127.0.0.1")
    async with trio.open_nursery() as handlers, trio.open_nursery() as acceptors:
        serve = partial(trio.serve_listeners, handler_nursery=handlers)
        acceptors.start_soon(serve, partial(serve_customer, orders), listeners)
        yield
        acceptors.cancel_scope.deadline = trio.current_time() + SHUTDOWN_GRACE


async def serve_customer(orders: Orders, stream: trio.SocketStream) -> None:
    connection = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_REQUEST_BYTES)
    async with stream:
        try:
            with trio.fail_after(REQUEST_TIMEOUT):
                method, target, body = await read_request(connection, stream)
                try:
                    status, text = await respond(orders, method, target, body)
                except sqlite3.Error as error:
                    print(f"cannot serve a customer: {error}", flush=True)
                    status, text = 503, b"the database has failed; try again later\n"

                headers = [("Content-Length", str(len(text))), ("Connection", "close")]
                head = connection.send(h11.Response(status_code=status, headers=headers))
                await stream.send_all((head or b"") + text)
        except h11.RemoteProtocolError, trio.BrokenResourceError, trio.TooSlowError:
            pass  # The client disconnected, was too slow, or sent invalid HTTP.


async def read_request(
    connection: h11.Connection, stream: trio.SocketStream
) -> tuple[bytes, bytes, str]:
    method = b""
    target = b""
    body = b""

    while not isinstance(event := connection.next_event(), h11.EndOfMessage):
        if event is h11.NEED_DATA:
            connection.receive_data(await stream.receive_some())
        elif isinstance(event, h11.Request):
            method = event.method
            target = event.target
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > MAX_REQUEST_BYTES:
                raise h11.RemoteProtocolError("request body too large")
        else:
            raise h11.RemoteProtocolError("the client closed the connection")

    return method, target, body.decode(errors="replace")


async def respond(orders: Orders, method: bytes, target: bytes, body: str) -> tuple[int, bytes]:
    try:
        path = unquote(target, errors="strict")  # Replacing bad bytes would merge different ids.
    except UnicodeDecodeError:
        return 400, b"the path is not UTF-8; encode the id as UTF-8 before percent-encoding it\n"

    match method, path.split("/")[1:]:
        case b"PUT", ["orders", order_id] if order_id and body:
            await orders.accept(order_id, body)  # Store the order before confirming it.
            return 200, b"accepted\n"
        case b"GET", [""]:
            return 200, json.dumps(await orders.count()).encode() + b"\n"
    return 404, b"use PUT /orders/ID with the item as the body, or GET /\n"
