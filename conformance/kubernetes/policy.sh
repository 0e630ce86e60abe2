#!/usr/bin/env bash
# A control plane of Kubernetes under load, on etcd behind a gateway that enforces `forebay policy default --for kubernetes`.
# Requests that keep the cluster alive must never be refused. A client that lists everything in a loop must be limited.
# Install the parts first: conformance/install-peers.sh control-plane
# Tests $FOREBAY_BIN, or else the binary that cargo built last. Takes about a minute.
. "$(dirname "$0")/lib.sh"

[ -x "$peers/kubernetes/kube-controller-manager" ] || skip "no control plane; conformance/install-peers.sh control-plane"

# Issues a certificate from the test CA. The policy identifies the client by its common name.
certificate() { # file common-name
  openssl req -newkey rsa:2048 -nodes -subj "/O=system:masters/CN=$2" -keyout "$work/$1.key" -out "$work/$1.csr" 2>/dev/null
  openssl x509 -req -in "$work/$1.csr" -CA "$work/ca.pem" -CAkey "$work/ca.key" -CAcreateserial -days 2 \
    -extfile <(printf 'subjectAltName=IP:127.0.0.1,DNS:localhost') -out "$work/$1.pem" 2>/dev/null
}

credentials
certificate gateway gateway
certificate apiserver-etcd kube-apiserver-etcd-client
certificate backup backup-job
read -r client peer front api manager <<<"$(ports 5)"
member etcd "$client" "$peer" "$etcd"
"$forebay" policy default --for kubernetes >"$work/policy.yaml"
start gateway "$forebay" gateway --endpoints "http://127.0.0.1:$client" --policy "$work/policy.yaml" \
  --listen-client-urls "https://127.0.0.1:$front" --cert-file "$work/gateway.pem" --key-file "$work/gateway.key" \
  --trusted-ca-file "$work/ca.pem" --client-cert-auth --watch-progress-notify-interval=5s
apiserver kube "https://127.0.0.1:$front" "$api" --etcd-cafile "$work/ca.pem" --etcd-certfile "$work/apiserver-etcd.pem" \
  --etcd-keyfile "$work/apiserver-etcd.key"
cat >"$work/manager.yaml" <<YAML
apiVersion: v1
kind: Config
clusters: [{name: here, cluster: {server: "https://127.0.0.1:$api", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {client-certificate: "$work/admin.pem", client-key: "$work/admin.key"}}]
contexts: [{name: here, context: {cluster: here, user: admin}}]
current-context: here
YAML
start manager "$peers/kubernetes/kube-controller-manager" --kubeconfig "$work/manager.yaml" --leader-elect=true \
  --authentication-skip-lookup --bind-address 127.0.0.1 --secure-port "$manager" --cert-dir "$work/certs"

if python3 "$here/load.py" "$api" "https://127.0.0.1:$front" "$work" && kill -0 "${started[-1]}"; then
  echo "ok: the policy for Kubernetes"
else
  echo "failed: the policy for Kubernetes" >&2
  tail -n 30 "$work"/*.log >&2
  exit 1
fi
