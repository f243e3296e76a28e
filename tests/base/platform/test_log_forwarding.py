"""Without Unix sockets, worker processes send their log records over loopback."""

import logging
from contextlib import closing

import pytest

from barnacle_trio._execution import log_forwarding, worker_main
from tests.support.process import until


@pytest.fixture(autouse=True)
def no_unix_sockets(monkeypatch):
    monkeypatch.setattr(log_forwarding, "UNIX_FAMILY", None)


def send(address, text):
    record = logging.makeLogRecord({"name": "shop", "levelno": logging.ERROR, "msg": text})
    with closing(worker_main._ForwardingHandler(address)) as handler:
        handler.handle(record)


@pytest.mark.parametrize("wrong", [b"", b"short", bytes(32)])
async def test_only_records_after_the_password_are_read(caplog, wrong):
    async with log_forwarding.open_log_receiver() as receiver:
        assert receiver.address.host == "127.0.0.1"
        send(receiver.address._replace(password=wrong), "from another program")
        send(receiver.address, "from a worker")
        await until(lambda: "from a worker" in caplog.messages)
    assert caplog.messages == ["from a worker"]
