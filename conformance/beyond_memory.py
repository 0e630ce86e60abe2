#!/usr/bin/env python3
"""Runs a cluster with ten times more data than memory under load, and checks its history and its memory.

Each cycle is one run of `forebay bench k8s --check`, beside reads and writes of the cold data. In each cycle one member
is killed, defragmented or asked for a snapshot, or the cluster is compacted. The kernel keeps the peak of each
process's resident memory, so no moment is missed. At the end, all members must have the same hash.

Standard library only.
"""

import argparse
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from processes import Part, free_ports, member_command, report_of, wait_for_first_second, wait_until

VALUE_BYTES = 16 << 10
# How long a start or a maintenance call may take, in seconds.
PATIENCE = 300


class Cluster:
    """Members with a memory limit, and the most memory that any of them has used."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.forebay: Path = options.forebay
        self.directory = directory
        self.peak_mib = 0
        self.members: list[Part] = []
        ports = free_ports()
        peers = {f"m{n}": f"http://127.0.0.1:{next(ports)}" for n in range(options.members)}
        for name, port in zip(peers, ports, strict=False):
            command = member_command([self.forebay, "server"], name, directory, port, peers)
            command += [f"--listen-client-urls=http://127.0.0.1:{port}", f"--memory-limit={options.limit_mib}MiB"]
            # A busy machine must not cause an election.
            command += ["--heartbeat-interval=500", "--election-timeout=5000", f"--quota-backend-bytes={1 << 40}"]
            self.members.append(Part(name, command, port, directory / f"{name}.log"))

    def start(self) -> None:
        for member in self.members:
            member.start()
        for member in self.members:
            wait_until(f"{member.name} serves", member.serves, PATIENCE)

    def bench(self, *words: str) -> subprocess.Popen[bytes]:
        endpoints = ",".join(f"127.0.0.1:{member.port}" for member in self.members)
        flags = [f"--endpoints={endpoints}", "--conns=3", "--clients=20", "--output=json"]
        return subprocess.Popen([self.forebay, "bench", *words, *flags], stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def ctl(self, member: Part, *words: str) -> bytes:
        flags = [f"--endpoints=127.0.0.1:{member.port}", f"--command-timeout={PATIENCE}s"]
        return subprocess.run([self.forebay, "ctl", *flags, *words], check=True, stdout=subprocess.PIPE).stdout

    def revision(self, member: Part) -> int:
        return int(json.loads(self.ctl(member, "get", "none", "-w", "json"))["header"]["revision"])

    def note_peaks(self) -> None:
        """Fails if a member has ended by itself."""
        for member in self.members:
            assert member.process is not None
            peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{member.process.pid}/status").read_text())
            if peak is None:
                raise ChildProcessError(f"{member.name} has ended; see {member.log}")
            self.peak_mib = max(self.peak_mib, int(peak[1]) >> 10)

    def disturb(self, cycle: int, revision: int) -> str:
        """Does the maintenance of this cycle, and returns its name. `revision` is the one before the cycle."""
        member = self.members[cycle % len(self.members)]
        action = ["kill", "compact", "defrag", "snapshot"][cycle % 4]
        if action == "kill":
            self.note_peaks()
            member.stop()
            self.start()
        elif action == "compact":
            self.ctl(member, "compact", str(revision), "--physical")
        elif action == "defrag":
            self.ctl(member, "defrag")
        else:
            self.ctl(member, "snapshot", "save", str(self.directory / "snapshot"))
            (self.directory / "snapshot").unlink()
        return f"{action} {member.name}"


def run(cluster: Cluster, options: argparse.Namespace) -> list[str]:
    """Returns the problems."""
    count = (10 * options.limit_mib << 20) // VALUE_BYTES
    data = [f"--keys={count}", "--key-size=14", f"--val-size={VALUE_BYTES}"]
    cluster.start()
    filled = report_of(
        cluster.bench("put", *data, "--sequential-keys", f"--total={count}", "--rate=0", "--timeout=60s")
    )
    problems = [f"while filling: {error}" for error in filled["errors"]]
    began, checked, first = time.monotonic(), 0, cluster.members[0]
    for cycle in itertools.takewhile(lambda _: time.monotonic() - began < options.duration, itertools.count()):
        revision, timing = cluster.revision(first), [f"--duration={options.cycle}s", f"--seed={cycle + 1}"]
        loads = [
            cluster.bench("k8s", "--check", "--check-rate=50", "--rate=50", *timing),
            cluster.bench("put", *data, "--rate=40", *timing),
            cluster.bench("range", f"bench/{cycle * 7919 % count:08}", "bench0", "--limit=100", "--rate=2", *timing),
        ]
        for load in loads:
            wait_for_first_second(load)
        time.sleep(max(0.0, options.cycle / 3 - 1))
        action = cluster.disturb(cycle, revision)
        for report in map(report_of, loads):
            for check in report.get("checks", []):
                checked += check["operations"]
                problems += [f"cycle {cycle}: {violation}" for violation in check["violations"]]
            # A member that is down or waits for its db file lets requests time out. No other error is expected.
            expected = ["Unavailable", "DeadlineExceeded", "Cancelled", "Unknown"]
            if action.startswith(("kill", "defrag")):
                # The client's own timeout has no code.
                expected.append("(none)")
            problems += [f"cycle {cycle}: {error}" for error in report["errors"] if error["code"] not in expected]
        # A write that timed out may still wait at a member. It must not land in the history of the next cycle.
        for member in cluster.members:
            cluster.ctl(member, "put", "barrier", "")
        cluster.note_peaks()
        print(f"{action}: {checked} operations checked, peak {cluster.peak_mib} MiB, problems {problems}", flush=True)
    revision = min(cluster.revision(member) for member in cluster.members)
    hashes = [cluster.ctl(member, "endpoint", "hashkv", f"--rev={revision}").split()[1] for member in cluster.members]
    cluster.note_peaks()
    if len(set(hashes)) > 1:
        problems.append(f"members differ at revision {revision}: {hashes}")
    if cluster.peak_mib > options.limit_mib:
        problems.append(f"a member used {cluster.peak_mib} MiB")
    return problems if checked else [*problems, "no operation was checked"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--duration", type=int, default=240, help="seconds in all, after the data is written")
    parser.add_argument("--cycle", type=int, default=60, help="seconds of each run of the load")
    parser.add_argument("--limit-mib", type=int, default=256, help="memory limit of each member")
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--forebay", type=Path, default=os.environ.get("FOREBAY_BIN", "target/release/forebay"))
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="beyond-memory-"))
    cluster = Cluster(options, directory)
    try:
        problems = run(cluster, options)
    finally:
        for member in cluster.members:
            member.stop()
            shutil.rmtree(directory / member.name, ignore_errors=True)
    if problems:
        sys.exit("\n".join([*problems, f"logs are in {directory}"]))
    shutil.rmtree(directory)
    print(f"ok: the history is valid, and no member used more than {cluster.peak_mib} of {options.limit_mib} MiB")


if __name__ == "__main__":
    main()
