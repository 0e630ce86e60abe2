"""Calls a server with Python's gRPC. Prints one result per line, without values that differ between runs.

Usage: grpcio.py ENDPOINT SECONDS [CERTIFICATE]. It keeps a connection idle for SECONDS.
"""

import os
import queue
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc  # type: ignore[import-untyped]

sys.path.append(str(Path(__file__).resolve().parents[2] / "proto/proto"))
rpc: Any
api: Any
rpc, api = grpc.protos_and_services("rpc.proto")
locks: Any
lock_api: Any
locks, lock_api = grpc.protos_and_services("lock.proto")

# The number of keys in the list, and in each of its pages.
KEYS, PAGE = 120, 50
LIMIT = 30.0
# etcd allows a ping every 5 seconds while a stream is open.
OPTIONS = [
    ("grpc.keepalive_time_ms", 6000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
]


def connect(endpoint: str, certificate: str | None) -> grpc.Channel:
    # Give each channel its own connection.
    options = [*OPTIONS, ("grpc.use_local_subchannel_pool", 1)]
    target = endpoint.removeprefix("http://").removeprefix("https://")
    if certificate is None:
        return grpc.insecure_channel(target, options)
    return grpc.secure_channel(target, grpc.ssl_channel_credentials(Path(certificate).read_bytes()), options)


class Watch:
    """A watch of one key."""

    def __init__(self, channel: grpc.Channel, key: bytes) -> None:
        self.requests: queue.Queue[Any] = queue.Queue()
        self.requests.put(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key)))
        self.responses = api.WatchStub(channel).Watch(iter(self.requests.get, None))
        assert next(self.responses).created

    def events(self) -> Iterator[str]:
        for response in self.responses:
            for event in response.events:
                yield f"{('PUT', 'DELETE')[event.type]} {event.kv.value.decode()}".strip()


def main(endpoint: str, seconds: str, certificate: str | None = None) -> None:
    began = time.monotonic()
    channel, idle = connect(endpoint, certificate), connect(endpoint, certificate)
    kv, leases, lock = api.KVStub(channel), api.LeaseStub(channel), lock_api.LockStub(channel)
    prefix = f"python-{os.getpid()}/".encode()
    quiet = Watch(idle, prefix + b"quiet")

    def put(name: bytes, value: bytes, lease: int = 0) -> None:
        kv.Put(rpc.PutRequest(key=prefix + name, value=value, lease=lease), timeout=LIMIT)

    def get(name: bytes) -> Any:
        return kv.Range(rpc.RangeRequest(key=prefix + name), timeout=LIMIT)

    put(b"a", b"1")
    put(b"a", b"2")
    found = get(b"a").kvs[0]
    print(f"get: {found.value.decode()} in version {found.version}")

    for n in range(KEYS):
        put(b"list/%03d" % n, b"x" * 1000)
    request = rpc.RangeRequest(key=prefix + b"list/", range_end=prefix + b"list0", limit=PAGE)
    keys, pages, more = 0, 0, True
    while more:
        page = kv.Range(request, timeout=LIMIT)
        keys, pages, more = keys + len(page.kvs), pages + 1, page.more
        request.key, request.revision = page.kvs[-1].key + b"\0", page.header.revision
    print(f"list: {keys} keys in {pages} pages")

    is_new = rpc.Compare(key=prefix + b"txn", target=rpc.Compare.VERSION, result=rpc.Compare.EQUAL, version=0)
    write = rpc.RequestOp(request_put=rpc.PutRequest(key=prefix + b"txn", value=b"1"))
    read = rpc.RequestOp(request_range=rpc.RangeRequest(key=prefix + b"txn"))
    txn = rpc.TxnRequest(compare=[is_new], success=[write], failure=[read])
    outcomes = [str(kv.Txn(txn, timeout=LIMIT).succeeded).lower() for _ in range(2)]
    print(f"txn: {', '.join(outcomes)}")

    lease = leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=6), timeout=LIMIT).ID
    put(b"leased", b"1", lease)

    def renewals() -> Iterator[Any]:
        for _ in range(3):
            yield rpc.LeaseKeepAliveRequest(ID=lease)
            time.sleep(1)

    renewed = [renewal.TTL for renewal in leases.LeaseKeepAlive(renewals(), timeout=LIMIT)]
    assert renewed == [6] * 3, renewed
    kept = get(b"leased").count
    leases.LeaseRevoke(rpc.LeaseRevokeRequest(ID=lease), timeout=LIMIT)
    print(f"lease: {kept} key, then {get(b'leased').count}")

    events = Watch(channel, prefix + b"watch").events()
    put(b"watch", b"1")
    put(b"watch", b"2")
    kv.DeleteRange(rpc.DeleteRangeRequest(key=prefix + b"watch"), timeout=LIMIT)
    print(f"watch: {', '.join(next(events) for _ in range(3))}")

    sessions = [leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=60), timeout=LIMIT).ID for _ in range(2)]
    first, second = (locks.LockRequest(name=prefix + b"lock", lease=session) for session in sessions)
    held = lock.Lock(first, timeout=LIMIT)
    waiting = lock.Lock.future(second, timeout=LIMIT)
    try:
        waiting.result(timeout=0.3)
        print("lock: two clients have it")
    except grpc.FutureTimeoutError:
        print("lock: the second client waits: true")
    lock.Unlock(locks.UnlockRequest(key=held.key), timeout=LIMIT)
    lock.Unlock(locks.UnlockRequest(key=waiting.result(timeout=LIMIT).key), timeout=LIMIT)

    time.sleep(max(0.0, float(seconds) - (time.monotonic() - began)))
    put(b"quiet", b"1")
    # A stream ends with its connection, so this event shows that the connection stayed open.
    print(f"idle: {next(quiet.events()).removeprefix('PUT ')}")


main(*sys.argv[1:])
# Threads of the requests that never end would keep the program running.
sys.stdout.flush()
os._exit(0)
