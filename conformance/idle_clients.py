#!/usr/bin/env python3
"""Measures what a gateway spends on 10,000 idle clients that each send a keepalive ping every 10 s.

The first pings are spread evenly. As in gRPC's libraries, a client sends the next one 10 s after the reply. Run it on a
quiet machine. The script fails if a reply takes a second, or if the gateway needs 3 % of a core.

Standard library only.
"""

import argparse
import heapq
import os
import resource
import select
import socket
import sys
import tempfile
import time
from pathlib import Path

from processes import Part, free_ports, member_command

CLIENTS = 10_000
INTERVAL = 10.0
TIMEOUT = 1.0
PERCENT_MAX = 3.0
# The preface, and empty settings.
GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
PING = b"\0\0\x08\x06\0\0\0\0\0any data"
PONG = b"\0\0\x08\x06\x01\0\0\0\0any data"


class Clients:
    """Connections that only ping."""

    def __init__(self, port: int, is_fixed: bool) -> None:
        self.is_fixed = is_fixed
        self.connections: dict[int, socket.socket] = {}
        self.readable = select.epoll()
        # The times of the pings that wait for their replies, by descriptor.
        self.waiting: dict[int, float] = {}
        self.answered = 0
        self.slowest = 0.0
        for _ in range(CLIENTS):
            connection = socket.create_connection(("127.0.0.1", port))
            connection.sendall(GREETING)
            connection.recv(1024)
            self.connections[connection.fileno()] = connection
            self.readable.register(connection, select.EPOLLIN)
        now = time.monotonic()
        # A heap of the next pings: time and descriptor.
        self.due = [(now + n * INTERVAL / CLIENTS, descriptor) for n, descriptor in enumerate(self.connections)]

    def receive(self, timeout: float) -> None:
        for descriptor, _ in self.readable.poll(timeout):
            now = time.monotonic()
            if PONG in self.connections[descriptor].recv(1024):
                sent = self.waiting.pop(descriptor)
                self.answered += 1
                self.slowest = max(self.slowest, now - sent)
                heapq.heappush(self.due, ((sent if self.is_fixed else now) + INTERVAL, descriptor))

    def ping(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            while self.due and self.due[0][0] <= now:
                _, descriptor = heapq.heappop(self.due)
                self.connections[descriptor].sendall(PING)
                self.waiting[descriptor] = now
            self.receive(max(0, (self.due[0][0] if self.due else end) - time.monotonic()))

    def finish(self) -> None:
        """Waits for the last replies."""
        end = time.monotonic() + TIMEOUT
        while self.waiting and (left := end - time.monotonic()) > 0:
            self.receive(left)


def cpu_seconds(part: Part) -> float:
    assert part.process is not None
    threads = Path(f"/proc/{part.process.pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def measure(gateway: Part, seconds: int, is_fixed: bool) -> None:
    clients = Clients(gateway.port, is_fixed)
    # The first ping comes at any time, so the gateway knows a client's interval only after the second.
    clients.ping(2 * INTERVAL)
    before = cpu_seconds(gateway)
    clients.ping(seconds)
    percent = (cpu_seconds(gateway) - before) / seconds * 100
    clients.finish()
    replies = f"{clients.answered} pings answered within {clients.slowest * 1000:.0f} ms"
    print(f"{percent:.2f} % of a core; {replies}, {len(clients.waiting)} unanswered")
    if clients.waiting or clients.slowest >= TIMEOUT or percent >= PERCENT_MAX:
        sys.exit(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--duration", type=int, default=20, help="seconds of the measurement")
    parser.add_argument("--fixed-schedule", action="store_true", help="count the 10 s from the ping instead")
    parser.add_argument("--forebay", type=Path, default=os.environ.get("FOREBAY_BIN", "target/release/forebay"))
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    ports = free_ports()
    upstream, peer, port = next(ports), next(ports), next(ports)
    with tempfile.TemporaryDirectory(prefix="idle-clients-") as name:
        directory, peers = Path(name), {"member": f"http://127.0.0.1:{peer}"}
        command = member_command([options.forebay, "server"], "member", directory, upstream, peers)
        command.append(f"--listen-client-urls=http://127.0.0.1:{upstream}")
        member = Part("member", command, upstream, directory / "member.log")
        command = [options.forebay, "gateway", f"--endpoints=127.0.0.1:{upstream}", f"--max-connections={CLIENTS + 10}"]
        command.append(f"--listen-client-urls=http://127.0.0.1:{port}")
        gateway = Part("gateway", command, port, directory / "gateway.log")
        try:
            for part in (member, gateway):
                part.start()
                part.wait()
            measure(gateway, options.duration, options.fixed_schedule)
        finally:
            gateway.stop()
            member.stop()


if __name__ == "__main__":
    main()
