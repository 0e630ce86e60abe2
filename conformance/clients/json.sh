#!/usr/bin/env bash
# Calls a server's JSON API with curl. Prints one result per line, without values that differ between runs.
# Usage: json.sh ENDPOINT SECONDS [CERTIFICATE]. It keeps a watch idle for SECONDS.
set -euo pipefail

server=$1 seconds=$2 options=(--silent --show-error --fail --max-time 60)
[ -z "${3:-}" ] || options+=(--cacert "$3")
if [[ $server == unix://* ]]; then
  options+=(--unix-socket "${server#unix://}")
  server=http://localhost
fi
prefix=curl-$$/ work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$work"' EXIT

post() { curl "${options[@]}" "$server/v3/$1" --data "$2"; }
encode() { printf %s "$1" | base64 --wrap=0; }
key() { encode "$prefix$1"; }
put() { post kv/put "{\"key\":\"$(key "$1")\",\"value\":\"$(encode "$2")\",\"lease\":\"${3:-0}\"}" >"$work/answer"; }
get() { post kv/range "{\"key\":\"$(key "$1")\"}"; }
# field NAME: the first value of that name in a JSON text.
field() { grep --only-matching --max-count=1 "\"$1\":\"\?[^\",}]*" | head -1 | sed 's/^[^:]*:"\?//'; }
# watch NAME: writes its responses into a file, and returns when the watch is created.
watch() {
  curl "${options[@]}" --no-buffer "$server/v3/watch" --data "{\"create_request\":{\"key\":\"$(key "$1")\"}}" >"$work/$1" &
  until grep --quiet --no-messages created "$work/$1"; do
    kill -0 $!
    sleep 0.05
  done
}
# events NAME COUNT: waits for COUNT events, and prints them.
events() {
  until [ "$(grep --only-matching '"kv":' "$work/$1" | wc -l)" -ge "$2" ]; do sleep 0.05; done
  grep --only-matching '"\(type":"DELETE\|value":"[^"]*\)"' "$work/$1" | sed 's/"//g; s/^type://; s/^value:/PUT /' |
    while read -r type value; do
      echo "$type${value:+ $(base64 --decode <<<"$value")}"
    done | paste --serial --delimiters=, | sed 's/,/, /g'
}

watch quiet
put a 1
put a 2
found=$(get a)
echo "get: $(field value <<<"$found" | base64 --decode) in version $(field version <<<"$found")"

# Keys are written in transactions, because each request starts a curl process.
value=$(encode "$(printf 'x%.0s' {1..1000})")
for first in 0 60; do
  puts=
  for n in $(seq "$first" $((first + 59))); do
    puts+=",{\"requestPut\":{\"key\":\"$(key "list/$(printf %03d "$n")")\",\"value\":\"$value\"}}"
  done
  post kv/txn "{\"success\":[${puts:1}]}" >"$work/answer"
done
keys=0 pages=0 from=$(key list/) revision=0 more=true
while [ "$more" = true ]; do
  post kv/range "{\"key\":\"$from\",\"rangeEnd\":\"$(key list0)\",\"limit\":50,\"revision\":\"$revision\"}" >"$work/page"
  last=$(grep --only-matching '"key":"[^"]*' "$work/page" | tail -1 | cut -d '"' -f 4)
  keys=$((keys + $(grep --only-matching '"key":' "$work/page" | wc -l))) pages=$((pages + 1))
  from=$( (base64 --decode <<<"$last" && printf '\0') | base64 --wrap=0)
  revision=$(field revision <"$work/page") more=$(field more <"$work/page" || true)
done
echo "list: $keys keys in $pages pages"

txn="{\"compare\":[{\"key\":\"$(key txn)\",\"target\":\"VERSION\",\"version\":\"0\"}],
  \"success\":[{\"requestPut\":{\"key\":\"$(key txn)\",\"value\":\"MQ==\"}}],
  \"failure\":[{\"requestRange\":{\"key\":\"$(key txn)\"}}]}"
succeeded() { field succeeded || echo false; }
echo "txn: $(post kv/txn "$txn" | succeeded), $(post kv/txn "$txn" | succeeded)"

grant() { post lease/grant "{\"TTL\":\"$1\"}" | field ID; }
lease=$(grant 6)
put leased 1 "$lease"
for _ in {1..3}; do
  [ "$(post lease/keepalive "{\"ID\":\"$lease\"}" | field TTL)" = 6 ]
  sleep 1
done
kept=$(get leased | field count)
post lease/revoke "{\"ID\":\"$lease\"}" >"$work/answer"
echo "lease: $kept key, then $(get leased | field count || echo 0)"

watch watch
put watch 1
put watch 2
post kv/deleterange "{\"key\":\"$(key watch)\"}" >"$work/answer"
echo "watch: $(events watch 3)"

lock() { post lock/lock "{\"name\":\"$(key lock)\",\"lease\":\"$(grant 60)\"}" | field key; }
held=$(lock)
lock >"$work/second" &
sleep 0.3
echo "lock: the second client waits: $([ -s "$work/second" ] && echo false || echo true)"
post lock/unlock "{\"key\":\"$held\"}" >"$work/answer"
until [ -s "$work/second" ]; do sleep 0.05; done
post lock/unlock "{\"key\":\"$(cat "$work/second")\"}" >"$work/answer"

[ "$SECONDS" -ge "$seconds" ] || sleep $((seconds - SECONDS))
put quiet 1
echo "idle: $(events quiet 1 | sed 's/^PUT //')"
