#!/bin/sh
# Runs as root on a new machine, for `rialto machine add`.
#
# It reads one request per line from standard input: `install BYTES`, followed by the Debian package or the archive,
# `join TOKEN` or `trust KEY`. Each response is a line that starts with @rialto. All other output explains a failure.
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

apt_get() { apt-get -q -y -o DPkg::Lock::Timeout=300 -o Dpkg::Options::=--force-confold "$@" </dev/null; }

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
  sh "$work/archive/install.sh" --no-start </dev/null || fail "cannot install the archive"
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
  # A new machine may have no package lists yet.
  apt_get --no-remove install "$file" || { apt_get update && apt_get --no-remove install "$file"; } ||
    fail "cannot install the package"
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
if command -v rialtod >/dev/null; then
  respond machines "$(read_settings && timeout 20 rialto -o json machine ls 2>/dev/null </dev/null)"
else
  respond absent
fi

while read -r request argument; do
  case $request in
    install) install_package "$argument" ;;
    join) join_cluster "$argument" ;;
    trust) trust_key "$argument" ;;
    *) fail "unknown request" ;;
  esac
done
