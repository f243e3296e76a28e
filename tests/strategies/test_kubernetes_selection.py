"""What the strategy selects: a missing Service is a failure, and the context does not change."""

import pytest

from barnacle_trio import epmd, fallback, kubernetes
from barnacle_trio._core.strategy import discover
from barnacle_trio.strategies._kubernetes.access import access_reader
from tests.support.kube_config import config, refused
from tests.support.kube_fake import SELECTOR, SLICES, open_virtual_kube
from tests.support.strategies import LOCAL, serving


def put_slice(fake, *addresses, app="my-app"):
    endpoints = [{"addresses": [address]} for address in addresses]
    content = {"metadata": {"labels": {"app": app}}, "addressType": "IPv4", "endpoints": endpoints}
    fake.put(f"{SLICES}/slice", content)


async def test_missing_service_is_a_failure(autojump_clock):
    async with open_virtual_kube() as fake:
        put_slice(fake, "10.0.0.1", app="another")
        strategy = kubernetes(SELECTOR, kubeconfig="virtual")
        assert "no Service matches" in await refused(strategy(LOCAL))

        result = await discover(fallback(strategy, epmd(["my_app@spare"])), LOCAL)
        assert result.nodes == {"my_app@spare"}


async def test_watch_finds_a_service_that_is_created_later(autojump_clock):
    async with open_virtual_kube() as fake:
        strategy = kubernetes(SELECTOR, kubeconfig="virtual")
        async with serving(strategy) as served:
            assert "no Service matches" in await refused(strategy(LOCAL))
            put_slice(fake, "10.0.0.1")
            await served.names("my_app@10.0.0.1")


async def test_service_without_pods_is_an_empty_result(autojump_clock):
    async with open_virtual_kube() as fake:
        put_slice(fake)
        assert not await kubernetes(SELECTOR, kubeconfig="virtual")(LOCAL)


async def test_deleted_service_is_an_empty_result(autojump_clock):
    """Otherwise, a `merge` with this strategy would never prune again."""
    async with open_virtual_kube() as fake:
        strategy = kubernetes(SELECTOR, kubeconfig="virtual")
        put_slice(fake, "10.0.0.1")
        assert await strategy(LOCAL) == {"my_app@10.0.0.1"}

        put_slice(fake, "10.0.0.1", app="another")
        assert not await strategy(LOCAL)


async def test_no_matching_pod_is_an_empty_result(autojump_clock):
    async with open_virtual_kube() as fake:
        assert not await fake.strategy()(LOCAL)


def write_contexts(folder, current, token, **namespaces):
    """Write a kubeconfig in which each context has its own server."""
    contexts = [
        {"name": name, "context": {"cluster": name, "user": "u", "namespace": namespace}}
        for name, namespace in namespaces.items()
    ]
    clusters = [
        {"name": name, "cluster": {"server": f"https://{name}.test"}} for name in namespaces
    ]
    fields = {"current-context": current, "contexts": contexts, "clusters": clusters}
    return config(folder, user={"token": token}, **fields)


@pytest.mark.parametrize(("current", "namespace"), [("production", "shop"), ("staging", "other")])
async def test_context_and_namespace_stay_but_credentials_change(tmp_path, current, namespace):
    path = write_contexts(tmp_path, "staging", "old", staging="shop", production="live")
    read_access = access_reader(tmp_path, path, None, None)
    await read_access()

    write_contexts(tmp_path, current, "new", staging=namespace, production="live")
    access = await read_access()
    assert (access.server, access.namespace, access.token) == (
        "https://staging.test",
        "shop",
        "new",
    )
