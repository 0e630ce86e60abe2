#!/usr/bin/env python3
"""Follows the README and the pages of the manual: runs their code as it is written, and checks what it prints.

The script runs in a network namespace of its own, whose loopback has the addresses that the pages name. So it needs
root. Only the length of benchmarks is changed. Standard library only.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from processes import ETCD, PEERS, wait_until

ROOT = Path(__file__).resolve().parent.parent
FOREBAY = Path(os.environ.get("FOREBAY_BIN", ROOT / "target/release/forebay")).resolve()
HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
# How long a command may take, in seconds.
PATIENCE = 120


def code(page: str, part: str) -> str:
    """Returns the page's first code block that contains `part`, or else the first inline code that does."""
    text = (ROOT / page).read_text()
    found: list[str] = re.findall(r"^```\w*\n(.*?)^```", text, re.M | re.S) + re.findall(r"`([^`\n]+)`", text)
    return next(block for block in found if part in block)


class Reader:
    """A reader with an empty folder, and as many terminals as needed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.terminals: list[subprocess.Popen[bytes]] = []

    def start(self, commands: str, *expected: str) -> Callable[..., None]:
        """Pastes commands into a new terminal, and waits for output. Returns a function that waits for more."""
        screen = self.folder / f"terminal-{len(self.terminals)}"
        with screen.open("wb") as output:
            shell = ["bash", "-e", "-c", commands]
            self.terminals.append(
                subprocess.Popen(shell, cwd=self.folder, stdout=output, stderr=output, start_new_session=True)
            )
        terminal = self.terminals[-1]

        def expect(*patterns: str) -> None:
            def is_shown() -> bool:
                return all(re.search(pattern, screen.read_text(errors="replace")) for pattern in patterns)

            with contextlib.suppress(TimeoutError):
                wait_until("output", lambda: is_shown() or terminal.poll() is not None, PATIENCE)
            if not is_shown():
                sys.exit(f"{commands}\nshould print {patterns}, but printed:\n{screen.read_text(errors='replace')}")

        expect(*expected)
        return expect

    def run(self, commands: str, *expected: str) -> None:
        """Runs commands that end, and must succeed."""
        self.start(f"{commands}\necho; echo all succeeded", *expected, "all succeeded")

    def until(self, command: str) -> None:
        self.run(f"until {command}; do sleep 0.2; done")

    def etcd(self, url: str = "http://0.0.0.0:2379", flags: str = "") -> None:
        urls = f"--listen-client-urls {url} --advertise-client-urls {url.replace('0.0.0.0', '127.0.0.1')}"
        self.start(f"{ETCD} {urls} {flags}", "serving client traffic")

    def close(self) -> None:
        for terminal in self.terminals:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(terminal.pid, signal.SIGKILL)
            terminal.wait()
        self.terminals.clear()
        wait_until("all ports are closed", lambda: not subprocess.check_output(["ss", "-Hlt"]))


def first_start_and_json(reader: Reader) -> None:
    reader.start("forebay")
    reader.until("forebay ctl get none")
    watch = reader.start(code("README.md", "ctl put greeting"), "greeting\nhello", '"value":"aGVsbG8="')
    reader.start("while forebay ctl put greeting again; do sleep 0.2; done")
    watch("PUT\ngreeting\nagain")
    page = "docs/JSON.md"
    first = code(page, "b64()")
    reader.run(first + code(page, "range_end") + code(page, "kv/txn"), "app/color = blue", '"succeeded":true')
    reader.start(first + code(page, "curl -sN"), '"created":true')
    (reader.folder / "script.py").write_text(code(page, "import base64"))
    script = reader.start("python3 -u script.py", "app/color = blue")
    reader.run(first)
    script("PUT app/color")
    reader.run(first + code(page, "auth enable"), r'(?s)Enabled.*"Ymx1ZQ==".*Disabled')


def a_storm_is_refused_and_the_policy_undone(reader: Reader) -> None:
    reader.etcd()
    page, incident = "docs/KUBERNETES.md", "docs/TROUBLESHOOTING.md"
    reader.run(code(page, "policy check"))
    storm = reader.start(code(page, "bench storm").replace("30s", "12s"), r"refused a request.*ip=127\.0\.0\.1")
    reader.until(code(page, "top --endpoint 127.0.0.1:23790") + " | sed -n 2,3p | grep ip=127.0.0.1")
    gateway = code(incident, "gateway=").splitlines()[0] + "\n"
    reader.start(gateway + code(incident, "policy status").replace("10.0.0.7", "127.0.0.1"), "Enforce", "retry")
    reader.run(code(incident, "policy explain"), "verdict")
    storm("of list requests finish within")
    reader.run(code(incident, "sed -i.enforced"))
    reader.until("forebay policy status --endpoint 127.0.0.1:23790 | grep Shadow")
    reader.run("forebay bench put --endpoints 127.0.0.1:23790 --total 3000 --rate 0 --assert 'errors<0.01%'")
    reader.start(code(incident, "doctor --endpoints"), r"PASS +leader")
    reader.run(code(incident, "alarm disarm"), "compacted revision", "Finished defragmenting")
    reader.run(code(page, "dashboards export") + "; test -s monitoring/rules.yaml")


def a_gateway_with_tls(reader: Reader) -> None:
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    reader.run(f"{new} -subj /CN=ca -keyout ca.key -out etcd-ca.crt")
    names = ",".join(f"IP:{host}" for host in ["127.0.0.1", *HOSTS])
    signed = f"-CA etcd-ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName={names}"
    for file, name in [("server", "etcd"), ("client", "kube-apiserver-etcd-client")]:
        reader.run(f"{new} {signed} -subj /CN={name} -keyout {file}.key -out {file}.crt")
    reader.etcd("https://0.0.0.0:2379", "--cert-file server.crt --key-file server.key --trusted-ca-file etcd-ca.crt")
    page = "docs/KUBERNETES.md"
    reader.start(code(page, "policy check") + code(page, "--cacert etcd-ca.crt"), "the mirror is filled")
    client = "--endpoints https://127.0.0.1:23790 --cacert etcd-ca.crt --cert client.crt --key client.key"
    reader.until(f"forebay ctl {client} put /registry/pods/default/a x")
    reader.until("forebay top --endpoint 127.0.0.1:23811 | grep CN=kube-apiserver-etcd-client")
    reader.run(code(page, "policy status"), "SHADOW REFUSED", "CN=kube-apiserver-etcd-client")


def a_gateway_in_front_of_etcd(reader: Reader) -> None:
    reader.etcd()
    reader.start(code("README.md", "forebay gateway"), "the mirror is filled")
    reader.until("forebay ctl --endpoints 127.0.0.1:23790 put a b")
    reader.until(code("README.md", "forebay top") + " | grep Put")


def a_rust_program(reader: Reader) -> None:
    """install-peers.sh has compiled the program of the page. `up` has a gateway, and `server` has none."""
    for role in ["server", "up"]:
        reader.start(f"forebay {role}")
        reader.until("forebay ctl get none")
        reader.start(f"{PEERS}/clients/rust-example", "Put workers/1\nDelete workers/1")
        reader.run(f"{PEERS}/clients/etcd-client bench 127.0.0.1:2379 1", r"put: [1-9]\d*/s\nrange: [1-9]")
        reader.close()


def a_benchmark(reader: Reader) -> None:
    reader.etcd()
    reader.run(code("docs/BENCHMARKS.md", "--report").replace("--duration 30s", "--duration 1s --warm-up 0s"))
    reader.run("cat report.html", "Through the gateway, 99 % of writes finish within")


def server(name: str, host: str, flags: str) -> str:
    """The commands that run a member at a host, and write its process ID to `NAME.pid`."""
    peer, client = f"http://{host}:2380", f"http://{host}:2379"
    return (
        f"echo $$ > {name}.pid; exec forebay server --name {name} {flags} --listen-peer-urls {peer} "
        f"--initial-advertise-peer-urls {peer} --listen-client-urls {client} --advertise-client-urls {client}"
    )


def a_cluster_is_restored_from_its_last_member(reader: Reader) -> None:
    """The first member's directory is a link, and the second one's is wiped. The logs are elsewhere."""
    cluster = ",".join(f"{host}=http://{host}:2380" for host in HOSTS)
    ctl = f"forebay ctl --endpoints {HOSTS[0]}:2379"

    def start(flags: str = "") -> None:
        for host in HOSTS:
            folders = f"--data-dir {host} --wal-dir {host}-log"
            reader.start(server(host, host, f"{folders} --initial-cluster {cluster} {flags}"))
        reader.until(f"{ctl} endpoint status")

    def restore(host: str, file: str) -> str:
        values = {"FILE": file, "DIR": host, "NAME": host, "PEER_URL": f"http://{host}:2380", "CLUSTER": cluster}
        values |= {"TOKEN": "restored", "OWNER": "root", "WAL_DIR": f"{host}-log"}
        blocks = [code("docs/TROUBLESHOOTING.md", part).strip() for part in ["--bump-revision", "WAL_DIR"]]
        return "(" + re.sub("|".join(values), lambda word: values[word[0]], " && ".join(blocks)) + ")"

    reader.run(f"mkdir -m 700 disk; ln -s disk {HOSTS[0]}")
    start("--quota-backend-bytes 500000")
    reader.until(f"{ctl} put last write")
    reader.start(f"head -c 600000 /dev/zero | tr '\\0' x | {ctl} put large", "space exceeded")
    reader.until(f"{ctl} alarm list | grep NOSPACE")
    reader.run(f"kill -9 $(cat {HOSTS[1]}.pid {HOSTS[2]}.pid)")
    reader.until(f"{ctl} endpoint status | grep 'no leader'")
    reader.run(f"{ctl} snapshot save last.db; head -c 9000 last.db > cut.db; rm -r {HOSTS[1]}/member", "no leader")
    reader.run(f"{restore(HOSTS[0], 'last.db')} || test $(ls disk) = member", "failed to get lock")
    reader.close()
    reader.run(f"{restore(HOSTS[0], 'cut.db')} || test $(ls disk) = member", "snapshot missing hash")
    for host in HOSTS:
        reader.run(restore(host, "last.db"), "alarm NOSPACE.*alarm disarm")
    start()
    reader.until(f"{ctl} alarm disarm")
    reader.run(f"{ctl} put last again --prev-kv -w fields", r'"Revision" : 1000000003', '"PrevValue" : "write"')
    reader.until(f"{ctl} endpoint health --cluster")
    reader.run(f"test -L {HOSTS[0]}; test -d disk/member.~1~")


def members_are_added_moved_and_removed(reader: Reader) -> None:
    ctl = f"forebay ctl --endpoints {HOSTS[0]}:2379"

    def start(name: str, host: str, *expected: str, flags: str = "", setup: str = ":") -> None:
        reader.start(f"{setup}; {server(name, host, flags)}", *expected)

    def stop(name: str) -> None:
        reader.run(f"kill $(cat {name}.pid)")
        # A member closes its ports before it unlocks its files.
        process = int((reader.folder / f"{name}.pid").read_text())
        next(terminal for terminal in reader.terminals if terminal.pid == process).wait(PATIENCE)

    def change(verb: str, name: str, host: str) -> str:
        url, found = f"http://{host}:2380", f"$({ctl} member list | grep ', {name},' | cut -d, -f1)"
        values = {"forebay ctl": ctl, "NAME": name, "PEER_URL": url, "NEW_URL": url, "ID": found}
        command = code("docs/MEMBERS.md", f"member {verb}").strip()
        return re.sub("|".join(values), lambda word: values[word[0]], command)

    start("a", HOSTS[0])
    reader.until(f"{ctl} put last write")
    reader.run(f"{ctl} member add typo --peer-urls http://{HOSTS[1]}:238")
    stop("a")
    start("a", HOSTS[0], "take the flag away", flags="--force-new-cluster")
    reader.until(f"{ctl} get last | grep write")

    reader.until(change("add", "b", HOSTS[1]) + " > added")
    variables = "export $(grep '^ETCD_INITIAL_CLUSTER' added | xargs)"
    start("b", HOSTS[1], "--initial-cluster-state=existing", setup=f"{variables}; unset ETCD_INITIAL_CLUSTER_STATE")
    start("b", HOSTS[1], "ready to serve", setup=variables)
    stop("b")
    start("b", HOSTS[2], f"member update [0-9a-f]+ --peer-urls http://{HOSTS[2]}:2380")
    reader.until(change("update", "b", HOSTS[2]))
    reader.until(change("promote", "b", HOSTS[2]))
    reader.until(f"{ctl} endpoint health --cluster")
    reader.until(change("remove", "b", HOSTS[2]))
    reader.until(f"! ss -Hlt src {HOSTS[2]} | grep .")
    reader.until(f"{ctl} put last again")


def main() -> None:
    if sys.argv[1:] != ["--isolated"]:
        os.execvp("unshare", ["unshare", "--net", sys.executable, __file__, "--isolated"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for host in HOSTS:
        subprocess.run(["ip", "address", "add", host, "dev", "lo"], check=True)
    os.environ["PATH"] = f"{FOREBAY.parent}:{os.environ['PATH']}"
    os.environ["no_proxy"] = os.environ["NO_PROXY"] = "*"
    # On a busy machine, a login does not fit into etcdctl's default limit of two seconds.
    os.environ["ETCDCTL_DIAL_TIMEOUT"] = "30s"
    storm = a_storm_is_refused_and_the_policy_undone
    for steps in [
        first_start_and_json,
        a_gateway_in_front_of_etcd,
        storm,
        a_gateway_with_tls,
        a_benchmark,
        a_rust_program,
        a_cluster_is_restored_from_its_last_member,
        members_are_added_moved_and_removed,
    ]:
        with (
            tempfile.TemporaryDirectory(prefix="manual-") as folder,
            contextlib.closing(Reader(Path(folder))) as reader,
        ):
            steps(reader)
        print(f"ok: {steps.__name__.replace('_', ' ')}", flush=True)


if __name__ == "__main__":
    main()
