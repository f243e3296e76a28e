"""A real Kubernetes API server for tests, with helpers that create pods, slices and roles in it.

The tests start ``kube-apiserver`` and ``etcd`` from PATH, on loopback only. The server takes
400 MB, so all workers share one and take turns with a file lock. There is no kubelet, and most
tests run no controllers: they write the objects that those would write.
"""

import json
import os
import secrets
import signal
import socket
import ssl
import subprocess
import time
import urllib.request
from contextlib import contextmanager, suppress
from urllib.error import HTTPError

import pytest
import trustme

from tests.support.kube_config import ADMIN_TOKEN
from tests.support.kube_fake import pods
from tests.support.ports import free_port
from tests.support.programs import require_program
from tests.support.strategies import LOCAL

START_TIMEOUT_SECONDS = 90
POD_TOKEN = "podtoken"
POD_USER = "system:serviceaccount:default:barnacle"
ACCOUNT = {"kind": "ServiceAccount", "name": "barnacle", "namespace": "default"}
MINE = {"app": "my-app"}
REVIEWS = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces"
SLICES = "discovery.k8s.io"


class KubeServer:
    """The server in a folder. Its ports, certificate and stored objects survive a restart."""

    def __init__(self, folder):
        self.folder = folder
        if not folder.exists():
            self._create_files()

        ports = (folder / "ports").read_text().split()
        self.port, self.etcd_port, self.etcd_peer_port = map(int, ports)
        self.url = f"https://127.0.0.1:{self.port}"
        self.etcd_url = f"http://127.0.0.1:{self.etcd_port}"
        self.ca = (folder / "ca.crt").read_text()

    def _create_files(self):
        self.folder.mkdir()
        (self.folder / "ports").write_text(f"{free_port()} {free_port()} {free_port()}")
        (self.folder / "tokens").write_text(
            f"{ADMIN_TOKEN},admin,1,system:masters\n"
            f"{POD_TOKEN},{POD_USER},2,system:serviceaccounts\n"
        )

        authority = trustme.CA()
        certificate = authority.issue_cert("127.0.0.1")
        authority.cert_pem.write_to_path(self.folder / "ca.crt")
        certificate.cert_chain_pems[0].write_to_path(self.folder / "server.crt")
        certificate.private_key_pem.write_to_path(self.folder / "server.key")

    def _etcd_command(self):
        peer_url = f"http://127.0.0.1:{self.etcd_peer_port}"
        return [
            require_program("etcd"),
            "--data-dir=etcd",
            f"--listen-client-urls={self.etcd_url}",
            f"--advertise-client-urls={self.etcd_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=default={peer_url}",
        ]

    def _api_command(self):
        return [
            require_program("kube-apiserver"),
            f"--etcd-servers={self.etcd_url}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # The default rejects a loopback address.
            f"--secure-port={self.port}",
            "--tls-cert-file=server.crt",
            "--tls-private-key-file=server.key",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://kubernetes.invalid",
            "--service-account-key-file=server.key",
            "--service-account-signing-key-file=server.key",
            "--disable-admission-plugins=ServiceAccount",  # No controller creates the accounts.
        ]

    def _spawn(self, command, log_name, process_group):
        with (self.folder / log_name).open("w") as log:
            return subprocess.Popen(
                command,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=process_group,
            )

    def start(self):
        """Start etcd and the API server, and wait until the API server is ready."""
        # They share a process group, so that any worker can kill both.
        etcd = self._spawn(self._etcd_command(), "etcd.log", process_group=0)
        _started.append(etcd)
        (self.folder / "pid").write_text(str(etcd.pid))
        api = self._spawn(self._api_command(), "api.log", process_group=etcd.pid)
        _started.append(api)

        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not self.is_ready():
            has_exited = etcd.poll() is not None or api.poll() is not None
            if has_exited or time.monotonic() > deadline:
                etcd.kill()
                api.kill()
                logs = [(self.folder / name).read_text() for name in ("etcd.log", "api.log")]
                pytest.fail("\n\n".join(log[-2000:] for log in logs))

            time.sleep(0.1)

    def kill(self):
        """Kill both processes without warning their clients. The stored objects remain."""
        os.killpg(int((self.folder / "pid").read_text()), signal.SIGKILL)
        for port in (self.port, self.etcd_port, self.etcd_peer_port):
            with suppress(ConnectionError):
                while True:
                    socket.create_connection(("127.0.0.1", port), 5).close()
                    time.sleep(0.02)

    def compact(self):
        """Make etcd discard all versions except the current ones."""

        def ask(path, body):
            url = f"http://127.0.0.1:{self.etcd_port}/v3/kv/{path}"
            with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=10) as answer:
                return json.loads(answer.read())

        ask("compaction", {"revision": ask("range", {"key": "AA=="})["header"]["revision"]})

    def is_ready(self):
        with suppress(OSError):  # This includes HTTP error statuses.
            self.request("GET", "/readyz")
            return bool(self.request("GET", "/api/v1/namespaces/default"))
        return False

    def request(self, method, path, body=None):
        """Send a request as the administrator, and return the body of the response."""
        content, _warnings = self.request_with_warnings(method, path, body)
        return content

    def request_with_warnings(self, method, path, body=None):
        """Like `request`, but also return the warnings that kubectl would print."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        asked = urllib.request.Request(  # noqa: S310 - always https
            f"{self.url}{path}",
            method=method,
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {ADMIN_TOKEN}", "Content-Type": kind},
        )
        context = ssl.create_default_context(cadata=self.ca)
        try:
            with urllib.request.urlopen(asked, context=context, timeout=10) as answer:  # noqa: S310
                content = answer.read().decode()
                warnings = answer.headers.get_all("Warning", [])
        except HTTPError as error:
            with error:
                error.add_note(error.read().decode())
            raise

        if content.startswith("{"):
            content = json.loads(content)
        return content, warnings


_started = []


def _lock_file(file):
    import fcntl  # Windows lacks it, and has no Kubernetes server either.

    fcntl.flock(file, fcntl.LOCK_EX)


def end_kube(shared):
    if _started:
        with (shared / "kube.lock").open("w") as lock:
            _lock_file(lock)
            for process in _started:
                process.kill()
                process.wait()
        _started.clear()


class Namespace:
    """A namespace for one test. Its pods have no permissions until the test grants some."""

    def __init__(self, server, folder):
        self.server = server
        self.name = f"test-{secrets.token_hex(4)}"
        self.account = folder
        self.api = f"/api/v1/namespaces/{self.name}"
        self._post("/api/v1/namespaces", self.name)
        folder.mkdir()
        (folder / "namespace").write_text(self.name)
        (folder / "ca.crt").write_text(server.ca)
        (folder / "token").write_text(POD_TOKEN)

    def _post(self, path, name, *, labels=MINE, **content):
        metadata = {"name": name, "labels": labels}
        self.server.request("POST", path, {"metadata": metadata, **content})

    def allow(self, resource):
        """Grant the pods' account permissions in this namespace, and wait until they apply."""
        name = f"role-{secrets.token_hex(3)}"
        rule = {"apiGroups": [""], "resources": [resource], "verbs": ["list", "watch"]}
        self._post(f"{RBAC}/{self.name}/roles", name, rules=[rule])
        role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name}
        self._post(f"{RBAC}/{self.name}/rolebindings", name, roleRef=role, subjects=[ACCOUNT])
        what = {"namespace": self.name, "resource": resource, "verb": "watch"}
        review = {"spec": {"user": POD_USER, "resourceAttributes": what}}
        while not self.server.request("POST", REVIEWS, review)["status"]["allowed"]:
            time.sleep(0.02)

    def create_pod(self, name, *ips, ready=True, **spec):
        """Create a pod with the label ``app=my-app``, and assign its addresses if any are given."""
        container = {"name": "main", "image": "none"}
        self._post(f"{self.api}/pods", name, spec={"containers": [container], **spec})
        if ips:
            self.set_pod(name, *ips, ready=ready)

    def set_pod(self, name, *ips, ready=True, phase="Running"):
        conditions = [{"type": "Ready", "status": str(ready)}]
        addresses = {"podIP": ips[0], "podIPs": [{"ip": ip} for ip in ips]}
        status = {"phase": phase, "conditions": conditions, **addresses}
        self.server.request("PATCH", f"{self.api}/pods/{name}/status", {"status": status})

    def delete_pod(self, name, *, grace):
        """Delete a pod. It stays in the terminating state, because there is no kubelet."""
        # Only a pod that is bound to a node gets a grace period.
        self._post(f"{self.api}/pods/{name}/binding", name, target={"name": "a-node"})
        self.server.request("DELETE", f"{self.api}/pods/{name}?gracePeriodSeconds={grace}")

    def put_slice(self, name, *endpoints):
        """Write the slice that the EndpointSlice controller would write for ``my-svc``."""
        self._post(
            f"/apis/{SLICES}/v1/namespaces/{self.name}/endpointslices",
            name,
            labels={"app": "my-app", "kubernetes.io/service-name": "my-svc"},
            addressType="IPv4",
            endpoints=endpoints,
        )

    def strategy(self, **options):
        return pods(service_account=self.account, **options)

    async def names(self, **options):
        return set(await self.strategy(**options)(LOCAL))


@contextmanager
def open_namespace(shared, folder):
    """Create a namespace on the real server, and set the environment of a pod in it.

    All workers share one server through the folder ``shared``. The worker that started the server
    stops it with `end_kube`.
    """
    require_program("kube-apiserver")
    require_program("etcd")

    with (shared / "kube.lock").open("w") as lock, pytest.MonkeyPatch.context() as patch:
        _lock_file(lock)
        server = KubeServer(shared / "kube")
        if not server.is_ready():
            server.start()
        patch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        patch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
        yield Namespace(server, folder / "account")
