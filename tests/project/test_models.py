"""Run the workers and the FastAPI application of docs/guides/models.md, with fake models."""

import json
import sys

import pytest
import trio

from tests.blocking.programs import require_modules
from tests.support import models
from tests.support.cli_lab import output, serving
from tests.support.page_client import ask
from tests.support.process import run_program, until

pytestmark = pytest.mark.slow


@pytest.fixture
async def worker(tmp_path):
    models.save_programs(tmp_path)
    async with serving(*models.COMMANDS["serve"][1:], cwd=tmp_path) as worker:
        yield worker


async def test_call_from_the_shell_with_fake_models(worker):
    assert await output(*models.COMMANDS["call"]) == '" deep"\n" and"\n" wide"\n'


async def test_fastapi_application_with_fake_models(worker, tmp_path, port):
    async def is_connected():
        return (await ask(port, "/embed?text=a")).status == 200

    require_modules("fastapi", "uvicorn")
    command = (sys.executable, "-m", "uvicorn", "web:app", "--port", port)
    async with run_program(*command, cwd=tmp_path) as web:
        await web.wait(lambda: "Uvicorn running" in web.err)
        await until(is_connected)
        assert json.loads((await ask(port, "/embed?text=fig")).text) == [3.0, 0.5]
        assert (await ask(port, "/write?prompt=The+sea")).text == " deep and wide"

        async with await trio.open_tcp_stream("127.0.0.1", port) as browser:
            await browser.send_all(b"GET /write?prompt=endless HTTP/1.1\r\nHost: test\r\n\r\n")
            assert (await browser.receive_some()).startswith(b"HTTP/1.1 200")
            assert (await ask(port, "/write?prompt=no+slot")).status == 503
        await worker.line("closed endless")
        result = await web.end()
    assert "Traceback" not in result.err
