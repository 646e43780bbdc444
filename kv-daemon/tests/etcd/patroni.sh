#!/usr/bin/env bash
# Two instances of PostgreSQL, managed by Patroni through three nodes of raft-kv, with a user and a password.
# Shows that the primary stays when the leader of raft-kv is killed, and that the replica takes over when
# the primary is killed.
# Needs PostgreSQL and `pip install patroni[etcd3,psycopg2-binary]`. Takes about a minute and a half.
#
#   patroni.sh target/debug/kv-daemon [FIRST OF SEVEN PORTS]
set -euo pipefail
daemon=$(realpath "$1") base=${2:-18001} root=
PATH=$PATH:$(printf '%s:' /usr/lib/postgresql/*/bin)
nodes=127.0.0.1:$base,127.0.0.1:$((base + 1)),127.0.0.1:$((base + 2))
# How long the lock of the primary lives, in seconds. Patroni allows no less.
ttl=20
dir=$(mktemp -d)
cd "$dir"
as_user=()
if [[ $EUID == 0 ]]; then
  # PostgreSQL does not run as root.
  chown postgres . && as_user=(setpriv --reuid postgres --regid postgres --clear-groups env "HOME=$dir")
fi

finish() {
  local code=$?
  [[ $code == 0 ]] || tail -n 30 ./*.log
  kill -9 $(jobs -p) 2>/dev/null || true
  kill -QUIT $(head -qn1 pg?/postmaster.pid) 2>/dev/null || true
  sleep 1 && rm -rf "$dir"
  exit $code
}
trap finish EXIT

say() { echo "${SECONDS}s: $*"; }
wait_until() { for _ in $(seq 240); do "$@" &>/dev/null && return; sleep 0.5; done; say "never: $*"; exit 1; }
has_role() { curl -sf -o /dev/null "127.0.0.1:$((base + 3 + $1))/$2"; }
sql() { psql -qAt -h 127.0.0.1 -p $((base + 5 + $1)) -U postgres -c "$2"; }
has_rows() { [[ $(sql "$1" 'select count(*) from t') == "$2" ]]; }
find_primary() { for primary in 0 1; do has_role $primary primary && return; done; }
find_leader() {
  for leader in 0 1 2; do ask "$leader" health | grep '"role":"leader"' && return; done
}
ask() { curl -sf ${root:+-H "Authorization: Bearer $root"} "127.0.0.1:$((base + $1))/$2" "${@:3}"; }

"$(dirname "$daemon")/kv" dev certs certs &>certs.log
for i in 0 1 2; do
  "$daemon" --id "node$i" --port $((base + i)) --peers "$nodes" \
    --peer-cert certs/node.pem --peer-key certs/node-key.pem --peer-ca certs/ca.pem &>"node$i.log" &
  node_pids[i]=$!
done
wait_until find_leader
wait_until ask 0 auth/roles/patroni -X PATCH -d '{"grant":[{"keys":{"prefix":"/service/"},"read":true,"write":true}]}'
ask 0 auth/users -o /dev/null -d '{"name":"patroni","password":"sesame","roles":["patroni"]}'
root=$(ask 0 auth/enable -X POST | grep -o 'kvt\.[^"]*')

for i in 0 1; do
  cat >"pg$i.yml" <<END
scope: demo
name: pg$i
etcd3: { hosts: "$nodes", username: patroni, password: sesame }
restapi: { listen: "127.0.0.1:$((base + 3 + i))", connect_address: "127.0.0.1:$((base + 3 + i))" }
bootstrap:
  dcs: { ttl: $ttl, loop_wait: 2, retry_timeout: 9 }
  initdb: [no-sync]
postgresql:
  listen: "127.0.0.1:$((base + 5 + i))"
  connect_address: "127.0.0.1:$((base + 5 + i))"
  data_dir: $dir/pg$i
  basebackup: [no-sync, checkpoint: fast]
  parameters: { unix_socket_directories: $dir }
  authentication: { superuser: { username: postgres }, replication: { username: replicator } }
END
  "${as_user[@]}" patroni "pg$i.yml" &>"pg$i.log" &
  patroni_pids[i]=$!
done
wait_until find_primary
replica=$((1 - primary))
sql $primary 'create table t as select 1'
wait_until has_rows $replica 1
wait_until has_role $replica replica
say "pg$primary is the primary, and pg$replica follows it"

started=$(sql $primary 'select pg_postmaster_start_time()')
wait_until find_leader
kill -9 "${node_pids[leader]}"
say "killed node$leader, the leader of raft-kv"
for _ in $(seq $((ttl + 5))); do
  sql $primary 'insert into t values (1)'
  sleep 1
done
has_role $primary primary
has_role $replica replica
[[ $(sql $primary 'select pg_postmaster_start_time()') == "$started" ]]
say "pg$primary has stayed the primary for longer than its lock lives, and has taken every write"

wait_until has_rows $replica $((ttl + 6))
kill -9 "${patroni_pids[primary]}" "$(head -n1 pg$primary/postmaster.pid)"
rm pg$primary/postmaster.pid
say "killed pg$primary and its Patroni"
wait_until has_role $replica primary
wait_until sql $replica 'insert into t values (1)'
has_rows $replica $((ttl + 7))
say "pg$replica is the primary, and has all rows"
