#!/usr/bin/env bash
# A member comes back at another address under the same name, as pods do, and the gateway has to follow it. First the
# old address refuses connections. Then it is gone, and packets to it get no answer. At last the name has two addresses,
# like that of a headless service, and only one of them changes.
# Needs the programs of install-peers.sh, and root for its own network namespace and hosts file.
# Usage: new-address.sh [FOREBAY]
set -euo pipefail

forebay=${1:-${FOREBAY_BIN:-target/release/forebay}}
if [ -z "${INSIDE:-}" ]; then
  INSIDE=1 exec unshare --net --mount "$0" "$forebay"
fi
etcd=${FOREBAY_PEERS:-$HOME/.cache/forebay-peers}/3.7 work=$(mktemp -d)
trap 'kill -9 $(jobs -p) 2>/dev/null; wait 2>/dev/null; rm -rf "$work"' EXIT
limit=2000
[ -z "${QUIET:-}" ] || limit=1000

ip link set lo up
echo >"$work/hosts"
mount --bind "$work/hosts" /etc/hosts

# Starts the member at an address. A second address is the one to listen on.
start() {
  ip address add "$1/32" dev lo
  printf '127.0.0.1 localhost\n%s member.test\n' "$1" >"$work/hosts"
  "$etcd/etcd" --data-dir "$work/data" --log-level error --listen-client-urls "http://${2:-$1}:2379" \
    --advertise-client-urls http://member.test:2379 >>"$work/member.log" 2>&1 &
  member=$!
}
end_member() {
  kill -9 "$member"
  wait "$member" 2>/dev/null || true
}
start_gateway() {
  "$forebay" gateway --endpoints http://member.test:2379 --listen-client-urls http://127.0.0.1:23790 "$@" \
    >"$work/gateway.log" 2>&1 &
  gateway=$!
}
ask() { "$etcd/etcdctl" --endpoints 127.0.0.1:23790 --command-timeout 2s "$@"; }
milliseconds() { date +%s%3N; }
wait_for_member() {
  "$etcd/etcdctl" --endpoints member.test:2379 --dial-timeout 30s --command-timeout 30s put key direct >/dev/null
}
# Waits until the member takes writes. The gateway must then take one within a second, or two on a busy machine.
# The attempts overlap, because one that was sent to a silent address ends only after two seconds.
write() {
  wait_for_member
  local began took attempts=()
  began=$(milliseconds)
  : >"$work/delays"
  until [ -s "$work/delays" ] || (($(milliseconds) - began > limit)); do
    ask put key "$1" >>"$work/answers" 2>&1 && echo $(($(milliseconds) - began)) >>"$work/delays" &
    attempts+=($!)
    sleep 0.2
  done
  wait "${attempts[@]}" || true
  if ! read -r took <"$work/delays" || ((took > limit)); then
    echo "no write is answered within $limit ms $2"
    cat "$work/answers" "$work/gateway.log"
    exit 1
  fi
  echo "a write is answered after $took ms $2"
}

start 10.99.0.1
start_gateway
write 1 "at first"

end_member
start 10.99.0.2
write 2 "at another address"

# The gateway pauses, so that it cannot notice the silence before the first write arrives.
kill -STOP "$gateway"
ip address delete 10.99.0.2/32 dev lo
end_member
start 10.99.0.3
wait_for_member
kill -CONT "$gateway"
write 3 "when the old address is gone"

kill -9 "$gateway"
wait "$gateway" 2>/dev/null || true
end_member
start 10.99.0.4 0.0.0.0
echo '10.99.0.3 member.test' >>"$work/hosts"
# With this many connections, each address gets some.
start_gateway --connections 24
write 4 "with two addresses"
sleep 1
for address in 10.99.0.3 10.99.0.4; do
  ss -Htn state established dst "$address:2379" | grep . >/dev/null
done

ip address delete 10.99.0.4/32 dev lo
ip address add 10.99.0.5/32 dev lo
printf '127.0.0.1 localhost\n10.99.0.3 member.test\n10.99.0.5 member.test\n' >"$work/hosts"
began=$(milliseconds) early=()
while (($(milliseconds) - began < limit)); do
  ask put key early >/dev/null 2>&1 &
  early+=($!)
  sleep 0.05
done
# Calls use the connections in turn, so these would reach the old address if it were still in use.
for _ in $(seq 48); do
  ask put key 5 >/dev/null
done
wait "${early[@]}" || true
echo "every write is answered from $limit ms after one of two addresses has changed"

echo "ok: the gateway follows a member to new addresses"
