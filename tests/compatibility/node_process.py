"""Controls a program that reads commands as JSON lines, such as `cluster_node.py`."""

import json
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from tests.compatibility.releases import environment
from tests.support.process import run_program

TIMEOUT_SECONDS = 30


class NodeProcess:
    def __init__(self, name, program):
        self.name = name
        self.basename = name.partition("@")[0]
        self.program = program

    async def read(self):
        return json.loads(await self.program.line(seconds=TIMEOUT_SECONDS))

    async def run(self, *command):
        await self.program.write(json.dumps(command) + "\n")
        return await self.read()

    async def wait_for(self, expected, *command):
        """Repeat a command until it returns `expected`."""
        deadline = trio.current_time() + TIMEOUT_SECONDS
        while (result := await self.run(*command)) != expected:
            assert trio.current_time() < deadline, f"{self.name}: {command} returned {result}"
            await trio.sleep(0.05)


@asynccontextmanager
async def open_node_process(root, script, name, *arguments):
    """Run a script with the package in `root`. It must first print that package's file."""
    command = (sys.executable, "-P", script, name, *arguments)
    async with run_program(*command, env=environment(root)) as program:
        node = NodeProcess(name, program)
        assert Path(await node.read()).is_relative_to(root), "it imported another version"
        yield node
