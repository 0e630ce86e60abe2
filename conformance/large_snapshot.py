#!/usr/bin/env python3
"""Lets a follower whose keys take most of its memory fall behind, so that it needs a snapshot.

The snapshot does not fit into memory beside the old keys. The follower must save it, and install it after it has
restarted itself. It must never hold all keys twice.

Standard library only.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from beyond_memory import PATIENCE, Cluster
from processes import report_of, wait_until

LIMIT_MIB = 256
# These take 55 % of the limit.
KEYS, KEY_BYTES = 70_000, 2_000
# With all keys twice, the follower takes more than 400 MiB.
PEAK_MIB_MAX = 350


def run(cluster: Cluster) -> str | None:
    """Returns the problem, if there is one."""
    for member in cluster.members:
        member.command = [*member.command, "--snapshot-catchup-entries=20"]
    cluster.start()
    data = [f"--keys={KEYS}", f"--key-size={KEY_BYTES}", "--val-size=8", "--sequential-keys", "--txn-ops=100"]
    if errors := report_of(cluster.bench("txn-put", *data, f"--total={KEYS // 100}", "--rate=100"))["errors"]:
        return f"while filling: {errors}"
    first, _, late = cluster.members
    cluster.ctl(late, "get", "none")
    late.stop(late.drain)
    wait_until("the others serve", first.serves, PATIENCE)
    for number in range(30):
        cluster.ctl(first, "put", "missed", str(number))
    late.start()
    assert late.process is not None
    status, peaks_kib = Path(f"/proc/{late.process.pid}/status"), [0]

    def peak_noted(holds: bool) -> bool:
        # The restart resets the kernel's figure.
        peaks_kib.extend(map(int, re.findall(r"VmHWM:\s*(\d+)", status.read_text())))
        return holds

    wait_until("the follower restarts", lambda: peak_noted("beside the old ones" in late.log.read_text()), 60)
    wait_until("the same process serves", lambda: peak_noted(late.serves()), 60)
    if max(peaks_kib) >> 10 > PEAK_MIB_MAX:
        return f"the follower used {max(peaks_kib) >> 10} MiB"
    hashes = {cluster.ctl(member, "endpoint", "hashkv").split()[1] for member in cluster.members}
    return None if len(hashes) == 1 else f"members differ: {hashes}"


def main() -> None:
    forebay = Path(os.environ.get("FOREBAY_BIN", "target/release/forebay"))
    with tempfile.TemporaryDirectory(prefix="large-snapshot-") as directory:
        cluster = Cluster(argparse.Namespace(forebay=forebay, members=3, limit_mib=LIMIT_MIB), Path(directory))
        try:
            problem = run(cluster)
        except subprocess.CalledProcessError as error:
            problem = str(error)
        finally:
            for member in cluster.members:
                member.stop()
    if problem:
        sys.exit(problem)
    print("ok: the follower installed the snapshot after a restart")


if __name__ == "__main__":
    main()
