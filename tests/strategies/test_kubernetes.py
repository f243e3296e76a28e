"""Tests for parsing Kubernetes objects and watch events, and for reading a real API server."""

import json
import ssl
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import permutations

import pytest
import trio

from barnacle_trio import DiscoveryError, kubernetes
from barnacle_trio._base.names import NodeName
from barnacle_trio.strategies._kubernetes import http, objects, watch
from barnacle_trio.strategies._kubernetes.access import Access
from barnacle_trio.strategies._kubernetes.objects import HostRule, Listing, WatchEvent, read_entry
from tests.support.kube_config import ADMIN_TOKEN, config, data
from tests.support.kube_fake import PODS, SELECTOR, open_fake_kube, populate
from tests.support.kube_server import POD_TOKEN, Namespace, open_namespace
from tests.support.process import run_program, until
from tests.support.programs import require_program
from tests.support.strategies import LOCAL, serving

POD = {"kind": "Pod", "name": "my-app-0"}


def hosts(lookup, objs, *, mode="ip", not_ready=False, local="here"):
    """Return the hosts that are found, and the descriptions of the skipped instances."""
    rule = HostRule(mode=mode, service=None, cluster_domain="k8s", not_ready=not_ready)
    return rule.hosts(listing_of(*(read_entry(lookup, obj) for obj in objs)).instances(), local)


def listing_of(*entries):
    listing = Listing()
    for entry in entries:
        listing.put(entry)
    return listing


def slice_of(*endpoints, name="s", service=None):
    labels = {"kubernetes.io/service-name": service}
    meta = {"name": name, "namespace": "n", "labels": labels}
    return {"metadata": meta, "endpoints": list(endpoints)}


def pod(name="a", address="10.0.0.1", *, phase="Running", ready="True", **meta):
    conditions = [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": ready}]
    return {
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "n", **meta},
        "status": {"phase": phase, "podIP": address, "conditions": conditions},
    }


def endpoints(over=None, field="addresses"):
    annotations = {"endpoints.kubernetes.io/over-capacity": over}
    meta = {"name": "s", "namespace": "n", "annotations": annotations}
    return {"metadata": meta, "subsets": [{field: [{"ip": "10.0.0.1"}]}]}


TERMINATING = {"deletionTimestamp": "2030-01-01T00:00:00Z"}


def conditions(**values):
    return "endpointslices", slice_of({"addresses": ["10.0.0.1"], "conditions": values})


@pytest.mark.parametrize(
    ("lookup", "obj", "named", "named_when_not_ready"),
    [
        (*conditions(), True, True),  # Without conditions, it counts as ready.
        (*conditions(ready=False), False, True),
        (*conditions(ready=None, serving=None, terminating=None), True, True),
        # It is terminating, but still serves its existing connections.
        (*conditions(ready=False, serving=True, terminating=True), True, True),
        (*conditions(ready=False, serving=False, terminating=True), False, False),
        # The service publishes addresses that are not ready, so it marks all of them as ready.
        (*conditions(ready=True, serving=False, terminating=False), True, True),
        (*conditions(ready=True, serving=False, terminating=True), False, False),
        ("endpointslices", slice_of({"addresses": ["example.com"]}), False, False),
        ("endpoints", endpoints(), True, True),
        ("endpoints", endpoints(field="notReadyAddresses"), False, True),
        ("pods", pod(), True, True),
        ("pods", pod(**TERMINATING), True, True),
        ("pods", pod(ready="False"), False, True),
        ("pods", pod(ready="False", **TERMINATING), False, False),
        ("pods", pod(phase="Pending", ready="False"), False, True),
        ("pods", pod(phase="Failed"), False, False),
    ],
)
def test_serving_pods_are_included(lookup, obj, named, named_when_not_ready):
    assert bool(hosts(lookup, [obj])[0]) is named
    assert bool(hosts(lookup, [obj], not_ready=True)[0]) is named_when_not_ready


def test_pod_in_several_slices_is_one_host():
    objs = [
        slice_of({"addresses": ["fd00:0:0:1:0:0:0:3"], "targetRef": POD}, name="v6"),
        slice_of({"addresses": ["10.0.0.2", "10.0.0.1"], "targetRef": POD}, name="v4"),
        slice_of({"addresses": ["10.0.0.2"], "targetRef": POD}, name="v4-again"),
    ]
    for order in permutations(objs):
        assert hosts("endpointslices", order)[0] == {"10.0.0.2"}
        assert hosts("endpointslices", order, mode="dns")[0] == {"10-0-0-2.n.pod.k8s"}
        # Compare Erlang's address format with that of Kubernetes.
        by_v6 = {"objs": order, "local": "fd00::9"}
        assert hosts("endpointslices", **by_v6)[0] == {"fd00:0:0:1::3"}
        assert hosts("endpointslices", **by_v6, mode="dns")[0] == {"fd00-0-0-1--3.n.pod.k8s"}
    manual = slice_of({"addresses": ["10.0.0.1"]}, {"addresses": ["10.0.0.2"]})
    assert hosts("endpointslices", [manual])[0] == {"10.0.0.1", "10.0.0.2"}


@pytest.mark.parametrize(
    ("lookup", "services", "host"),
    [
        *(
            (lookup, services, host)
            for lookup in ("endpointslices", "endpoints")
            for services, host in (
                ({"my-app": None, "headless": "my-app-0", "other": None}, "my-app-0.headless"),
                ({"a": None, "b": "y", "c": "x"}, "y.b"),
            )
        ),
        # The host name from a slice without a service is not used with another slice's service.
        ("endpointslices", {"my-app": None, "": "my-app-0"}, None),
        ("endpointslices", {"my-app": None, "": "my-app-0", "z": "my-app-0"}, "my-app-0.z"),
    ],
)
def test_host_name_stays_with_its_service(lookup, services, host):
    objs = []
    for service, hostname in services.items():
        endpoint = {"targetRef": POD, "hostname": hostname}
        if lookup == "endpointslices":
            endpoint["addresses"] = ["10.0.0.1"]
            objs.append(slice_of(endpoint, name=f"{service}-x", service=service))
        else:
            subsets = [{"addresses": [{**endpoint, "ip": "10.0.0.1"}]}]
            objs.append({"metadata": {"name": service, "namespace": "n"}, "subsets": subsets})
    for order in permutations(objs):
        found, skipped = hosts(lookup, order, mode="hostname")
        assert found == ({f"{host}.n.svc.k8s"} if host else set())
        assert bool(skipped) is (host is None)
        assert hosts(lookup, order)[0] == {"10.0.0.1"}


def test_pod_without_host_is_reported():
    without_service = [pod(address="0.0.0.0")]  # noqa: S104
    assert hosts("pods", without_service) == (set(), {"Pod/n/a (0.0.0.0)"})
    expected = {"Pod/n/a (it has no hostname or no service)"}
    assert hosts("pods", [pod()], mode="hostname") == (set(), expected)


def test_events_converge_to_list():
    state = Listing()
    for version, (what, name, address, is_new, now) in enumerate(
        [
            ("ADDED", "a", "10.0.0.1", True, {"10.0.0.1"}),
            ("MODIFIED", "a", "10.0.0.1", False, {"10.0.0.1"}),
            ("ADDED", "b", "10.0.0.2", True, {"10.0.0.1", "10.0.0.2"}),
            ("MODIFIED", "a", "10.0.0.3", True, {"10.0.0.3", "10.0.0.2"}),
            ("BOOKMARK", "a", "10.0.0.1", False, {"10.0.0.3", "10.0.0.2"}),
            ("DELETED", "a", "10.0.0.3", True, {"10.0.0.2"}),
            ("DELETED", "a", "10.0.0.3", False, {"10.0.0.2"}),
            ("ADDED", "a", "10.0.0.2", True, {"10.0.0.2"}),
        ],
        1,
    ):
        obj = pod(name, address, resourceVersion=str(version))
        event = objects.read_event("pods", json.dumps({"type": what, "object": obj}).encode())
        assert state.apply(event) is is_new
        assert {str(instance.addresses[0]) for instance in state.instances()} == now
        assert state.version == str(version)


def test_truncation_counts_as_change():
    whole, cut = (read_entry("endpoints", endpoints(over)) for over in (None, "truncated"))
    state = Listing()
    for entry, is_new in ((whole, True), (cut, True), (cut, False), (whole, True)):
        assert state.apply(WatchEvent("1", entry)) is is_new
    for over in (None, "warning", "", "Truncated"):
        assert not read_entry("endpoints", endpoints(over)).truncated
    assert not read_entry(
        "pods", endpoints("truncated")
    ).truncated  # The annotation only applies to Endpoints.


def test_instance_limit(monkeypatch):
    monkeypatch.setattr(objects, "MAX_INSTANCES", 4)
    entries = Listing()
    a, b, c = (read_entry("pods", pod(name)) for name in "abc")
    assert entries.put(a)
    assert entries.put(b)
    assert not entries.overflowed
    assert not entries.put(c)
    assert entries.overflowed
    assert entries.drop("n/a")
    assert entries.put(c)
    assert len(list(entries.instances())) == 2


@pytest.fixture
def kube(tmp_path, kube_folder):
    with open_namespace(kube_folder, tmp_path) as kube:
        yield kube


def admin_config(namespace, folder):
    """Write a kubeconfig whose current context has this namespace of the real server."""
    server = namespace.server
    cluster = {"server": server.url, "certificate-authority-data": data(server.ca)}
    context = {"cluster": "k", "user": "u", "namespace": namespace.name}
    contexts = [{"name": "dev", "context": context}]
    return config(folder, cluster=cluster, user={"token": ADMIN_TOKEN}, contexts=contexts)


def apps(*hosts):
    return {f"my_app@{host}" for host in hosts}


@pytest.mark.slow
async def test_real_server_host_modes(kube):
    kube.allow("pods")
    kube.create_pod("both-families", "10.0.0.1", "fd00::1")
    kube.create_pod("second", "10.0.0.2", hostname="app-0", subdomain="my-svc")
    kube.create_pod("same-address", "10.0.0.2", hostNetwork=True)
    kube.create_pod("v6", "fd00:0:1::3", hostname="app-1")
    kube.create_pod("no-address-yet")
    kube.create_pod("not-ready", "10.0.0.4", ready=False)
    kube.create_pod("over", "10.0.0.5")
    kube.set_pod("over", "10.0.0.5", phase="Failed")
    found = apps("10.0.0.1", "10.0.0.2", "fd00:0:1::3")
    assert await kube.names() == found
    assert await kube.names(not_ready=True) == found | apps("10.0.0.4")
    assert await kube.names(namespace=kube.name, basename=("a", "b"), match="a*") == {
        name.replace("my_app", "a") for name in found
    }
    by_v6 = await kube.strategy()(NodeName("my_app@fd00::99"))
    assert set(by_v6) == apps("fd00::1", "10.0.0.2", "fd00:0:1::3")
    domain = f"{kube.name}.pod.k8s.test"
    dashed = [f"{label}.{domain}" for label in ("10-0-0-1", "10-0-0-2", "fd00-0-1--3")]
    assert await kube.names(mode="dns", cluster_domain="k8s.test.") == apps(*dashed)
    expected = f"app-0.my-svc.{kube.name}.svc.cluster.local"
    assert await kube.names(mode="hostname") == apps(expected)
    given = f"app-1.given.{kube.name}.svc.cluster.local"
    assert await kube.names(mode="hostname", service="given") == apps(expected, given)


@pytest.mark.slow
async def test_real_server_watch_keeps_the_namespace(kube, tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "WATCH_DURATION_RANGE", (1.0, 1.0))
    other = Namespace(kube.server, tmp_path / "other")
    kube.create_pod("staging", "10.0.1.1")
    other.create_pod("production", "10.0.2.1")
    strategy = kubernetes("app=my-app", lookup="pods", kubeconfig=admin_config(kube, tmp_path))
    async with serving(strategy) as served:
        await served.names(*apps("10.0.1.1"))
        admin_config(other, tmp_path)
        await trio.sleep(3)  # The next watch reads the kubeconfig again.
        kube.create_pod("staging-2", "10.0.1.2")
        await served.names(*apps("10.0.1.1", "10.0.1.2"))


@pytest.mark.slow
@pytest.mark.parametrize("lookup", ["endpointslices", "endpoints"])
async def test_real_server_missing_service_is_a_failure(kube, tmp_path, lookup):
    """The real controllers decide which objects a Service without pods has."""
    kubeconfig = admin_config(kube, tmp_path)
    manager = (require_program("kube-controller-manager"), f"--kubeconfig={kubeconfig}")
    flags = ("--controllers=endpointslice,endpoint", "--leader-elect=false", "--secure-port=0")
    idle = kubernetes(service="idle", lookup=lookup, kubeconfig=kubeconfig)
    misspelt = kubernetes(service="idel", lookup=lookup, kubeconfig=kubeconfig)

    async def is_complete():
        with suppress(DiscoveryError):
            return set(await idle(LOCAL)) == set()
        return False

    assert not await is_complete()
    spec = {"clusterIP": "None", "selector": {"app": "idle"}}
    service = {"metadata": {"name": "idle"}, "spec": spec}
    kube.server.request("POST", f"{kube.api}/services", service)
    async with run_program(*manager, *flags):
        await until(is_complete)

    with pytest.raises(DiscoveryError, match="no Service matches") as caught:
        await misspelt(LOCAL)
    assert caught.value.partial is None


async def refusal(access, path, **params):
    """Return the HTTP status with which the server rejects a request."""
    async with http.HttpClient(access) as asked:
        with pytest.raises(http.ApiError) as caught:
            await asked.get(path, params, limit=100_000)
    return caught.value.status


@pytest.mark.slow
async def test_fake_matches_real_server(kube, monkeypatch):
    monkeypatch.setattr(watch, "PAGE_SIZE", 1)

    async def collect_addresses(access, change):
        """Return two pods' addresses after the list and each change, then expect a bookmark."""
        listing = Listing()
        addresses = []
        selectors = {"labelSelector": SELECTOR}
        source = watch.Source(access=None, namespace=None, lookup="pods", selectors=selectors)
        async with watch.KubeApi(access, source) as pods:
            await pods.list(listing)
            await pods.watch(listing, 10)
            change("10.0.0.3", "10.0.0.4")
            is_new = True
            while is_new:
                addresses.append({str(instance.addresses[0]) for instance in listing.instances()})
                is_new = listing.apply(await pods.next_event())
        return addresses

    def change(*addresses):
        for number, address in enumerate(addresses):
            kube.set_pod(f"pod-{number}", address)

    kube.create_pod("pod-0", "10.0.0.1")
    kube.create_pod("pod-1", "10.0.0.2")
    tls = ssl.create_default_context(cadata=kube.server.ca)
    real = Access(server=kube.server.url, namespace=kube.name, tls=tls, token=ADMIN_TOKEN)
    async with open_fake_kube("10.0.0.1", "10.0.0.2") as fake:
        tls = ssl.create_default_context(cadata=fake.ca)
        fake_results = Access(server=fake.url, namespace="default", tls=tls, token=ADMIN_TOKEN)
        answers = await collect_addresses(fake_results, partial(populate, fake))
        assert answers == await collect_addresses(real, change)
        assert len(answers) == 3
        for access in (fake_results, real):
            assert await refusal(replace(access, token="unknown"), PODS, limit="1") == 401
    # These are the error responses that other tests script on the fake server.
    assert await refusal(replace(real, token=POD_TOKEN), PODS) == 403
    assert await refusal(real, f"{PODS}/nobody") == 404

    # The server answers from its cache even after a compaction. A restart empties the cache.
    kube.server.kill()
    await trio.to_thread.run_sync(kube.server.start)
    kube.server.compact()
    old = {"resourceVersion": "1", "resourceVersionMatch": "Exact", "limit": "1"}
    assert await refusal(real, PODS, **old) == 410
