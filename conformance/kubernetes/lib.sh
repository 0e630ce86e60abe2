# shellcheck shell=bash
# Sourced by the scripts here: starts members, gateways and API servers of Kubernetes, and ends them with the script.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
peers=${FOREBAY_PEERS:-$HOME/.cache/forebay-peers}
etcd=$peers/3.7/etcd
target=${CARGO_TARGET_DIR:-$here/../../target}
forebay=${FOREBAY_BIN:-$target/release/forebay}
[ -z "${FOREBAY_BIN:-}" ] && [ "$target/debug/forebay" -nt "$forebay" ] && forebay=$target/debug/forebay

skip() { echo "skipped: $1" >&2; exit 0; }
[ -x "$etcd" ] || skip "no etcd; conformance/install-peers.sh go"
[ -x "$forebay" ] || skip "no forebay; cargo build --release"

work=$(mktemp -d)
started=()
# Uses SIGKILL: no data is kept, and after SIGTERM a kube-apiserver waits forever for its etcd.
stop() {
  for pid in "${started[@]}"; do kill -KILL "$pid" 2>/dev/null || true; done
  for pid in "${started[@]}"; do wait "$pid" 2>/dev/null || true; done
  started=()
}
trap 'stop; rm -rf "$work"' EXIT

ports() { # count: prints that many free ports
  python3 - "$1" <<'PY'
import socket, sys
held = [socket.create_server(("127.0.0.1", 0)) for _ in range(int(sys.argv[1]))]
print(*(s.getsockname()[1] for s in held))
PY
}

start() { # name command...
  local name=$1; shift
  env -i PATH="$PATH" HOME="$work" "$@" >"$work/$name.log" 2>&1 &
  started+=($!)
}

serves() { # url name
  for _ in $(seq 300); do
    [[ $(curl -sf --max-time 2 "$1/health" 2>/dev/null) == *true* ]] && return
    kill -0 "${started[-1]}" 2>/dev/null || break
    sleep 0.2
  done
  echo "$2 does not serve:" >&2; tail -n 30 "$work/$2.log" >&2; exit 1
}

# Users in the group system:masters may do everything, so no authorization service is needed.
credentials() {
  cd "$work"
  # Python refuses a CA without a key usage.
  openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=test-ca -addext keyUsage=critical,keyCertSign \
    -keyout ca.key -out ca.pem 2>/dev/null
  openssl req -newkey rsa:2048 -nodes -subj /O=system:masters/CN=admin -keyout admin.key -out admin.csr 2>/dev/null
  openssl x509 -req -in admin.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -out admin.pem 2>/dev/null
  # The API server requires the address of another API server. Nothing listens there, and the tests never need it.
  cat >nobody.yaml <<'YAML'
apiVersion: v1
kind: Config
clusters: [{name: nobody, cluster: {server: "https://127.0.0.1:1"}}]
users: [{name: nobody, user: {}}]
contexts: [{name: nobody, context: {cluster: nobody, user: nobody}}]
current-context: nobody
YAML
  cd - >/dev/null
}

member() { # name client peer command...
  local name=$1 client=$2 peer=$3; shift 3
  start "$name" "$@" --name "$name" --data-dir "$work/$name" --log-level error \
    --listen-client-urls "http://127.0.0.1:$client" --advertise-client-urls "http://127.0.0.1:$client" \
    --listen-peer-urls "http://127.0.0.1:$peer" --initial-advertise-peer-urls "http://127.0.0.1:$peer" \
    --initial-cluster "$name=http://127.0.0.1:$peer" --watch-progress-notify-interval=5s
  serves "http://127.0.0.1:$client" "$name"
}

apiserver() { # kind url-of-etcd port flags...
  local kind=$1
  local common=(--etcd-servers "$2" --secure-port "$3" --bind-address 127.0.0.1
    --cert-dir "$work/certs" --client-ca-file "$work/ca.pem" --enable-priority-and-fairness=false
    --etcd-compaction-interval=5s "${@:4}")
  case $kind in
    sample)
      start apiserver "$peers/kubernetes/sample-apiserver" "${common[@]}" --kubeconfig "$work/nobody.yaml" \
        --authentication-kubeconfig "$work/nobody.yaml" --authorization-kubeconfig "$work/nobody.yaml" \
        --authentication-skip-lookup \
        --disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionWebhook,ValidatingAdmissionWebhook,ValidatingAdmissionPolicy,MutatingAdmissionPolicy
      ;;
    kube)
      # The API server needs an address to advertise. Nothing connects to it.
      start apiserver "$peers/kubernetes/kube-apiserver" "${common[@]}" --advertise-address 192.0.2.1 \
        --endpoint-reconciler-type=none --service-cluster-ip-range 198.51.100.0/24 --authorization-mode RBAC \
        --service-account-issuer https://issuer.invalid --service-account-key-file "$work/ca.pem" \
        --service-account-signing-key-file "$work/ca.key" --disable-admission-plugins=ServiceAccount
      ;;
    *) echo "unknown kind $kind" >&2; exit 2 ;;
  esac
}
