# shellcheck shell=bash
# A switch that connects native peers to the guest, for the scripts that `boot_beside_peers` starts. The caller sets
# `scratch`, `programs` and `emulator`. The machine mN has the address 10.0.0.N, the guest 10.0.0.100, and the script
# 10.0.0.101.
(($$ == 1)) || { echo "run ${0%-checks} instead" >&2; exit 2; }
: "${programs:?}" "${emulator:?}"

# shellcheck source=chaos/guest/checking.sh
source chaos/guest/checking.sh

# The process that holds the namespaces of each native machine.
holders=()
# How long a command in the guest may take, in seconds.
command_timeout=60
export HOME=$scratch RIALTO_SOCKET=$scratch/m1.sock
rialto() { "$programs/rialto" "$@"; }

create_switch() {
  mount -t tmpfs run /run && ip link set lo up && ip link add switch address 02:00:00:00:00:65 up type bridge &&
    ip address add 10.0.0.101/24 dev switch && ip tuntap add guest mode tap && ip link set guest up master switch
}

# Runs a line of shell in the guest, and fails if it does.
in_guest() {
  timeout "$command_timeout" bash -c 'exec 3<>/dev/tcp/10.0.0.100/23 && cat >&3 && cat <&3' \
    <<<"($1) </dev/null 2>&1; echo \$?; exit" |
    awk 'NR > 1 { print last } { last = $0 } END { exit last != "0" }'
}

# Usage: start_guest QEMU_OPTION...
# Sets `guest` to the emulator's process, and waits for the guest's shell.
# shellcheck disable=SC2034 # The calling script reads it.
start_guest() {
  # The kernel divides processor time among sessions, and the guest must keep up with the native peers.
  setsid "${emulator[@]}" "$@" >>"$scratch/emulator" 2>&1 &
  guest=$!
  eventually in_guest true
}

# Usage: start_native NUMBER FLAG...
start_native() {
  cat /proc/sys/kernel/random/uuid >"$scratch/m$1.boot"
  ip netns add "m$1" &&
    ip link add "port$1" up master switch type veth peer name eth0 address "02:00:00:00:00:0$1" netns "m$1" &&
    printf 'link set lo up\nlink set eth0 up\naddress add 10.0.0.%d/24 dev eth0\n' "$1" | ip -n "m$1" -batch - || return
  # shellcheck disable=SC2016
  nsenter "--net=/run/netns/m$1" unshare --pid --mount-proc --kill-child \
    bash -c 'mount --bind "$0" /proc/sys/kernel/random/boot_id && { "$@" & wait; }' "$scratch/m$1.boot" \
    "$programs/rialtod" --config /dev/null --data "$scratch/m$1" --socket "$scratch/m$1.sock" "${@:2}" \
    >>"$scratch/m$1.log" 2>&1 &
  holders[$1]=$!
  disown
  eventually rialto --socket "$scratch/m$1.sock" status
}

# Notes the ID of a native machine, so that its cgroups are removed at the end.
record_native() {
  rialto --socket "$scratch/m$1.sock" -o json machine ls |
    jq -er ".[] | select(.name == \"m$1\") | .id[:12]" >>"$scratch/peers"
}

# The cable goes first, so that no other machine sees a connection close.
kill_native() { ip link delete "port$1" && kill -9 "${holders[$1]}" && ip netns delete "m$1"; }
