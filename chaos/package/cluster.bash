# shellcheck shell=bash
# A cluster for the clean machine to join. Its peer m1 and its CLI run in a network namespace that reaches only that
# machine. The calling script sets `programs`, and changes to the work directory.

# shellcheck source=chaos/package/machine.bash
source "$(dirname "$0")/machine.bash"

: "${programs:?}"
peer=''
eval "clean_up_machine() $(declare -f clean_up | tail -n +2)"
clean_up() {
  if [[ -n $peer ]]; then
    kill -KILL "$peer" || true
    wait "$peer" 2>/dev/null || true
    (($1 == 0)) || tail -n 20 "$work/peer.log" >&2
  fi
  clean_up_machine "$1"
}

host=192.0.2.1
# The pattern of a join token.
# shellcheck disable=SC2034
token='rialto1\.[A-Za-z0-9_-]{40}'
outside() { nsenter --target "$peer" --net "$@"; }
rialto() { outside timeout 300 "$programs/rialto" --socket peer.sock "$@" </dev/null; }
# Prints the output of the command, followed by its exit code.
add() {
  local code=0
  rialto machine add -i key "$@" 2>&1 | tee -a add.log || code=$?
  echo "exit $code"
}
peer_process() { inside systemctl show --property MainPID --value rialtod; }

# Creates the clean machine under the name m2.
create_second_machine() {
  create_machine
  echo m2 >"$root/etc/hostname"
  echo "$host m2" >>"$root/etc/hosts"
}

# Lets the key in the file `key` log in to the machine.
allow_ssh() {
  ssh-keygen -q -t ed25519 -N '' -f key
  install -D -m 644 key.pub "$root/etc/ssh/keys"
  install -D -m 644 /dev/stdin "$root/etc/ssh/sshd_config.d/test.conf" <<<$'AuthorizedKeysFile /etc/ssh/keys\nUsePAM no'
  # This keeps the client from reading or changing the settings of the host.
  install -D /dev/stdin bin/ssh <<SH
#!/bin/sh
exec $(command -v ssh) -F /dev/null -o BatchMode=yes -o IdentityAgent=none -o IdentitiesOnly=yes \\
  -o UserKnownHostsFile=known_hosts -o StrictHostKeyChecking=accept-new "\$@"
SH
  PATH=$work/bin:$PATH
}

# Starts m1, and connects it to the running machine.
start_cluster() {
  : >peer.toml
  unshare --net sh -c 'ip link set lo up && exec "$@"' - "$programs/rialtod" --config peer.toml --name m1 --data peer \
    --socket peer.sock --advertise 192.0.2.2 --executor null --dns none --task-range none >peer.log 2>&1 &
  peer=$!
  eventually '*ready*' cat peer.log
  nsenter --target "$init" --net ip link set cable netns "$peer"
  outside ip -batch - <<<$'address add 192.0.2.2/24 dev cable\nlink set cable up'
}
