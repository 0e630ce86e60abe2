#!/usr/bin/env python3
"""Measures what a gateway spends on 10,000 idle clients that each send a keepalive ping every 10 s.

The pings are spread evenly, so each one wakes the gateway. Run it on a quiet machine. The script fails if a ping stays
unanswered, or if the gateway needs 3 % of a core.

Standard library only.
"""

from __future__ import annotations

import argparse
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
PINGS_PER_SECOND = CLIENTS // 10
PERCENT_MAX = 3.0
# The preface, and empty settings.
GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
PING = b"\0\0\x08\x06\0\0\0\0\0any data"
PONG = b"\0\0\x08\x06\x01\0\0\0\0any data"


class Clients:
    """Connections that ping in turns."""

    def __init__(self, port: int) -> None:
        self.connections: list[socket.socket] = []
        self.by_descriptor: dict[int, socket.socket] = {}
        self.readable = select.epoll()
        self.sent = self.answered = 0
        for _ in range(CLIENTS):
            connection = socket.create_connection(("127.0.0.1", port))
            connection.sendall(GREETING)
            connection.recv(1024)
            self.connections.append(connection)
            self.by_descriptor[connection.fileno()] = connection
            self.readable.register(connection, select.EPOLLIN)

    def receive(self) -> None:
        for descriptor, _ in self.readable.poll(0):
            self.answered += self.by_descriptor[descriptor].recv(1024).count(PONG)

    def ping(self, seconds: float) -> None:
        began, first = time.monotonic(), self.sent
        while (elapsed := time.monotonic() - began) < seconds:
            while self.sent - first < elapsed * PINGS_PER_SECOND:
                self.connections[self.sent % CLIENTS].sendall(PING)
                self.sent += 1
            self.receive()
            time.sleep(0.9 / PINGS_PER_SECOND)


def cpu_seconds(part: Part) -> float:
    assert part.process is not None
    threads = Path(f"/proc/{part.process.pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def measure(gateway: Part, seconds: int) -> None:
    clients = Clients(gateway.port)
    clients.ping(10)
    before = cpu_seconds(gateway)
    clients.ping(seconds)
    percent = (cpu_seconds(gateway) - before) / seconds * 100
    time.sleep(1)
    clients.receive()
    print(f"{percent:.2f} % of a core; {clients.answered} of {clients.sent} pings answered")
    if clients.answered != clients.sent or percent >= PERCENT_MAX:
        sys.exit(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--duration", type=int, default=20, help="seconds of the measurement")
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
            measure(gateway, options.duration)
        finally:
            gateway.stop()
            member.stop()


if __name__ == "__main__":
    main()
