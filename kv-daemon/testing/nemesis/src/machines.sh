#!/usr/bin/env bash
# Hosts, disks and processes for the operator's commands. They exist only in the namespaces of one round.
#
# Host N has the address 10.77.0.N. A machine has a disk with its data in disks/MACHINE/data, and perhaps a volume
# for the values. A process is named after its host.

set -o pipefail

# Runs the command $1 with the variables that earlier commands have saved.
run() {
  # shellcheck source=/dev/null
  [[ ! -e variables ]] || . ./variables
  eval "$1"
}

# Runs the command $2 in the background, until `end` waits for its number $1.
begin() {
  run "$2" &
  pids[$1]=$!
}
end() { wait "${pids[$1]}"; }

# Waits until the command succeeds, for a minute at most.
await() {
  for _ in {1..1200}; do
    "$@" && return
    sleep 0.05
  done
  return 1
}

on() { nsenter --net="/run/netns/$1" "${@:2}"; }

make_network() {
  mkdir -p disks logs && mount -t tmpfs none disks && mount -t tmpfs none /run &&
    ip link set lo up && ip link add switch address 02:00:00:00:00:fe up type bridge &&
    ip address add 10.77.0.254/24 dev switch
}

make_host() {
  ip netns add "$1" && ip link add "port$1" master switch up type veth peer name eth0 netns "$1" &&
    on "$1" sh -c "ip link set lo up && ip link set eth0 up && ip address add 10.77.0.$1/24 dev eth0"
}

# Packets from host $1 to the other hosts named go to an Ethernet address that nobody has.
cut_links() { printf 'neigh replace 10.77.0.%s lladdr 02:00:00:00:00:00 dev eth0\n' "${@:2}" | on "$1" ip -batch -; }
mend_links() { printf 'neigh delete 10.77.0.%s dev eth0\n' "${@:2}" | on "$1" ip -batch -; }

make_plain_disk() { mkdir "disks/$1" && mount -t tmpfs -o size=128m none "disks/$1"; }
make_disk_and_volume() { make_plain_disk "$1" && make_plain_disk "$1.volume" && mount_volume "$1"; }
make_loop_disk() {
  mkdir "disks/$1" && truncate -s 128M "disks/$1.image" &&
    mkfs.ext4 -q -m 0 -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 "disks/$1.image" && mount_image "$1"
}
mount_image() { mount -o loop,commit=600 "disks/$1.image" "disks/$1"; }
mount_volume() { mkdir -p "disks/$1/data/values" && mount --bind "disks/$1.volume" "disks/$1/data/values"; }
unmount_volume() { umount --lazy "disks/$1/data/values"; }
has_stamp() { ls "disks/$1.volume"/STAMP-*; }
copy_volume() { cp -a "disks/$1.volume" "disks/$1.old"; }
mount_copy() { unmount_volume "$1" && mount --bind "disks/$1.old" "disks/$1/data/values"; }
drop_copy() { unmount_volume "$1" && rm -r "disks/$1.old" && mount_volume "$1"; }

# Keeps only what has reached the device. The process must be dead.
drop_page_cache() { await copy_image "$1" && umount "disks/$1" && mv "disks/$1.copy" "disks/$1.image" && mount_image "$1"; }
# The kernel may write meanwhile.
copy_image() { cp "disks/$1.image" "disks/$1.copy" && cmp -s "disks/$1.image" "disks/$1.copy"; }

wipe() {
  [[ ! -d disks/$1.volume ]] || { unmount_volume "$1" && find "disks/$1.volume" -mindepth 1 -delete; } || return
  find "disks/$1" -mindepth 1 -delete && { [[ ! -d disks/$1.volume ]] || mount_volume "$1"; }
}

# Replaces the data of machine $1 with the directory $2.
put_back() { wipe "$1" && mkdir -p "disks/$1/data" && cp -a "$2/." "disks/$1/data" && rm -r "$2" && sync -f "disks/$1"; }

# Deletes the file at the place $2 among those that match $3.
delete_file() {
  local files
  mapfile -t files < <(find "disks/$1/data" -type f -path "$3" | sort)
  ((${#files[@]} == 0)) || rm -fv "${files[$2 % ${#files[@]}]}"
}

fill() { cat /dev/zero >"$1/filler" 2>/dev/null || true; }

# Runs the command after $1 and $2 for the machine $1 on the host $2. Its exit code goes to $2.exit and to `exits`.
start() {
  rm -f "$2.exit" "$2.pid"
  {
    KV_DEFAULT_DATA_DIR=disks/$1/default nsenter --net="/run/netns/$2" "${@:3}" &
    echo $! >"$2.pid"
    wait $!
    code=$?
    echo "$1 $code" >>exits
    echo $code >"$2.exit"
  } </dev/null &>>"logs/$1.log" &
  await test -s "$2.pid"
}

is_running() { [[ -s $1.pid && ! -s $1.exit ]]; }
has_ended() { ! is_running "$1"; }

# Both send the signal $1 to the processes on the other hosts named.
signal() { for host in "${@:2}"; do has_ended "$host" || kill "-$1" "$(<"$host.pid")" 2>/dev/null || true; done; }
stop() { signal "$@" && for host in "${@:2}"; do await has_ended "$host" || return; done; }
