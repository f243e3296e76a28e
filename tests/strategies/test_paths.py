"""The paths that strategies take may start with ``~``."""

from barnacle_trio import epmd, node_file, remember
from tests.support.kube_fake import open_fake_kube, pods, write_kubeconfig
from tests.support.platforms import set_home
from tests.support.strategies import LOCAL


async def test_files_in_home_folder(tmp_path, monkeypatch):
    set_home(monkeypatch, tmp_path)
    (tmp_path / "nodes").write_text("b@h\n")
    assert set(await node_file("~/nodes")(LOCAL)) == {"b@h"}

    await remember(epmd(["b@h"]), "~/nodes.json")(LOCAL)
    assert (tmp_path / "nodes.json").exists()


async def test_kubeconfig_in_home_folder_with_fake_server(tmp_path, monkeypatch):
    set_home(monkeypatch, tmp_path)
    async with open_fake_kube() as kube:
        file = write_kubeconfig(kube, tmp_path)
        assert not await pods(kubeconfig=f"~/{file.name}")(LOCAL)
