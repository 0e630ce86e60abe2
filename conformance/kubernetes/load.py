"""Load on a control plane whose etcd is behind a policy: load.py API-SERVER-PORT GATEWAY-URL CREDENTIALS.

Clients of the API server write all kinds of objects, while a backup job lists everything directly from etcd again and
again. Prints which requests of which clients were refused. Standard library only.
"""

import base64
import http.client
import json
import ssl
import sys
import threading
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import urlparse

API, GATEWAY, CREDENTIALS = int(sys.argv[1]), urlparse(sys.argv[2]), sys.argv[3]
SECONDS = 20
STORED = 8000
LIMIT = 60.0

Json = dict[str, Any]


class Client:
    """Keeps a connection open and sends JSON over it."""

    def __init__(self, port: int, certificate: str) -> None:
        self.port = port
        self.tls = ssl.create_default_context(cafile=f"{CREDENTIALS}/ca.pem")
        self.tls.check_hostname = False
        if port == API:
            # The API server's certificate is self-signed.
            self.tls.verify_mode = ssl.CERT_NONE
        self.tls.load_cert_chain(f"{CREDENTIALS}/{certificate}.pem", f"{CREDENTIALS}/{certificate}.key")
        self.connection = self.connect()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=LIMIT)

    def ask(self, method: str, path: str, body: Json | None = None) -> tuple[int, Json]:
        text = None if body is None else json.dumps(body)
        try:
            self.connection.request(method, path, text, {"Content-Type": "application/json"})
            answer = self.connection.getresponse()
            data = answer.read()
        except OSError, http.client.HTTPException:
            self.connection.close()
            self.connection = self.connect()
            raise
        return answer.status, json.loads(data) if data.startswith(b"{") else {}


def must(condition: object, *what: object) -> None:
    if not condition:
        print("not as it must be:", *what, file=sys.stderr)
        sys.exit(1)


def eventually(what: str, done: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + LIMIT
    while True:
        last: object = None
        try:
            last = done()
            if last:
                return last
        except (OSError, http.client.HTTPException) as error:
            last = error
        must(time.monotonic() < deadline, what, last)
        time.sleep(0.3)


def metadata(name: str) -> Json:
    return {"name": name, "namespace": "default"}


def config_map(name: str) -> Json:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata(name), "data": {"text": "x" * 500}}


def secret(name: str) -> Json:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata(name), "stringData": {"text": "x" * 500}}


def job(name: str) -> Json:
    pod = {"restartPolicy": "Never", "containers": [{"name": "main", "image": "none"}]}
    spec = {"suspend": True, "template": {"spec": pod}}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata(name), "spec": spec}


def event(name: str) -> Json:
    about = {"kind": "ConfigMap", "name": name, "namespace": "default"}
    return {"apiVersion": "v1", "kind": "Event", "metadata": metadata(name), "involvedObject": about, "reason": "Seen"}


def lease(name: str) -> Json:
    spec = {"holderIdentity": name, "leaseDurationSeconds": 40}
    return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata(name), "spec": spec}


def widget(name: str) -> Json:
    return {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata(name), "spec": {"size": 3}}


DEFINITION: Json = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "widgets.example.com"},
    "spec": {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "singular": "widget", "kind": "Widget"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}

KINDS: list[tuple[str, Callable[[str], Json]]] = [
    ("/api/v1/namespaces/default/configmaps", config_map),
    ("/api/v1/namespaces/default/secrets", secret),
    ("/api/v1/namespaces/default/events", event),
    ("/apis/batch/v1/namespaces/default/jobs", job),
    ("/apis/coordination.k8s.io/v1/namespaces/default/leases", lease),
    ("/apis/example.com/v1/namespaces/default/widgets", widget),
]


class Writer(threading.Thread):
    """Creates, reads, updates and deletes objects of one kind."""

    def __init__(self, path: str, make: Callable[[str], Json], until: float) -> None:
        super().__init__(daemon=True)
        self.path, self.make, self.until = path, make, until
        self.done = 0
        self.failed: list[tuple[str, str, int, object]] = []
        self.start()

    def run(self) -> None:
        client = Client(API, "admin")
        while time.monotonic() < self.until:
            name = f"load-{self.done}"
            for method, path, body, wanted in (
                ("POST", self.path, self.make(name), 201),
                ("GET", f"{self.path}/{name}", None, 200),
                ("DELETE", f"{self.path}/{name}", None, 200),
            ):
                try:
                    status, answer = client.ask(method, path, body)
                except (OSError, http.client.HTTPException) as error:
                    status, answer = 0, {"message": str(error)}
                if status != wanted:
                    self.failed.append((method, path, status, answer.get("message")))
            self.done += 1


class Backup(threading.Thread):
    """Lists everything directly from etcd, in a loop without pauses."""

    def __init__(self, until: float) -> None:
        super().__init__(daemon=True)
        self.until = until
        self.answers: dict[int, int] = {}
        self.start()

    def run(self) -> None:
        client = Client(GATEWAY.port or 0, "backup")
        while time.monotonic() < self.until:
            status, _ = client.ask("POST", "/v3/kv/range", {"key": "AA==", "range_end": "AA=="})
            self.answers[status] = self.answers.get(status, 0) + 1


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def fill(operator: Client) -> None:
    """Stores many objects at once, in the form in which the API server wrote one of them."""
    api = Client(API, "admin")
    must(api.ask("POST", KINDS[0][0], config_map("first"))[0] == 201, "a first object")
    prefix = "/registry/configmaps/default/"
    _, found = operator.ask("POST", "/v3/kv/range", {"key": encode(f"{prefix}first")})
    value = found["kvs"][0]["value"]
    for start in range(0, STORED, 100):
        puts = [{"request_put": {"key": encode(f"{prefix}s{n:05}"), "value": value}} for n in range(start, start + 100)]
        status, answer = operator.ask("POST", "/v3/kv/txn", {"success": puts})
        must(status == 200, "stored objects", status, answer)


def main() -> None:
    api = Client(API, "admin")
    eventually("the API server is ready", lambda: api.ask("GET", "/readyz")[0] == 200)
    eventually("its namespace", lambda: api.ask("GET", "/api/v1/namespaces/default")[0] == 200)
    status, answer = api.ask("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
    must(status == 201, "a custom resource", status, answer)
    eventually("its API", lambda: api.ask("GET", KINDS[5][0])[0] == 200)
    manager = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
    eventually("the controller manager leads", lambda: api.ask("GET", manager)[0] == 200)
    operator = Client(GATEWAY.port or 0, "apiserver-etcd")
    fill(operator)

    until = time.monotonic() + SECONDS
    writers = [Writer(path, make, until) for path, make in KINDS for _ in range(2)]
    # A few would only wait for their turn. With this many, some wait too long and are refused.
    backups = [Backup(until) for _ in range(48)]
    for thread in (*writers, *backups):
        thread.join(SECONDS + LIMIT)
        must(not thread.is_alive(), "every call is answered", thread)

    failed = [failure for writer in writers for failure in writer.failed]
    # Both writers of a kind use the same names, so one of them may come too late.
    failed = [failure for failure in failed if failure[2] not in (404, 409)]
    must(not failed, "writes through the API server", len(failed), failed[:3])
    _, policy = Client(GATEWAY.port or 0, "apiserver-etcd").ask("GET", "/forebay/v1/policy")
    refused = {rule["name"]: rule["refused"] for rule in policy["rules"]}
    alive = {name: refused[name] for name in ("heartbeats", "api-server", "forebay-elections", "forebay-reserved")}
    must(not any(alive.values()), "what keeps the cluster alive is never refused", alive)
    held: dict[int, int] = {}
    for backup in backups:
        for code, count in backup.answers.items():
            held[code] = held.get(code, 0) + count
    must(held.get(429, 0) > 0, "the storm of lists is held back", held)
    status, lease_now = api.ask("GET", manager)
    must(
        status == 200 and lease_now["spec"].get("leaseTransitions", 0) == 0,
        "the controller manager leads on",
        lease_now,
    )
    print(f"{sum(writer.done for writer in writers)} objects of 6 kinds came and went; the storm was told {held}")


main()
