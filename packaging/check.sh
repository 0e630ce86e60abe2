#!/usr/bin/env bash
# Packages a binary, and uses the packages as people do in a minimal Debian: packaging/check.sh [BINARY]
# Needs root on Debian, and `conformance/install-peers.sh packaging`. Takes a minute.
set -euo pipefail
cd "$(dirname "$0")/.."

binary=${1:-${FOREBAY_BIN:-target/release/forebay}}
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
for revision in 1 2; do
  packaging/build.sh --binary "$binary" --revision "$revision" --out "$out" >/dev/null
done
(cd "$out" && sha256sum --quiet --check SHA256SUMS)
# Debian's own Python has the YAML of Debian's packages.
/usr/bin/python3 packaging/check/run.py "$out"
