"""Lists keep a name with a mistyped host, which a custom transport may need, but warn of it."""

import pytest

from barnacle_trio import NodeName, epmd, node_file, peers_of

LOCAL = NodeName("me@10.0.0.1")
VALID = ["a@10.0.0.6", "b@db-1.internal", "c@fdaa::3"]


@pytest.mark.parametrize("strategy", [epmd, peers_of])
@pytest.mark.parametrize("name", ["w@10.0.0.256", "w@10.0.0.7:9000"])
def test_list_warns_when_created(strategy, name, caplog):
    strategy([*VALID, name])

    [message] = caplog.messages
    assert message.startswith(f"{strategy.__name__}(): the host of {name} is neither")


async def test_file_warns_once_with_line_number(tmp_path, caplog):
    path = tmp_path / "nodes"
    names = [*VALID, "w@10.0.0.256"]
    path.write_text("\n".join(names))
    strategy = node_file(path)

    for _ in range(2):
        assert set(await strategy(LOCAL)) == set(names)

    [message] = caplog.messages
    assert message.startswith(f"{path}:4: the host of w@10.0.0.256 is neither")


def test_warnings_are_limited(caplog):
    epmd([f"w@10.0.0.7:{port}" for port in range(1000)])

    assert 0 < len(caplog.messages) <= 100
