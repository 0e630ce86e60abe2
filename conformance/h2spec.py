#!/usr/bin/env python3
"""Tries each rule of HTTP/2 and of its header compression on the ports of a member and a gateway, with h2spec.

install-peers.sh installs h2spec. Standard library only.
"""

import argparse
import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from processes import PEERS, Command, Part, free_ports, member_command

H2SPEC = PEERS / "tools/h2spec"
CASES = 145
# h2spec expects that a connection with an invalid preface is closed without a response. Forebay responds in HTTP/1.1,
# because the port serves that too.
IMPOSSIBLE = "Sends invalid connection preface"
# One case opens more streams than a port allows. With the default of 100,000 that takes long.
STREAMS = "--max-concurrent-streams=100"


def copy(source: socket.socket, target: socket.socket, pause: float) -> None:
    """Forwards bytes until the source ends. Bytes that arrive within the pause are sent together."""
    with contextlib.suppress(OSError):
        while source.recv(1, socket.MSG_PEEK):
            time.sleep(pause)
            target.sendall(source.recv(1 << 20))
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def relay(port: int) -> int:
    """Starts a relay to a port, which delivers the frames of a case together. Returns the relay's port.

    Otherwise a response may overtake the faulty rest of its request. HTTP/2 allows that, but h2spec misses the error.
    """
    listener = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for arguments in ((client, server, 0.01), (server, client, 0)):
                threading.Thread(target=copy, args=arguments, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return int(listener.getsockname()[1])


def broken_rules(port: int) -> list[str]:
    command: Command = [H2SPEC, "--host=127.0.0.1", f"--port={port}", "--timeout=5"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stdout
    if f"\n{CASES} tests, " not in output:
        raise SystemExit(f"h2spec did not end as it should:\n{output}")
    # Failures are listed again at the end, each with a cross.
    failures = output.partition("Failures:")[2].splitlines()
    return [line.strip() for line in failures if line.strip().startswith("×") and IMPOSSIBLE not in line]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--forebay", type=Path, default=os.environ.get("FOREBAY_BIN", "target/release/forebay"))
    options = parser.parse_args()
    ports = free_ports()
    is_fine = True
    with tempfile.TemporaryDirectory(prefix="h2spec-") as name:
        directory, port, peer = Path(name), next(ports), f"http://127.0.0.1:{next(ports)}"
        server = member_command([options.forebay, "server"], "m0", directory, port, {"m0": peer})
        server += [f"--listen-client-urls=http://127.0.0.1:{port}", STREAMS]
        gateway: list[str | Path] = [options.forebay, "gateway", f"--endpoints=http://127.0.0.1:{port}", STREAMS]
        parts = [Part("member", server, port, directory / "member.log")]
        port = next(ports)
        gateway += [f"--listen-client-urls=http://127.0.0.1:{port}", "--log-level=error"]
        parts.append(Part("gateway", gateway, port, directory / "gateway.log"))
        try:
            for part in parts:
                part.start()
                part.wait()
                relayed = relay(part.port)
                broken = broken_rules(relayed)
                # A busy machine can still separate the frames. So a rule is only broken if it is broken each time.
                for _ in range(4 if broken else 0):
                    again = broken_rules(relayed)
                    broken = [rule for rule in broken if rule in again]
                is_fine &= not broken
                print(
                    f"{part.name}: {CASES - 1 - len(broken)} of {CASES} rules kept, 1 does not apply",
                    *broken,
                    sep="\n  ",
                )
        finally:
            for part in parts:
                part.stop()
    sys.exit(0 if is_fine else 1)


if __name__ == "__main__":
    main()
