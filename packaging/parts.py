#!/usr/bin/env python3
"""Prints the parts of the binary for a target as a CycloneDX bill of materials: parts.py x86_64-unknown-linux-musl

The parts are the crates that cargo links into it, with their licences, and the checksums of Cargo.lock.
"""

import datetime
import json
import os
import pathlib
import subprocess
import sys
import tomllib
import uuid
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parent.parent


def linked(target: str) -> set[tuple[str, str]]:
    """Names and versions of the crates that are linked into the binary.

    `cargo metadata` alone would name more: it joins the features that all members of the workspace ask for.
    """
    command = ["cargo", "tree", "--locked", "--package=forebay", "--edges=normal,no-proc-macro", f"--target={target}"]
    tree = subprocess.run([*command, "--prefix=none", "--format={p}"], cwd=ROOT, check=True, stdout=subprocess.PIPE)
    return {(line.split()[0], line.split()[1][1:]) for line in tree.stdout.decode().splitlines()}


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
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
