#!/usr/bin/env python3
"""Lists the parts of the binary for a target: parts.py x86_64-unknown-linux-musl BILL NOTICES

The parts are the crates that cargo links into it, Rust's standard library, and musl if the target has it. The file BILL
gets a CycloneDX bill of materials with the checksums of Cargo.lock, and NOTICES gets the texts of the licences.
"""

import datetime
import json
import os
import pathlib
import re
import subprocess
import sys
import tomllib
import uuid
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parent.parent
# The parts that come with the compiler, which cargo does not list. notices.txt has their copyright notices.
RUNTIME = {"musl": "MIT", "rust-std": "MIT OR Apache-2.0"}
LICENCE_FILE = re.compile(r"(^|/)(\.?(un)?licen[cs]e|copying|copyright|notice)", re.IGNORECASE)


def linked(target: str) -> set[tuple[str, str]]:
    """Names and versions of the crates that are linked into the binary.

    `cargo metadata` alone would name more: it joins the features that all members of the workspace ask for.
    """
    command = ["cargo", "tree", "--locked", "--package=forebay", "--edges=normal,no-proc-macro", f"--target={target}"]
    tree = subprocess.run([*command, "--prefix=none", "--format={p}"], cwd=ROOT, check=True, stdout=subprocess.PIPE)
    return {(line.split()[0], line.split()[1][1:]) for line in tree.stdout.decode().splitlines()}


def notices(crates: list[dict[str, Any]]) -> str:
    """The licence files of the crates and of the code that they bundle. Each text appears once, below its crates."""
    texts: dict[str, str] = {}
    users: dict[str, list[str]] = {}
    for crate in sorted(crates, key=lambda crate: (crate["name"], crate["version"])):
        folder = pathlib.Path(crate["manifest_path"]).parent
        files = [path for path in sorted(folder.rglob("*")) if LICENCE_FILE.search(str(path.relative_to(folder)))]
        found = [path.read_text(encoding="utf-8", errors="replace") for path in files if path.is_file()]
        authors = f", by {', '.join(crate['authors'])}" if crate["authors"] and not found else ""
        title = f"{crate['name']} {crate['version']} ({crate['license']}), {crate['repository'] or 'crates.io'}"
        for text in found or [
            "These crates have no licence file. The standard texts of their licences are in this file."
        ]:
            # Many copies differ only in white space.
            words = " ".join(text.split())
            texts.setdefault(words, text.strip("\n"))
            users.setdefault(words, []).append(title + authors)
    sections = ["\n".join(["=" * 80, *dict.fromkeys(users[words]), "-" * 80, texts[words], ""]) for words in texts]
    return "\n".join([(ROOT / "packaging/notices.txt").read_text(), *sections])


def main() -> None:
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={sys.argv[1]}"]
    metadata = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)
    wanted = linked(sys.argv[1])
    lock = tomllib.loads((ROOT / "Cargo.lock").read_text())
    checksums = {(part["name"], part["version"]): part.get("checksum") for part in lock["package"]}
    packages = {
        package["id"]: package for package in metadata["packages"] if (package["name"], package["version"]) in wanted
    }
    root = next(identity for identity, package in packages.items() if package["name"] == "forebay")
    found = {
        node["id"]: [dep for dep in node["dependencies"] if dep in packages]
        for node in metadata["resolve"]["nodes"]
        if node["id"] in packages
    }

    def reference(identity: str) -> str:
        return f"pkg:cargo/{packages[identity]['name']}@{packages[identity]['version']}"

    def component(identity: str) -> dict[str, Any]:
        package = packages[identity]
        described: dict[str, Any] = {
            "type": "application" if identity == root else "library",
            "bom-ref": reference(identity),
            "name": package["name"],
            "version": package["version"],
        }
        if package["license"]:
            # Old packages separate two licences by a slash, which is not a valid SPDX expression.
            described["licenses"] = [{"expression": package["license"].replace("/", " OR ").replace("  ", " ")}]
        if checksum := checksums[package["name"], package["version"]]:
            described["hashes"] = [{"alg": "SHA-256", "content": checksum}]
            described["purl"] = reference(identity)
        return described

    parts = [component(identity) for identity in sorted(found, key=reference) if identity != root]
    for name, licence in RUNTIME.items():
        if name != "musl" or sys.argv[1].endswith("musl"):
            parts.append({"type": "library", "bom-ref": name, "name": name, "licenses": [{"expression": licence}]})
    time = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "serialNumber": f"urn:uuid:{uuid.uuid5(uuid.NAMESPACE_URL, json.dumps([sys.argv[1], parts]))}",
        "version": 1,
        "metadata": {
            "timestamp": datetime.datetime.fromtimestamp(time, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
            "component": component(root),
        },
        "components": parts,
        "dependencies": [
            {"ref": reference(identity), "dependsOn": sorted(reference(dep) for dep in found[identity])}
            for identity in sorted(found, key=reference)
        ],
    }
    pathlib.Path(sys.argv[2]).write_text(json.dumps(document, indent=1) + "\n")
    # Our own crates have no source.
    others = [package for package in packages.values() if package["source"]]
    pathlib.Path(sys.argv[3]).write_text(notices(others), encoding="utf-8")


if __name__ == "__main__":
    main()
