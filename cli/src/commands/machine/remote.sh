#!/bin/sh
# Runs as root on a new machine, for `rialto machine add`.
#
# It reads one request per line from standard input: `describe`, `install BYTES`, followed by the Debian package or the
# archive, `start`, `join TOKEN`, `trust KEY`, `authorize` or `equip`. Each response is a line that starts with @rialto.
# All other output explains a failure.
# Only built-in commands handle the token, so it never appears in a command line.
set -u
umask 022
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH DEBIAN_FRONTEND=noninteractive
work='' stopped=''
# The systemctl command that ends the peer that an installation starts. That peer has founded a cluster of its own.
undo=''

respond() { printf '@rialto %s\n' "$*"; }

is_running() { systemctl is-active --quiet rialtod </dev/null; }

finish() {
  trap '' HUP PIPE TERM
  [ -z "$work" ] || rm -rf "$work"
  [ -z "$stopped" ] || systemctl start rialtod </dev/null >/dev/null 2>&1
  # shellcheck disable=SC2086 # It may hold an option.
  if [ -n "$undo" ] && ! systemctl $undo rialtod </dev/null >/dev/null 2>&1 && is_running; then
    echo "rialtod still runs there, as a cluster of its own; stop it with: systemctl disable --now rialtod"
  fi
  work='' stopped='' undo=''
}

fail() {
  finish
  respond failed "$*"
  exit 1
}

trap finish EXIT
trap 'exit 1' HUP PIPE TERM

# Exports the variables that the service gets. The file has the syntax of systemd, so the shell must not run it.
read_settings() {
  [ -r /etc/default/rialtod ] || return 0
  while IFS='= ' read -r name value || [ -n "$name" ]; do
    case $value in \"*\" | \'*\') value=${value#?} value=${value%?} ;; esac
    case $name in *[!A-Z_]*) ;; RIALTO_*) export "$name=$value" ;; esac
  done </etc/default/rialtod
}

has() { command -v "$1" >/dev/null; }

# Collects a program's output before printing it. A package manager that wrote to a lost connection would die halfway.
to_the_end() {
  output=$("$@" 2>&1 </dev/null 9>&-)
  code=$?
  printf '%s\n' "$output"
  return $code
}

apt_get() { to_the_end apt-get -q -y -o DPkg::Lock::Timeout=300 -o Dpkg::Options::=--force-confold "$@"; }

# A new machine may have no package lists yet.
apt_install() { apt_get --no-remove install "$@" || { apt_get update && apt_get --no-remove install "$@"; }; }

describe() {
  if has rialtod; then
    # Root may have a context for another cluster.
    respond machines "$(read_settings && RIALTO_CONTEXT=default timeout 20 rialto -o json machine ls 2>/dev/null </dev/null)"
  else
    respond absent
  fi
}

install_package() {
  work=$(mktemp -d) || fail "cannot create a temporary directory"
  chmod 755 "$work"
  head -c "$1" >"$work/package" || fail "cannot store the package"
  # These are the first bytes of a gzip file.
  if [ "$(od -An -tx1 -N2 "$work/package")" = ' 1f 8b' ]; then install_archive; else install_debian; fi
  finish
  respond installed
}

install_archive() {
  for program in tar gzip; do
    command -v "$program" >/dev/null || fail "$program is missing; install it there, and repeat the command"
  done
  mkdir "$work/archive"
  tar -xzf "$work/package" -C "$work/archive" --strip-components 1 --no-same-owner </dev/null ||
    fail "cannot unpack the archive"
  [ -f "$work/archive/install.sh" ] || fail "the archive has no install.sh; give rialto-VERSION-linux-$architecture.tar.gz"
  # The directory may forbid running programs. The peer starts when it has joined.
  to_the_end sh "$work/archive/install.sh" --no-start || fail "cannot install the archive"
}

install_debian() {
  [ "$format" = deb ] || fail "the machine needs the archive rialto-VERSION-linux-$architecture.tar.gz"
  file=$work/rialto.deb
  mv "$work/package" "$file"
  found=$(dpkg-deb --show --showformat "\${Package} for \${Architecture}" "$file") ||
    fail "the file is not a Debian package or an archive"
  [ "$found" = "rialto for $architecture" ] || fail "the package is $found, but the machine needs rialto for $architecture"
  if ! command -v rialtod >/dev/null; then
    undo='disable --now'
  elif ! is_running; then
    undo=stop
  fi
  apt_install "$file" || fail "cannot install the package"
}

# Usage: install_program PROGRAM DEBIAN_PACKAGE RPM_PACKAGE ARCH_PACKAGE
# Prints the name of the program if it is still missing.
install_program() {
  if has "$1"; then
    return
  elif dpkg --status dpkg && has apt-get; then
    apt_install --no-install-recommends "$2"
  elif has dnf; then
    to_the_end dnf -y install "$3"
  elif has zypper; then
    to_the_end zypper --non-interactive install "$3"
  elif has pacman; then
    to_the_end pacman -S --needed --noconfirm "$4"
  fi >/dev/null 2>&1
  has "$1" || printf '%s ' "$1"
}

# The Debian package only recommends these programs, and apt skips a recommendation that its lists do not have.
install_backup_programs() {
  respond missing "$(install_program restic restic restic restic; install_program ssh openssh-client openssh-clients openssh)"
}

start_peer() {
  systemctl enable --now rialtod </dev/null || fail "the service does not start; see journalctl -u rialtod there"
  respond started
}

# The group gives nothing to a user who could already run this script as root.
authorize_user() {
  user=${SUDO_USER:-root}
  if [ "$user" = root ] || id -nG -- "$user" | tr ' ' '\n' | grep -qx rialto; then
    respond authorized
    return
  fi
  usermod -aG rialto -- "$user" </dev/null || fail "cannot add $user to the group rialto; connect as root"
  respond authorized "$user"
}

join_cluster() {
  rialtod --help | grep -q 'rialtod join' || fail "the installed rialtod is too old; replace it with --package"
  if is_running; then stopped=yes; fi
  systemctl stop rialtod </dev/null || fail "cannot stop the service rialtod"
  id=$(printf '%s\n' "$1" | (read_settings && RIALTO_LOG=error exec rialtod join)) || fail "cannot join the cluster"
  stopped=''
  systemctl enable --now rialtod </dev/null || fail "the machine is admitted, but its service does not start; see journalctl -u rialtod there"
  respond joined "$id"
}

trust_key() {
  keys=$(read_settings && echo "${RIALTO_UPGRADE_KEYS:-/etc/rialto/upgrade-keys}")
  if ! grep -qsxF -e "$1" "$keys"; then
    # The last line may lack its line feed.
    { mkdir -p "${keys%/*}" && { [ -z "$(tail -c 1 "$keys" 2>/dev/null)" ] || echo >>"$keys"; } &&
      printf '%s\n' "$1" >>"$keys"; } || fail "cannot write $keys"
  fi
  respond trusted "$keys"
}

# Other distributions offer dpkg as a tool, with an empty database. A machine that has the archive's files keeps that
# format, because they would override those of the package.
if dpkg --status dpkg >/dev/null 2>&1 && command -v apt-get >/dev/null && [ ! -e /usr/local/bin/rialto-uninstall ]; then
  format=deb
  architecture=$(dpkg --print-architecture)
else
  format=archive
  architecture=$(uname -m)
  case $architecture in x86_64) architecture=amd64 ;; aarch64) architecture=arm64 ;; esac
fi
[ -d /run/systemd/system ] || fail "systemd is not running; install rialtod there and run rialtod --join TOKEN"
respond architecture "$architecture"
respond format "$format"

exec 9>/run/rialto-machine-add.lock
while read -r request argument; do
  # The script of an interrupted command may still be installing, and then stops the peer.
  ! has flock || flock -w 900 9 || fail "another rialto machine add is still changing this machine"
  case $request in
    describe) describe ;;
    install) install_package "$argument" ;;
    start) start_peer ;;
    join) join_cluster "$argument" ;;
    trust) trust_key "$argument" ;;
    authorize) authorize_user ;;
    equip) install_backup_programs ;;
    *) fail "unknown request" ;;
  esac
  ! has flock || flock -u 9
done
