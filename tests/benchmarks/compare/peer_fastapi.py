"""FastAPI, served by uvicorn with uvloop and httptools, and called with httpx."""

import json
from functools import partial

import fastapi
import httpx
import pydantic
import uvicorn
from fastapi.responses import StreamingResponse

from tests.benchmarks.compare.clients import BlockingClient
from tests.benchmarks.compare.programs import HOST, wait_for_port
from tests.benchmarks.compare.values import InvoiceModel, Model, Order, discount, orders

PORT = 28003
ADAPTERS = {
    "models": pydantic.TypeAdapter(list[Model]),
    "invoice_models": pydantic.TypeAdapter(list[InvoiceModel]),
}

app = fastapi.FastAPI()


@app.post("/discount")
async def post_discount(order: Order) -> Order:
    return discount(order)


@app.post("/models")
async def post_models(value: list[Model]) -> list[Model]:
    return value


@app.post("/invoice_models")
async def post_invoice_models(value: list[InvoiceModel]) -> list[InvoiceModel]:
    return value


@app.get("/items")
async def get_items(count: int):
    async def lines():
        for order in orders(count):
            yield json.dumps(vars(order)) + "\n"

    return StreamingResponse(lines())


class Client(BlockingClient):
    def __init__(self):
        self.http = httpx.Client(base_url=f"http://{HOST}:{PORT}", timeout=120)

    def caller(self, function):
        return partial(self.send_models, function) if function in ADAPTERS else self.discount

    def discount(self, order):
        return Order(**self.http.post("/discount", json=vars(order)).json())

    def send_models(self, function, value):
        adapter = ADAPTERS[function]
        headers = {"content-type": "application/json"}
        response = self.http.post(f"/{function}", content=adapter.dump_json(value), headers=headers)
        return adapter.validate_json(response.content)

    def items(self, _function, count):
        with self.http.stream("GET", "/items", params={"count": count}) as response:
            for line in response.iter_lines():
                yield Order(**json.loads(line))


def server():
    uvicorn.run(app, host=HOST, port=PORT, log_level="error", timeout_keep_alive=600)


def client():
    wait_for_port(PORT)
    Client().obey()
