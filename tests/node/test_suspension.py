"""A node that was suspended says so, instead of blaming its peers."""

import json
import re
import sys
import time

import pytest
import trio

from barnacle_trio import open_node
from tests.support.beam import COOKIE, unique
from tests.support.platforms import needs_posix
from tests.support.process import run_program

NODE = """
import json, logging, sys, trio
from barnacle_trio import epmd, open_barnacle, open_node

logging.basicConfig(stream=sys.stdout, format="%(message)s")

async def main(name, peer, cookie):
    async with (
        open_node(name, cookie=cookie) as node,
        open_barnacle(epmd([peer]), node) as barnacle,
    ):
        await barnacle.wait_for_nodes(1, held_for=1)
        print("ready", flush=True)
        await node.nodes.wait_value(frozenset())
        await barnacle.wait_for_nodes(1)
        print(json.dumps(node.status().as_json()["headline"]), flush=True)

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.slow
@needs_posix("SIGSTOP")
async def test_suspension_is_reported_before_lost_peers():
    async with (
        open_node(unique("peer"), cookie=COOKIE, failure_timeout=3) as peer,
        run_program(sys.executable, "-c", NODE, unique("sleeper"), peer.name, COOKIE) as sleeper,
    ):
        await sleeper.line("ready")
        sleeper.freeze()
        await trio.sleep(6)
        await peer.nodes.wait_value(frozenset())
        thawed_at = int(time.time())
        sleeper.thaw()

        first_log_line = await sleeper.line()
        headline = json.loads(await sleeper.line('"findings"'))

    assert first_log_line.startswith("this node was suspended for ")
    assert [finding["text"] for finding in headline["findings"]] == [first_log_line]
    assert headline["level"] == "whole"

    seconds_since_thaw = range(thawed_at, int(time.time()) + 1)
    times = [time.strftime("%H:%M:%S", time.gmtime(second)) for second in seconds_since_thaw]
    assert re.search(r", until (\S+) UTC", first_log_line)[1] in times
