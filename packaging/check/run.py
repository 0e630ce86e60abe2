#!/usr/bin/env python3
"""Installs our packages in a minimal Debian, and uses them there as people do: run.py FOLDER

FOLDER has the archive and two revisions of the Debian package, as packaging/build.sh makes them. The units, the static
pod and the runbook beside this script run as they stand there: their exact command lines, settings, users and probes.

Everything runs in a network and a process namespace of its own, so that the usual ports are free and nothing is left.
Needs root, and Debian's packages mmdebstrap, iproute2, openssl and python3-yaml. ROOT=DIR takes a copy of that Debian
instead of a new one.
"""

import contextlib
import dataclasses
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

import yaml  # type: ignore[import-untyped]

HERE = pathlib.Path(__file__).resolve().parent
PROGRAMS = ["etcd", "etcdctl", "etcdutl", "etcd-dump-db", "etcd-dump-logs"]
# How long anything may take that should take moments.
LIMIT = 60.0
# A login takes 0.1 s of CPU time. On a busy machine, that does not fit into etcdctl's default limit of two seconds.
ETCDCTL_LIMITS = {"ETCDCTL_DIAL_TIMEOUT": f"{LIMIT}s", "ETCDCTL_COMMAND_TIMEOUT": f"{LIMIT}s"}


def say(text: str) -> None:
    print(f"ok: {text}", flush=True)


def fail(text: str) -> None:
    sys.exit(f"failed: {text}")


@dataclasses.dataclass
class Root:
    """A folder whose programs see it as the whole machine."""

    path: pathlib.Path

    def run(self, *words: str, env: dict[str, str] | None = None) -> str:
        """What a command prints; it must succeed."""
        done = subprocess.run(
            ["chroot", str(self.path), *words],
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"} | ETCDCTL_LIMITS | (env or {}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * LIMIT,
        )
        if done.returncode != 0:
            fail(f"{' '.join(words)} ended with {done.returncode}:\n{done.stdout[-4000:]}")
        return done.stdout

    @contextlib.contextmanager
    def serving(self, words: list[str], env: dict[str, str], user: str, probes: list[str]) -> Iterator[None]:
        """Runs a service until its probes succeed, then the caller's commands, and stops it."""
        log = self.path / "tmp/service.log"
        with log.open("w") as output:
            service = subprocess.Popen(
                ["chroot", f"--userspec={user}:{user}", str(self.path), *words],
                env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"} | env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        try:
            for probe in probes:
                until = time.monotonic() + LIMIT
                while not answers(probe):
                    if service.poll() is not None or time.monotonic() > until:
                        fail(f"{' '.join(words)}: {probe} does not answer:\n{log.read_text()[-4000:]}")
                    time.sleep(0.1)
            yield
        finally:
            service.terminate()
            try:
                service.wait(LIMIT)
            except subprocess.TimeoutExpired:
                service.kill()
                fail(f"{' '.join(words)} does not stop:\n{log.read_text()[-4000:]}")


def answers(url: str) -> bool:
    """Whether a probe succeeds, as the kubelet has it: HTTP with a status from 200 to 399, or a port that accepts."""
    address = url.removeprefix("tcp://")
    try:
        if address != url:
            host, port = address.rsplit(":", 1)
            socket.create_connection((host, int(port)), timeout=5).close()
            return True
        with urllib.request.urlopen(url, timeout=5) as answer:
            return 200 <= int(answer.status) < 400
    except (OSError, urllib.error.URLError):
        return False


def unit(root: Root, path: pathlib.Path) -> tuple[list[str], dict[str, str], str]:
    """Command line, environment and user of a systemd unit, as systemd reads them."""
    lines = path.read_text().replace("\\\n", " ").splitlines()
    settings = [line.split("=", 1) for line in lines if "=" in line and not line.startswith(("#", ";"))]
    env: dict[str, str] = {}
    command, user = "", "root"
    for name, value in settings:
        value = value.replace("%H", "node").replace("%p", path.stem).replace("%S", "/var/lib")
        if name == "Environment":
            key, text = value.split("=", 1)
            env[key] = text
        elif name == "EnvironmentFile":
            file = root.path / value.removeprefix("-").lstrip("/")
            if file.exists():
                given = [line for line in file.read_text().splitlines() if re.match(r"\w+=", line)]
                env |= {key: text.strip("\"'") for key, text in (line.split("=", 1) for line in given)}
        elif name == "ExecStart":
            command = value
        elif name == "User":
            user = value
    words: list[str] = []
    for word in command.split():
        # `$NAME` alone becomes as many words as it has, `${NAME}` a part of one.
        if whole := re.fullmatch(r"\$(\w+)", word):
            words += env.get(whole[1], "").split()
        else:
            words.append(re.sub(r"\$\{(\w+)\}", lambda match: env.get(match[1], ""), word))
    return words, env, user


def certificates(folder: pathlib.Path) -> None:
    """What kubeadm makes for its etcd."""

    def openssl(*words: str) -> None:
        subprocess.run(["openssl", *words], cwd=folder, check=True, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    folder.mkdir(parents=True)
    curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    openssl("req", "-x509", *curve, "-days", "2", "-subj", "/CN=etcd-ca", "-keyout", "ca.key", "-out", "ca.crt")
    for name in ["server", "peer", "healthcheck-client"]:
        openssl("req", *curve, "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", "csr")
        names = "subjectAltName=DNS:node,DNS:localhost,IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n"
        (folder / "extensions").write_text(names)
        signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial", "-days", "2", "-extfile", "extensions"]
        openssl("x509", "-req", "-in", "csr", *signed, "-out", f"{name}.crt")


def static_pod(root: Root, path: pathlib.Path) -> None:
    """Runs a pod as the kubelet does, and its tools as `kubectl exec` does."""
    certificates(root.path / "etc/kubernetes/pki/etcd")
    (container,) = yaml.safe_load(path.read_text())["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}

    def url(probe: dict[str, Any]) -> str:
        get = probe["httpGet"]
        return f"{get['scheme'].lower()}://{get['host']}:{ports.get(get['port'], get['port'])}{get['path']}"

    probes = [url(container[name]) for name in ["startupProbe", "readinessProbe", "livenessProbe"]]
    pki = "/etc/kubernetes/pki/etcd"
    # kubectl -n kube-system exec etcd-node -- etcdctl ...
    etcdctl = ["etcdctl", "--endpoints=https://127.0.0.1:2379", f"--cacert={pki}/ca.crt"]
    etcdctl += [f"--cert={pki}/healthcheck-client.crt", f"--key={pki}/healthcheck-client.key"]
    with root.serving(container["command"], {}, "root", probes):
        for words in [["member", "list", "-w", "table"], ["endpoint", "health"], ["put", "/registry/a", "1"]]:
            root.run(*etcdctl, *words)
        if root.run(*etcdctl, "get", "/registry/a", "--print-value-only").strip() != "1":
            fail("a static pod loses a key")
    say(f"{path.name}: the command of kubeadm's static pod, its {len(probes)} probes, and etcdctl in it")


def debian_package(root: Root, first: pathlib.Path, second: pathlib.Path) -> None:
    """Replaces and purges Debian's etcd, upgrades, removes and installs again: keys and settings stay."""

    def install(package: pathlib.Path) -> None:
        shutil.copy(package, root.path / "tmp/package.deb")
        root.run("dpkg", "--install", "/tmp/package.deb")

    def served(what: str) -> None:
        words, env, user = unit(root, root.path / "lib/systemd/system/etcd.service")
        with root.serving(words, env, user, ["http://127.0.0.1:2379/health"]):
            found = root.run("etcdctl", "get", "--prefix", "from/", "--print-value-only", env={"ETCDCTL_API": "3"})
            root.run("etcdctl", "put", f"from/{time.monotonic_ns()}", what, env={"ETCDCTL_API": "3"})
        wanted.append(what)
        if found.split() != wanted[:-1]:
            fail(f"{what} has {found.split()}, not {wanted[:-1]}")

    wanted: list[str] = []
    settings = root.path / "etc/default/etcd"
    setting = "ETCD_QUOTA_BACKEND_BYTES=4000000000\n"
    with settings.open("a") as output:
        output.write(setting)
    replaces = (root.path / "usr/bin/etcd").exists()
    if replaces:
        served("debian")
        # As apt does, which removes packages first that cannot stay.
        root.run("dpkg", "--remove", "etcd-server", "etcd-client")
    root.run("groupadd", "forebay")
    shutil.copy(first, root.path / "tmp/package.deb")
    root.run("dpkg", "--unpack", "/tmp/package.deb")
    if root.run("sh", "-c", "dpkg-query --control-path etcd-server postrm 2>/dev/null || :").strip():
        fail("after an interrupted installation, a purge of etcd-server would delete the data")
    root.run("dpkg", "--configure", "forebay")
    served("first")
    install(second)
    served("upgraded")
    if replaces:
        # As `apt purge '~c'` does.
        root.run("dpkg", "--purge", "etcd-server")
        if not (root.path / "var/lib/etcd/default").exists():
            fail("a purge of etcd-server deletes the data")
        if not (root.path / "etc/systemd/system/multi-user.target.wants/etcd.service").is_symlink():
            fail("a purge of etcd-server disables the unit")
        served("etcd-server-purged")
    for action in ["--remove", "--purge"]:
        root.run("dpkg", action, "forebay")
        left = [name for name in ["forebay", *PROGRAMS] if (root.path / "usr/bin" / name).is_symlink()]
        if left or (root.path / "usr/bin/forebay").exists():
            fail(f"dpkg {action} leaves {left}")
        if diversions := root.run("dpkg-divert", "--list", "forebay"):
            fail(f"dpkg {action} leaves a {diversions}")
        install(second)
        served(action.strip("-"))
    if not settings.exists() or setting not in settings.read_text():
        fail("the settings in /etc/default/etcd are lost")
    say(f"the Debian package is installed, upgraded, removed and purged, and the keys stay: {' '.join(wanted)}")

    if not (version := root.run("etcd", "--version")).startswith("etcd Version: 3."):
        fail(f"etcd --version says {version}")
    for file in ["man/man1/etcdctl.1.gz", "bash-completion/completions/etcdctl", "doc/forebay/examples/policy.yaml"]:
        if not (root.path / "usr/share" / file).stat().st_size:
            fail(f"{file} is empty")
    root.run("forebay", "policy", "check", "/usr/share/doc/forebay/examples/policy.yaml")
    notices = (root.path / "usr/share/doc/forebay/THIRD-PARTY-NOTICES").read_text(encoding="utf-8")
    if missing := [name for name in ["musl", "\ntokio ", "Tokio Contributors"] if name not in notices]:
        fail(f"the third-party notices lack {missing}")


def proxies(root: Root) -> None:
    """Runs the units of etcd's proxies in front of a member, and the runbook at the member."""
    words, env, user = unit(root, root.path / "lib/systemd/system/etcd.service")
    with root.serving(words, env, user, ["http://127.0.0.1:2379/readyz"]):
        shutil.copy(HERE / "runbook.sh", root.path / "tmp/runbook.sh")
        root.run("sh", "/tmp/runbook.sh")
        say("runbook.sh: every command of the runbook")
        root.run("etcdctl", "put", "greeting", "hello")
        for name, address, probe in [
            ("etcd-grpc-proxy.service", "127.0.0.1:23790", "http://127.0.0.1:23790/proxy/health"),
            ("etcd-gateway.service", "127.0.0.1:23791", "http://127.0.0.1:23791/health"),
        ]:
            with root.serving(*unit(root, HERE / name), [probe]):
                if "hello" not in root.run("etcdctl", f"--endpoints={address}", "get", "greeting"):
                    fail(f"{name} does not answer")
            say(f"{name}: its command line, its probe, and a read through it")


def archive(root: Root, path: pathlib.Path) -> None:
    """Unpacks the archive where nothing else is, and runs a member from there."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-C", folder, "-xzf", path], check=True)
        (unpacked,) = pathlib.Path(folder).iterdir()
        for file in ["THIRD-PARTY-NOTICES", "share/systemd/forebay-server.service", "share/sysusers.d/forebay.conf"]:
            if not (unpacked / file).exists():
                fail(f"the archive lacks {file}")
        # A binary that names no loader needs no file of any Linux.
        is_static = b"/ld-linux" not in (unpacked / "forebay").read_bytes()[:4096]
        bare = Root(pathlib.Path(folder) if is_static else root.path)
        home = bare.path / "opt/forebay"
        home.parent.mkdir(exist_ok=True)
        shutil.move(unpacked, home)
        (bare.path / "tmp").mkdir(exist_ok=True)
        (bare.path / "etc").mkdir(exist_ok=True)
        member = ["/opt/forebay/etcd", "--data-dir=/tmp/archive.etcd"]
        with bare.serving(member, {}, "0", ["http://127.0.0.1:2379/health"]):
            bare.run("/opt/forebay/etcdctl", "put", "greeting", "hello")
            if "hello" not in bare.run("/opt/forebay/etcdctl", "get", "greeting"):
                fail("the archive's etcdctl does not read what it wrote")
        bare.run("/opt/forebay/etcdutl", "hashkv", "/tmp/archive.etcd/member/snap/db")
        say(f"the archive serves from {'an empty root' if is_static else 'a folder'}")


def archive_programs(root: Root, path: pathlib.Path) -> None:
    """Takes only etcd's programs from the archive, in the two ways of scripts that install etcd's own archive."""
    shutil.copy(path, root.path / "tmp/archive.tar.gz")
    for script in [
        "tar -xzf ../archive.tar.gz; mv forebay-*/etcd* .; rm -r forebay-*",
        "tar -xzf ../archive.tar.gz --strip-components=1 --wildcards '*/etcd' '*/etcdctl'",
    ]:
        said = root.run("sh", "-ec", f'cd "$(mktemp -d)"; {script}; ./etcd --version; ./etcdctl version')
        if "etcd Version: 3." not in said or "etcdctl version: 3." not in said:
            fail(f"after {script}, the programs say {said}")
    say("etcd and etcdctl work without the rest of the archive")


def inside(folder: pathlib.Path, root: Root) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "-t", "proc", "proc", root.path / "proc"], check=True)
    (root.path / "etc/hosts").write_text("127.0.0.1 localhost node\n")
    first, second = sorted(folder.glob("forebay_*.deb"))
    (packed,) = folder.glob("forebay-*.tar.gz")
    debian_package(root, first, second)
    proxies(root)
    static_pod(root, HERE / "etcd.yaml")
    archive(root, packed)
    archive_programs(root, packed)


def main() -> None:
    if len(sys.argv) == 3:
        return inside(pathlib.Path(sys.argv[1]), Root(pathlib.Path(sys.argv[2])))
    with tempfile.TemporaryDirectory() as scratch:
        root = f"{scratch}/root"
        if "ROOT" in os.environ:
            subprocess.run(["cp", "-a", os.environ["ROOT"], root], check=True)
        else:
            # With Debian's etcd, whose place our package takes.
            packages = ["--variant=essential", "--include=passwd,etcd-server,etcd-client"]
            arch = next(pathlib.Path(sys.argv[1]).glob("forebay_*.deb")).stem.rpartition("_")[2]
            options = ["--quiet", f"--architectures={arch}", *packages]
            subprocess.run(["mmdebstrap", *options, "bookworm", root], check=True)
        # Whatever is started or mounted here ends with the first process.
        own = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]
        sys.exit(subprocess.run([*own, sys.executable, __file__, sys.argv[1], root]).returncode)


if __name__ == "__main__":
    main()
