"""Run the FastAPI application of docs/guides/asyncio.md, with its worker."""

import sys

import pytest

from tests.blocking.programs import require_modules
from tests.support.cli_lab import serving
from tests.support.page_client import ask
from tests.support.pages import blocks
from tests.support.process import run_program, until

pytestmark = pytest.mark.slow


def program(language):
    (block,) = (block for block in blocks(language) if block.page == "docs/guides/asyncio.md")
    return block.text


async def test_fastapi_route(tmp_path, port):
    async def is_connected():
        return (await ask(port, "/price/apple")).status == 200

    require_modules("fastapi", "uvicorn")
    (tmp_path / "web.py").write_text(program("py"), encoding="utf-8")
    (tmp_path / "prices.py").write_text(program("python"), encoding="utf-8")
    command = (sys.executable, "-m", "uvicorn", "web:app", "--port", port)

    async with run_program(*command, cwd=tmp_path) as web:
        await web.wait(lambda: "Uvicorn running" in web.err)
        async with serving("prices", "--loop", "asyncio", "--cookie", "my_cookie", cwd=tmp_path):
            await until(is_connected)
            assert (await ask(port, "/price/fig")).text == "7"
            assert (await ask(port, "/price/pear")).status == 404
        assert (await ask(port, "/price/fig")).status == 503
