#!/usr/bin/env bash
# Runs Kubernetes API servers on real etcd, on our server, and on our gateway in front of each. It uses sample-apiserver,
# and kube-apiserver if that is installed. Both are built from their Go modules.
# Install them first: conformance/install-peers.sh kubernetes; conformance/install-peers.sh kube-apiserver
# Usage: conformance/kubernetes/run.sh [etcd|server|gateway|gateway-etcd]...    (default: all)
# KINDS=kube or KINDS=sample runs one of the two.
# Tests $FOREBAY_BIN, or else the binary that cargo built last. Takes a few minutes at most.
. "$(dirname "$0")/lib.sh"

kinds=${KINDS:-sample kube}
[ -x "$peers/kubernetes/sample-apiserver" ] || kinds=${kinds/sample/}
[ -x "$peers/kubernetes/kube-apiserver" ] || kinds=${kinds/kube/}
[ -n "${kinds// /}" ] || skip "no Kubernetes API server; conformance/install-peers.sh control-plane"

run() { # kind what
  local kind=$1; shift
  rm -rf "$work"/{etcd,server} "$work"/*.log
  read -r client peer front api <<<"$(ports 4)"
  local at=$client
  case $1 in
    etcd | gateway-etcd) member etcd "$client" "$peer" "$etcd" ;;
    server | gateway) member server "$client" "$peer" "$forebay" server ;;
    *) echo "unknown target $1" >&2; exit 2 ;;
  esac
  case $1 in
    gateway*)
      at=$front
      start gateway "$forebay" gateway --endpoints "http://127.0.0.1:$client" --log-level error \
        --listen-client-urls "http://127.0.0.1:$front" --watch-progress-notify-interval=5s
      serves "http://127.0.0.1:$front" gateway
      ;;
  esac
  apiserver "$kind" "http://127.0.0.1:$at" "$api"
  if python3 "$here/drive.py" "$kind" "$api" "$work" "http://127.0.0.1:$at" &&
    { [ "$kind" != kube ] || python3 "$here/manifests.py" "$api" "$work"; }; then
    echo "ok: $kind-apiserver on $1"
  else
    echo "failed: $kind-apiserver on $1" >&2
    tail -n 30 "$work"/*.log >&2
    exit 1
  fi
  stop
}

credentials
for kind in $kinds; do for what in "${@:-etcd server gateway gateway-etcd}"; do for one in $what; do run "$kind" "$one"; done; done; done
