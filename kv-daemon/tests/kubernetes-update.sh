#!/usr/bin/env bash
# Tests deploy/kubernetes.yaml and deploy/kubernetes-update against the real API server and controllers, while a client
# writes. A loop stands in for the kubelet, and runs each pod as a kv-daemon with its own address in a network namespace.
# Needs kube-apiserver, kube-controller-manager, kubectl, curl, openssl, ip, unshare and the git history.
#
#   kubernetes-update.sh target/release/kv-daemon [THE KV-DAEMON OF 0.2.0]
set -euo pipefail
if [[ -z ${IN_NAMESPACE:-} ]]; then
  IN_NAMESPACE=1 exec unshare --map-root-user --net "$0" "$@"
fi
daemon=$(realpath "$1") old_daemon=$(realpath "${2:-$1}")
deploy=$(realpath "$(dirname "$0")/../deploy")
dir=$(mktemp -d)
cd "$dir"
export KUBECONFIG=$dir/config KUBECACHEDIR=$dir/cache no_proxy='*' NO_PROXY='*'

finish() {
  local code=$?
  [[ $code == 0 ]] || tail -n 3 ./*.log
  { for pid in $(jobs -p) $(cat ./*.pid); do kill -9 "$pid" || true; done && wait; } 2>/dev/null
  rm -rf "$dir"
  exit $code
}
trap finish EXIT

fail() { echo "FAILED: $*" && exit 1; }

wait_until() {
  local deadline=$((SECONDS + 300))
  until "$@" &>/dev/null; do
    ((SECONDS < deadline)) || fail "timed out: $*"
    sleep 0.5
  done
}

address() { echo "10.1.0.$((${1#kv-} + 10))"; }
is_running() { [[ -s $1.pid ]] && kill -0 "$(<"$1.pid")" 2>/dev/null; }
is_ready() { curl -sf -m 3 -o /dev/null "$(address "$1"):9001/readyz"; }

# The image `broken` does not start, nor does a pod with a file `.down`. A file `.slow` keeps a pod terminating.
run_pod() {
  local name=$1 image=$2 node=$3 deleted_at=$4 program=$daemon state='{"waiting": {}, "running": null}' ready=False
  if [[ -z $node ]]; then
    kubectl create --raw "/api/v1/namespaces/default/pods/$name/binding" -f - \
      <<<"{\"metadata\": {\"name\": \"$name\"}, \"target\": {\"name\": \"machine\"}}"
    rm -f "$name.status"
    return
  fi
  if [[ $deleted_at ]]; then
    if [[ -e $name.slow ]]; then
      return
    elif is_running "$name"; then
      for other in kv-{0,1,2}; do
        [[ $other == "$name" ]] || is_running "$other" || echo "$name was stopped while $other was down" >>outages
      done
      kill "$(<"$name.pid")"
      wait "$(<"$name.pid")"
    fi
    kubectl delete pod "$name" --force --wait=false
    return
  fi
  [[ $image != *:0.2.0 ]] || program=$old_daemon
  if ! is_running "$name" && [[ $image != broken && ! -e $name.down ]]; then
    "$program" --id "$name" --host "$(address "$name")" --insecure --metrics-port 9001 --data-dir "$name" \
      --peers 10.1.0.10:8001,10.1.0.11:8001,10.1.0.12:8001 </dev/null &>>"$name.log" &
    echo $! >"$name.pid"
  fi
  ! is_running "$name" || state='{"waiting": null, "running": {"startedAt": "2026-01-01T00:00:00Z"}}'
  ! is_ready "$name" || ready=True
  [[ -e $name.status && $(<"$name.status") == "$state $ready" ]] && return
  kubectl patch pod "$name" --subresource status --type merge -p "{\"status\": {\"phase\": \"Running\",
    \"podIP\": \"$(address "$name")\", \"conditions\": [{\"type\": \"Ready\", \"status\": \"$ready\"}],
    \"containerStatuses\": [{\"name\": \"kv\", \"state\": $state}]}}" && echo "$state $ready" >"$name.status"
}

kubelet() {
  set +e
  while sleep 1; do
    while IFS=, read -r name image node deleted_at; do
      run_pod "$name" "$image" "$node" "$deleted_at"
    done < <(kubectl get pods -o "jsonpath={range .items[*]}{.metadata.name},{.spec.containers[0].image},\
{.spec.nodeName},{.metadata.deletionTimestamp}{'\n'}{end}")
  done
}

write() {
  local i=0
  while [[ ! -e stop-writing ]] && sleep 0.2; do
    i=$((i + 1))
    ! curl -sf -m 3 -X PUT -d $i -o /dev/null "$(address $((i % 3))):8001/kv/$i" || echo $i >>acknowledged
  done
}

apply() { sed "s|image: .*|image: $1|" "$deploy/kubernetes.yaml" | kubectl apply -f - >/dev/null; }
update() { "$deploy/kubernetes-update" | tee update.out; }
untouched() { kubectl get pods -o "jsonpath={.items[?(@.spec.containers[0].image=='$1')].metadata.name}"; }

# The update must give up for the reason $1, and leave $3 pods with the image $2.
expect_stop() {
  ! WAIT_SECONDS=20 update || fail "the update has not stopped"
  [[ $(tail -n 1 update.out) == "waiting for "*"$1" ]] || fail "the update has stopped for another reason"
  [[ $(untouched "$2" | wc -w) == "$3" ]] || fail "the pods with $2 are: $(untouched "$2")"
}

ip link set lo up
for i in 1 10 11 12; do ip address add "10.1.0.$i/32" dev lo; done
token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" >tokens
openssl genrsa -out key.pem 2048 2>/dev/null
"$daemon" --port 2379 --data-dir store &>store.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 10.1.0.1 \
  --cert-dir certs --token-auth-file tokens --service-account-key-file key.pem \
  --service-account-signing-key-file key.pem --service-account-issuer test --service-cluster-ip-range 10.0.0.0/24 \
  --disable-admission-plugins ServiceAccount &>api.log &
{
  kubectl config set-cluster test --server https://127.0.0.1:6443 --certificate-authority certs/apiserver.crt
  kubectl config set-credentials test --token "$token"
  kubectl config set-context test --cluster test --user test
  kubectl config use-context test
} >/dev/null
wait_until kubectl get --raw /readyz
kube-controller-manager --kubeconfig config --controllers statefulset,disruption --leader-elect=false \
  --secure-port 0 &>controllers.log &
kubelet &>kubelet.log &

echo "== the manifest of 0.2.0"
git -C "$deploy" show 77395765:./kubernetes.yaml | kubectl apply -f - >/dev/null
for name in kv-{0,1,2}; do wait_until is_ready "$name"; done
write &
writer=$!

echo "== an upgrade while a pod is down"
touch kv-0.down
kill -9 "$(<kv-0.pid)"
apply new
expect_stop "kv-0 to become ready" kv-daemon:0.2.0 2
rm kv-0.down
update
[[ $(grep '^replacing' update.out | tail -n 1) == *"the leader" ]] || fail "the leader was not the last"

echo "== an update while a pod is being evicted"
touch kv-0.slow
kubectl delete pod kv-0 --wait=false
apply newer
expect_stop "kv-0 to terminate" new 3
rm kv-0.slow
update

echo "== an image that does not start, and back"
apply broken
expect_stop "to become ready" newer 2
apply newer
update

touch stop-writing
wait $writer
[[ ! -e outages ]] || fail "$(<outages)"
while read -r i; do
  [[ $(curl -sf "$(address 0):8001/kv/$i") == "$i" ]] || fail "the write $i is lost"
done <acknowledged
echo "ok: the majority was kept, and $(wc -l <acknowledged) acknowledged writes are there"
