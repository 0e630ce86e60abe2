"""Starts etcd, balancers and gateways for the scripts beside this file. Standard library only."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

PEERS = Path(os.environ.get("FOREBAY_PEERS", Path.home() / ".cache/forebay-peers"))
ETCD = PEERS / "3.7/etcd"
ETCDCTL = PEERS / "3.7/etcdctl"
# How long a process may take to serve, in seconds.
START_LIMIT = 20.0

Command = Sequence[str | Path]


def free_ports() -> Iterator[int]:
    """Returns free ports below the ephemeral range, so that no outgoing connection can take one meanwhile."""
    first = int(os.environ.get("FIRST_PORT", 10_000 + os.getpid() * 7919 % 20_000))
    for port in range(first, first + 2000):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) != 0:
                yield port


def wait_until(what: str, condition: Callable[[], bool], limit: float = START_LIMIT) -> None:
    deadline = time.monotonic() + limit
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {limit:.0f} s: {what}")
        time.sleep(0.02)


def etcdctl(port: int, *words: str) -> list[str | Path]:
    return [ETCDCTL, f"--endpoints=127.0.0.1:{port}", *words]


def member_command(
    program: Command, name: str, directory: Path, port: int, cluster: Mapping[str, str]
) -> list[str | Path]:
    """The command line of a member that clients reach at a port. `cluster` has the peer URL of each member's name."""
    members = ",".join(f"{member}={url}" for member, url in cluster.items())
    return [
        *program,
        f"--name={name}",
        f"--data-dir={directory / name}",
        f"--advertise-client-urls=http://127.0.0.1:{port}",
        f"--listen-peer-urls={cluster[name]}",
        f"--initial-advertise-peer-urls={cluster[name]}",
        f"--initial-cluster={members}",
        "--log-level=error",
    ]


def wait_for_first_second(bench: subprocess.Popen[bytes]) -> None:
    """Waits for the first progress line of `forebay bench`. Until then, the load needs all of its endpoints."""
    assert bench.stderr is not None
    early = b""
    for line in bench.stderr:
        if b" %" in line:
            return
        early += line
    raise ChildProcessError(f"`forebay bench` ended early:\n{early.decode()}")


def report_of(bench: subprocess.Popen[bytes]) -> Any:
    """Waits until `forebay bench --output=json` ends, and returns the report of its first target."""
    report, errors = bench.communicate()
    if not report:
        raise ChildProcessError(f"`forebay bench` has no report:\n{errors.decode()}")
    return json.loads(report)["targets"][0]


@dataclass
class Part:
    """A process that serves etcd's API on a port."""

    name: str
    command: Command
    port: int
    log: Path
    # The signal for a graceful stop.
    drain: signal.Signals = signal.SIGTERM
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Starts the process if it is not running."""
        if self.process is not None and self.process.poll() is None:
            return
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def serves(self) -> bool:
        """Returns true if a linearizable read gets through this part and everything behind it."""
        assert self.process is not None
        if self.process.poll() is not None:
            log = self.log.read_text(errors="replace")[-2000:]
            raise ChildProcessError(f"{self.name} ended with {self.process.returncode}:\n{log}")
        command = etcdctl(self.port, "--command-timeout=1s", "get", "none")
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def wait(self) -> None:
        wait_until(f"{self.name} serves", self.serves)

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        if self.process is None:
            return
        if how == signal.SIGKILL:
            self.kill()
        else:
            self.process.send_signal(how)
        try:
            self.process.wait(START_LIMIT)
        except subprocess.TimeoutExpired:
            self.kill()
            self.process.wait()
            raise

    def kill(self) -> None:
        """Kills the process together with its workers, which would go on serving the port."""
        assert self.process is not None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
