#!/usr/bin/env python3
"""Runs the same calls with clients of many languages, and prints a table of what they found.

Each program writes, reads in pages, renews a lease, watches and locks. It leaves a connection idle that is only pinged.
It must print the same lines for etcd, for `forebay server`, and for `forebay gateway` in front of etcd, over TCP, TLS
and Unix sockets.

install-peers.sh installs the clients. `cargo test --no-run` builds the tonic client. Standard library only.
"""

import argparse
import concurrent.futures
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from processes import ETCD, PEERS, Command, Part, free_ports, member_command

PROGRAMS = Path(__file__).parent / "clients"
INSTALLED = PEERS / "clients"
# Clients are pinged at least every 10 seconds: twice in this time.
IDLE = 21
# The number of programs that work at the same time. Programs with an idle connection do not count.
WORKING = 16
EXPECTED = """\
get: 2 in version 2
list: 120 keys in 3 pages
txn: true, false
lease: 1 key, then 0
watch: PUT 1, PUT 2, DELETE
lock: the second client waits: true
idle: 1
"""


@dataclass
class Client:
    name: str
    command: Command
    environment: Mapping[str, str] = field(default_factory=dict)
    # jetcd does not support Unix sockets.
    has_sockets: bool = True


def clients(tonic: Path) -> list[Client]:
    found = [Client(f"Go {release}", [INSTALLED / f"go-{release}"]) for release in ("3.4", "3.5", "3.6", "3.7")]
    found.append(Client("Python grpcio", [INSTALLED / "python/bin/python", "-u", PROGRAMS / "grpcio.py"]))
    modules = {"NODE_PATH": str(INSTALLED / "node_modules")}
    found.append(Client("Node grpc-js", ["node", PROGRAMS / "grpcjs.js"], modules))
    # With a small heap and one JIT compiler, the JVM starts a second faster.
    java: Command = [
        "java",
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-cp",
        f"{INSTALLED}/java/*:{INSTALLED}/java",
        "Jetcd",
    ]
    found.append(Client("Java jetcd", java, has_sockets=False))
    found.append(Client("Rust tonic", [tonic]))
    # etcd-client connects only to network addresses.
    found.append(Client("etcd-client", [INSTALLED / "etcd-client"], has_sockets=False))
    found.append(Client("curl", [PROGRAMS / "json.sh"]))
    return found


@dataclass
class Target:
    """A server and its endpoints by transport."""

    name: str
    part: Part
    endpoints: dict[str, str]


def target(name: str, command: Command, directory: Path, ports: Sequence[int], identity: Command) -> Target:
    socket = directory / f"{name.replace(' ', '-')}.sock"
    urls = {"TCP": f"http://127.0.0.1:{ports[0]}", "TLS": f"https://127.0.0.1:{ports[1]}", "socket": f"unix://{socket}"}
    listen = f"--listen-client-urls={','.join(urls.values())}"
    part = Part(name, [*command, listen, *identity], ports[0], directory / f"{name}.log")
    return Target(name, part, {**urls, "TLS": f"https://localhost:{ports[1]}"})


def targets(forebay: Path, directory: Path) -> list[Target]:
    certificate, key = directory / "certificate.pem", directory / "key.pem"
    make: list[str | Path] = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-days",
        "2",
        "-subj",
        "/CN=localhost",
    ]
    make += ["-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"]
    subprocess.run([*make, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    identity: Command = ["--cert-file", certificate, "--key-file", key]
    ports = free_ports()
    found = []
    members: dict[str, Command] = {"etcd": [ETCD], "member": [forebay, "server"]}
    for name, program in members.items():
        own = (next(ports), next(ports))
        command = member_command(program, name, directory, own[0], {name: f"http://127.0.0.1:{next(ports)}"})
        found.append(target(name, command, directory, own, identity))
    command = [forebay, "gateway", "--endpoints", found[0].endpoints["TCP"], "--log-level=warn"]
    found.append(target("gateway", command, directory, (next(ports), next(ports)), identity))
    return found


def run(client: Client, endpoint: str, certificate: Path, turns: threading.Semaphore) -> str:
    """Runs a program and returns its output. Other programs may work as soon as this one is idle."""
    arguments: list[str | Path] = [endpoint, str(IDLE), *([certificate] if endpoint.startswith("https") else [])]
    with turns:
        process = subprocess.Popen(
            [*client.command, *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, **client.environment},
            text=True,
        )
        assert process.stdout is not None and process.stderr is not None
        lines = []
        for line in process.stdout:
            lines.append(line)
            if line.startswith("lock:"):
                break
    # `communicate` would skip what the loop has read ahead.
    process.wait(90)
    output, errors = "".join(lines) + process.stdout.read(), process.stderr.read()
    return output if output == EXPECTED else f"{output}{errors}(status {process.returncode})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--forebay", type=Path, default=os.environ.get("FOREBAY_BIN", "target/release/forebay"))
    tonic = os.environ.get("TONIC_CLIENT", "target/debug/examples/tonic")
    parser.add_argument("--tonic", type=Path, default=tonic, help="`cargo test` builds it")
    parser.add_argument("--only", default="", help="only clients with this in their name")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="languages-"))
    turns = threading.Semaphore(WORKING)
    chosen = [client for client in clients(options.tonic) if options.only in client.name]
    servers = targets(options.forebay, directory)
    transports = ("TCP", "TLS", "socket")
    failures = []
    try:
        for server in servers:
            server.part.start()
            server.part.wait()
        with concurrent.futures.ThreadPoolExecutor(100) as pool:
            results = {
                (client.name, server.name, transport): pool.submit(
                    run, client, server.endpoints[transport], directory / "certificate.pem", turns
                )
                for client in chosen
                for server in servers
                for transport in transports
                if transport != "socket" or client.has_sockets
            }
    finally:
        for server in servers:
            server.part.stop()
    print(
        f"{'':14}" + "".join(f"{f'{server.name}, {transport}':>17}" for server in servers for transport in transports)
    )
    for client in chosen:
        cells = []
        for server in servers:
            for transport in transports:
                result = results.get((client.name, server.name, transport))
                output = EXPECTED if result is None else result.result()
                cells.append("-" if result is None else "ok" if output == EXPECTED else "DIFFERS")
                if output != EXPECTED:
                    failures.append(f"{client.name} with {server.name} over {transport}:\n{output}")
        print(f"{client.name:14}" + "".join(f"{cell:>17}" for cell in cells))
    if failures:
        sys.exit("\n".join(["", "expected:", EXPECTED, *failures, f"logs are in {directory}"]))
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
