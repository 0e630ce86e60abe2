#!/usr/bin/env bash
# Runs all tests of file compatibility: data directories that move between etcd 3.4, 3.5, 3.7 and Forebay, the output of
# both sides' offline tools and of auger, snapshots restored in both directions, and damaged files. Installs missing
# programs first, so that no test is skipped.
# To run only some tests, name them: conformance/files.sh swap:: tools::space
set -euo pipefail
cd "$(dirname "$0")/.."
conformance/install-peers.sh all >/dev/null
# auger comes from GitHub, or from AUGER_REPOSITORY if that is set.
conformance/install-peers.sh auger >/dev/null
cargo build --bin forebay
export CONFORMANCE_REQUIRE=1
if [ $# -gt 0 ]; then
  exec cargo test -p forebay-conformance --test it -- "$@"
fi
cargo test -p forebay-conformance --test it -- swap:: tools:: damage::
cargo test -p forebay-storage peers
