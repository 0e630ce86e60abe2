#!/usr/bin/env python3
"""Restarts load balancers and a gateway under load, and checks that no change is lost or repeated.

    forebay bench k8s --check  ->  balancer  ->  forebay gateway  ->  balancer  ->  members of etcd

Each of the three parts in the middle is restarted once in every cycle, one after the other. Restarts alternate between
a kill and a graceful stop. `forebay bench` checks the history of each cycle. A watcher with etcd's own client runs
through all cycles, and must see every change once and in order. Errors are allowed only from the restart of a part
until a few seconds after it serves again.

The peers come from install-peers.sh. Standard library only.
"""

import argparse
import collections
import itertools
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from processes import (
    ETCD,
    PEERS,
    Part,
    etcdctl,
    free_ports,
    member_command,
    report_of,
    wait_for_first_second,
    wait_until,
)

NGINX = PEERS / "balancers/nginx"
# How long errors may go on after a restarted part serves again: clients and health checks have to notice.
RECOVERY = 5.0
# A cycle is not shorter than this many seconds, so that each part recovers before the next one is restarted.
CYCLE_MIN = 20
# `forebay bench --check` writes below this prefix.
CHECKED = "check/"
# Limits and a quota that apply to all load and are never reached, so that no refusal is expected.
POLICY = """
apiVersion: forebay.dev/v1beta1
kind: TrafficPolicy
metadata: {name: balancers}
spec:
  mode: Enforce
  flowRules:
    - {name: everybody, matchingPrecedence: 100, match: {}, limits: {requests: 20000/s, burst: 100000, watches: 10000}}
  quotas:
    - {name: everything, prefix: /, hard: {objects: 1000000}}
"""

# Debian's default configuration has these timeouts for clients and servers. They also end idle streams.
HAPROXY = """
global
  hard-stop-after 2s
defaults
  mode http
  timeout connect 5s
  timeout client 50s
  timeout server 50s
  timeout check 10s
frontend clients
  bind 127.0.0.1:{port} proto h2
  default_backend servers
backend servers
  balance roundrobin
  option httpchk GET /health
{servers}
"""
HAPROXY_SERVER = (
    "  server s{port} 127.0.0.1:{port} proto h2 check check-proto h1 inter 1s fastinter 200ms rise 1 fall 2"
)

NGINX_CONFIG = """
daemon off;
worker_processes 1;
worker_shutdown_timeout 2s;
pid {dir}/nginx.pid;
error_log stderr error;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  client_body_temp_path {dir}/body;
  proxy_temp_path {dir}/proxy;
  fastcgi_temp_path {dir}/fastcgi;
  uwsgi_temp_path {dir}/uwsgi;
  scgi_temp_path {dir}/scgi;
  upstream servers {{
{servers}
    keepalive 16;
  }}
  server {{
    listen 127.0.0.1:{port} http2;
    keepalive_requests {requests};
    location / {{ grpc_pass grpc://servers; }}
  }}
}}
"""
NGINX_SERVER = "    server 127.0.0.1:{port};"


@dataclass
class Restart:
    """When a part was ended, and when it served again, in seconds since the epoch."""

    part: str
    how: str
    began: float
    ended: float


def balancer(kind: str, name: str, port: int, servers: Sequence[int], directory: Path) -> Part:
    log = directory / f"{name}.log"
    if kind == "etcd":
        endpoints = ",".join(f"127.0.0.1:{server}" for server in servers)
        listen = f"--listen-addr=127.0.0.1:{port}"
        command: list[str | Path] = [ETCD, "gateway", "start", f"--endpoints={endpoints}", listen, "--retry-delay=1s"]
        return Part(f"{name} (etcd gateway)", command, port, log)
    work = directory / name
    work.mkdir()
    config = work / "config"
    template, line = (HAPROXY, HAPROXY_SERVER) if kind == "haproxy" else (NGINX_CONFIG, NGINX_SERVER)
    lines = "\n".join(line.format(port=server) for server in servers)
    # By default, nginx closes a connection after 1,000 requests. A gateway must cope with that; the load's own client
    # may fail a few calls then, which no restart would explain.
    requests = 1_000_000_000 if name == "front" else 1_000
    config.write_text(template.format(port=port, servers=lines, dir=work, requests=requests))
    if kind == "haproxy":
        return Part(f"{name} (haproxy)", ["haproxy", "-db", "-f", config], port, log, signal.SIGUSR1)
    return Part(f"{name} (nginx)", [NGINX, "-p", work, "-e", "stderr", "-c", config], port, log, signal.SIGQUIT)


@dataclass
class Chain:
    """The balancers, the gateway and the members."""

    members: list[Part]
    parts: list[Part]

    @property
    def port(self) -> int:
        """The address to which clients connect."""
        return self.parts[-1].port

    def start(self) -> None:
        """Starts all parts that are not running. The members start together."""
        for member in self.members:
            member.start()
        for part in [*self.members, *self.parts]:
            part.start()
            part.wait()

    def stop(self) -> None:
        for part in [*reversed(self.parts), *self.members]:
            part.stop()


def build(options: argparse.Namespace, directory: Path) -> Chain:
    ports = free_ports()
    names = [f"m{n}" for n in range(options.members)]
    peers = {name: f"http://127.0.0.1:{next(ports)}" for name in names}
    members = []
    for name in names:
        port = next(ports)
        command = member_command([ETCD], name, directory, port, peers)
        command += [f"--listen-client-urls=http://127.0.0.1:{port}"]
        # A busy machine must not cause an election.
        command += ["--heartbeat-interval=500", "--election-timeout=5000", "--quota-backend-bytes=8000000000"]
        members.append(Part(name, command, port, directory / f"{name}.log"))
    servers, parts = [member.port for member in members], []
    if options.back != "none":
        parts.append(balancer(options.back, "back", next(ports), servers, directory))
        servers = [parts[-1].port]
    port = next(ports)
    endpoints = ",".join(f"http://127.0.0.1:{server}" for server in servers)
    gateway: list[str | Path] = [options.forebay, "gateway", "--endpoints", endpoints, "--log-level=warn"]
    (directory / "policy.yaml").write_text(POLICY)
    gateway += ["--listen-client-urls", f"http://127.0.0.1:{port}", "--policy", directory / "policy.yaml"]
    parts.append(Part("gateway", gateway, port, directory / "gateway.log"))
    if options.front != "none":
        parts.append(balancer(options.front, "front", next(ports), [port], directory))
    return Chain(members, parts)


@dataclass
class Result:
    """The results of all cycles."""

    answered: int = 0
    checked: int = 0
    errors: collections.Counter[str] = field(default_factory=collections.Counter)
    restarts: list[Restart] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def summary(self) -> str:
        text = f"{self.answered} requests answered, {self.errors.total()} failed, {self.checked} operations checked, "
        return text + f"{len(self.restarts)} restarts, {len(self.problems)} problems"


def restart(part: Part, how: signal.Signals) -> Restart:
    began = time.time()
    part.stop(how)
    part.start()
    part.wait()
    return Restart(part.name, how.name, began, time.time())


def cycle(number: int, seconds: int, chain: Chain, options: argparse.Namespace, result: Result) -> None:
    """One run of the load, in which every part is restarted once."""
    command: list[str | Path] = [options.forebay, "bench", "k8s", f"--endpoints=127.0.0.1:{chain.port}", "--check"]
    command += [f"--check-rate={options.check_rate}", f"--rate={options.rate}", f"--duration={seconds}s"]
    command += ["--conns=4", "--clients=20", "--timeout=5s", "--output=json", f"--seed={number + 1}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as bench:
        wait_for_first_second(bench)
        measured_from = time.time() - 1
        restarts = []
        for place, part in enumerate(chain.parts):
            due = measured_from + 2 + place * (seconds - 2) / len(chain.parts)
            time.sleep(max(0.0, due - time.time()))
            restarts.append(restart(part, signal.SIGKILL if (number + place) % 2 else part.drain))
        report = report_of(bench)
    for check in report["checks"]:
        result.checked += check["operations"]
        result.problems += [f"cycle {number}: {violation}" for violation in check["violations"]]
    series = report["series"].values()
    result.answered += sum(kind["operations"] for kind in series)
    result.errors.update({f"{error['code']}: {error['text']}": error["count"] for error in report["errors"]})
    result.restarts += restarts
    unexplained = []
    for point in next(iter(series))["timeline"]:
        # The report has one point for each second, counted from `measured_from`.
        ended = measured_from + point["at"] + 1
        if point["failed"] and not any(r.began < ended and ended - 2 < r.ended + RECOVERY for r in restarts):
            unexplained.append(f"{point['failed']} in second {point['at']:.0f}")
    if unexplained:
        times = [f"{r.began - measured_from:.1f} to {r.ended - measured_from:.1f}" for r in restarts]
        problem = f"errors far from the restarts at {', '.join(times)}: {', '.join(unexplained)}"
        result.problems.append(f"cycle {number}: {problem}; all errors: {report['errors']}")


class Observer:
    """Two watchers with etcd's own client that run through all cycles: one through the chain, one at a member."""

    def __init__(self, chain: Chain, directory: Path) -> None:
        self.seen, self.expected = directory / "seen", directory / "expected"
        self.process = self.watch(chain.port, self.seen)
        # It starts now, because etcd would take many minutes to replay the history of an hour.
        self.direct = self.watch(chain.members[0].port, self.expected)

    @staticmethod
    def watch(port: int, into: Path) -> subprocess.Popen[bytes]:
        command = etcdctl(port, "watch", "--prefix", CHECKED, "--rev=1")
        with into.open("wb") as output:
            return subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT)

    def compare(self, member: Part, result: Result) -> int:
        """Compares what the watcher saw with what the member sent directly. Returns the size of both."""
        last = "the last change"
        subprocess.run(etcdctl(member.port, "put", f"{CHECKED}end", last), check=True, stdout=subprocess.DEVNULL)
        for path in (self.expected, self.seen):

            def has_ended(path: Path = path) -> bool:
                with path.open("rb") as file:
                    file.seek(max(0, path.stat().st_size - 100))
                    return last.encode() in file.read()

            try:
                wait_until(f"{path.name} has the last change", has_ended, 60)
            except TimeoutError as error:
                result.problems.append(str(error))
        if subprocess.run(["cmp", self.seen, self.expected], check=False).returncode != 0:
            result.problems.append("the watcher missed, repeated or reordered changes")
        return self.expected.stat().st_size

    def stop(self) -> None:
        for process in (self.process, self.direct):
            process.kill()
            process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    kinds = ["haproxy", "nginx", "etcd", "none"]
    parser.add_argument("--front", choices=kinds, default="haproxy", help="balancer between clients and gateway")
    parser.add_argument("--back", choices=kinds, default="haproxy", help="balancer between gateway and members")
    parser.add_argument("--duration", type=int, default=60, help="seconds in all")
    parser.add_argument("--cycle", type=int, default=60, help="seconds in which each part is restarted once")
    parser.add_argument("--members", type=int, default=3, help="members of etcd")
    parser.add_argument("--rate", type=int, default=100, help="requests a second of the load")
    parser.add_argument("--check-rate", type=int, default=100, help="requests a second of the checked clients")
    parser.add_argument("--forebay", type=Path, default=os.environ.get("FOREBAY_BIN", "target/release/forebay"))
    parser.add_argument("--keep", action="store_true", help="leave logs and data behind")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="balancers-"))
    chain, result = build(options, directory), Result()
    began, observer, reported = time.monotonic(), None, 0
    try:
        chain.start()
        observer = Observer(chain, directory)
        for number in itertools.count():
            left = round(options.duration - (time.monotonic() - began))
            if number > 0 and left < CYCLE_MIN:
                break
            try:
                cycle(number, max(CYCLE_MIN, min(left, options.cycle)), chain, options, result)
            except (OSError, subprocess.SubprocessError) as error:
                # Continue, because the remaining cycles of a long run are still useful.
                result.problems.append(f"cycle {number}: {error}")
                chain.start()
            if options.duration > options.cycle:
                print(f"{time.strftime('%T')} {result.summary()}", flush=True)
                for problem in result.problems[reported:]:
                    print(f"  {problem}", flush=True)
            reported = len(result.problems)
        watched = observer.compare(chain.members[0], result)
    finally:
        if observer is not None:
            observer.stop()
        chain.stop()
    cpu = resource.getrusage(resource.RUSAGE_CHILDREN)
    cores = (cpu.ru_utime + cpu.ru_stime) / (time.monotonic() - began)
    outages = [restart.ended - restart.began for restart in result.restarts]
    print(f"{' -> '.join(part.name for part in reversed(chain.parts))}, {options.duration} s, {cores:.2f} cores:")
    print(result.summary())
    for text, count in result.errors.most_common():
        print(f"  {count} x {text}")
    print(f"parts served again {min(outages):.1f} to {max(outages):.1f} s after their restart began")
    print(f"{watched} bytes of changes watched")
    for problem in result.problems:
        print(f"PROBLEM: {problem}")
    if result.problems:
        sys.exit(f"{len(result.problems)} problems; logs are in {directory}")
    if not options.keep:
        shutil.rmtree(directory)
    print("ok: no change was lost or repeated")


if __name__ == "__main__":
    main()
