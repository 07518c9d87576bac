#!/bin/sh
# Installs or upgrades Rialto from the archive that contains this script. It checks the machine before it changes
# anything, and it downloads nothing.
set -eu
umask 022
callers_path=$PATH
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
architecture=@ARCH@
program=/usr/local/bin/rialtod
# The new program is tried here, because the archive's directory may forbid running programs.
candidate=/usr/local/bin/.rialtod.new
# The list of the installed files, for the next upgrade and for rialto-uninstall.
manifest=/usr/local/share/rialto/installed-files
joins='' starts=yes downgrades='' token='' stopped=''

usage() {
  cat <<'TEXT'
Usage: install.sh [--join] [--no-start] [--allow-downgrade]

Installs Rialto in /usr/local, and starts the peer now and at every boot. Without --join, a new
machine creates a cluster of its own. An upgrade keeps the tasks running, and keeps the configuration.

  --join             Join a cluster. The token from `rialto invite create` comes from standard input,
                     or from the variable RIALTO_JOIN.
  --no-start         Do not enable, start or restart the peer, for example in a machine image.
  --allow-downgrade  Replace a newer version.

To uninstall, run /usr/local/bin/rialto-uninstall.
TEXT
}

say() { echo "install.sh: $*"; }

fail() {
  say "$*" >&2
  exit 1
}

fail_usage() {
  say "$*; see install.sh --help" >&2
  exit 2
}

has() { command -v "$1" >/dev/null; }

is_running() { systemctl is-active --quiet rialtod.service; }

finish() {
  rm -f "$candidate" "$candidate.link"
  [ -z "$stopped" ] || systemctl start rialtod.service
}

# Prints the command that installs the peer's dependencies, for each package manager that the machine has, or else for all.
dependency_commands() {
  commands='apt-get install nftables e2fsprogs ca-certificates libseccomp2 libgcc-s1
dnf install nftables e2fsprogs ca-certificates libseccomp libgcc
zypper install nftables e2fsprogs ca-certificates-mozilla libseccomp2 libgcc_s1
pacman -S --needed nftables e2fsprogs ca-certificates libseccomp gcc-libs'
  usable=$(echo "$commands" | while read -r manager rest; do ! has "$manager" || echo "$manager $rest"; done)
  echo "${usable:-$commands}" | sed 's/^/  /'
}

fail_for_lack_of() {
  fail "this machine lacks $1. Nothing was installed. Install the dependencies, and try again:
$(dependency_commands)"
}

has_certificates() {
  for bundle in /etc/ssl/certs/ca-certificates.crt /etc/ssl/ca-bundle.pem /etc/ssl/cert.pem \
    /etc/pki/tls/certs/ca-bundle.crt /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem; do
    [ ! -s "$bundle" ] || return 0
  done
  return 1
}

check_machine() {
  found=$(uname -sm)
  case $architecture:$found in
    'amd64:Linux x86_64' | 'arm64:Linux aarch64') ;;
    *) fail "this archive is for Linux on $architecture, but this machine is $found" ;;
  esac
  [ ! -e /usr/bin/rialtod ] ||
    fail "a package has installed /usr/bin/rialtod, which this archive would hide; upgrade that package, or remove it first"
  [ -z "$starts" ] || [ -d /run/systemd/system ] ||
    fail "systemd is not running; use --no-start to install only the files"
  missing=''
  for tool in nft mke2fs e2fsck resize2fs; do
    has "$tool" || missing="${missing:+$missing, }$tool"
  done
  [ -z "$missing" ] || fail_for_lack_of "$missing"
  has_certificates || say "warning: found no CA certificates, which HTTPS registries need; install ca-certificates" >&2
}

# Copies the new program beside the installed one, and checks that it runs and is not older.
check_program() {
  install -D -m 755 bin/rialtod "$candidate" || fail "cannot write to /usr/local/bin. Nothing was installed."
  if ! new=$(LC_ALL=C LD_BIND_NOW=1 "$candidate" --version 2>&1); then
    echo "$new" >&2
    case $new in *libseccomp* | *libgcc*) fail_for_lack_of "a library" ;; esac
    fail "rialtod does not run here; it needs a 64-bit system with glibc 2.34 and libseccomp 2.5, or later ones"
  fi
  old=$("$program" --version 2>/dev/null) || return 0
  [ -n "$downgrades" ] || printf '%s\n' "$old" "$new" | cut -d ' ' -f 2 | sort -V -C ||
    fail "the installed $old is newer than $new, which may not read its data; --allow-downgrade installs it anyway"
}

# Only built-in commands handle the token, so it never appears in a command line.
read_token() {
  [ -z "$token" ] || return 0
  [ ! -t 0 ] || printf "Token from 'rialto invite create': " >&2
  read -r token || true
  case $token in
    rialto1.*) ;;
    *) fail "standard input has no token; 'rialto invite create' on a member prints one" ;;
  esac
}

destination_of() {
  case $1 in
    etc/*) echo "/$1" ;;
    *) echo "/usr/local/$1" ;;
  esac
}

# `install` creates new files, so they get root as their owner and the SELinux label of their directory.
install_files() {
  files=$(printf '%s\n' lib/systemd/network/* lib/systemd/system/*.service lib/systemd/system/*.d/*
    printf '%s\n' share/*/*/* etc/NetworkManager/conf.d/*)
  earlier=$(cat "$manifest" 2>/dev/null) || true
  current=$(for file in $files bin/rialto bin/rialtod; do destination_of "$file"; done)
  # If the installation is interrupted, rialto-uninstall still finds the files of both versions.
  mkdir -p "${manifest%/*}"
  printf '%s\n' "$current" ${earlier:+"$earlier"} >"$manifest"
  install -m 755 bin/rialto-uninstall /usr/local/bin
  for file in $files; do
    install -D -m 644 "$file" "$(destination_of "$file")"
  done
  [ -e /etc/rialto/rialtod.toml ] || install -D -m 644 etc/rialto/rialtod.toml /etc/rialto/rialtod.toml

  # A rename leaves the old program to the processes that run it. Tasks may bind-mount the CLI, so the link is a hard one.
  ln -f "$candidate" "$candidate.link"
  sync "$candidate"
  mv -f "$candidate.link" /usr/local/bin/rialto
  mv -f "$candidate" "$program"

  echo "$earlier" | grep -vxF "$current" | while read -r obsolete; do rm -f "$obsolete"; done
  echo "$current" >"$manifest"
  # Without its default label, SELinux does not let systemd start the program.
  ! has restorecon || restorecon -f "$manifest" || say "warning: restorecon has failed" >&2
}

# The peer gives its socket to this group.
create_group() {
  groupadd --force --system rialto ||
    say "warning: cannot create the group rialto, so only root can use the peer's socket" >&2
}

reload_services() {
  [ -d /run/systemd/system ] || return 0
  systemctl daemon-reload
  # These programs must know which interfaces are Rialto's. A reload keeps their connections.
  udevadm control --reload 2>/dev/null || true
  nmcli general reload conf 2>/dev/null || true
}

# Exports the variables that the service gets. The file has the syntax of systemd, so the shell must not run it.
read_settings() {
  [ -r /etc/default/rialtod ] || return 0
  while IFS='= ' read -r name value || [ -n "$name" ]; do
    case $value in \"*\" | \'*\') value=${value#?} value=${value%?} ;; esac
    case $name in *[!A-Z_]*) ;; RIALTO_*) export "$name=$value" ;; esac
  done </etc/default/rialtod
}

join_cluster() {
  if is_running; then
    stopped=yes
    systemctl stop rialtod.service
  fi
  printf '%s\n' "$token" | (read_settings && RIALTO_LOG=error exec "$program" join) >/dev/null ||
    fail "Rialto is installed, but this machine has not joined; remove the cause, and repeat the command"
  stopped=''
  say "this machine is a member of the token's cluster"
}

start_peer() {
  if [ -z "$is_upgrade" ] || [ -n "$joins" ]; then systemctl --quiet enable rialtod.service; fi
  if ! is_running && ! systemctl --quiet is-enabled rialtod.service; then
    say "the peer is disabled and was not started; to start it, run 'systemctl enable --now rialtod'"
    return
  fi
  systemctl restart rialtod.service || fail "the peer did not start; see 'journalctl -u rialtod'"
  status=$(systemctl show --property StatusText --value rialtod.service)
  case $status in 'waiting for '*) say "the peer is $status" && return ;; esac
  say "the peer is running; see 'rialto status'"
}

for argument; do
  case $argument in
    --join) joins=yes ;;
    --no-start) starts='' ;;
    --allow-downgrade) downgrades=yes ;;
    -h | --help) usage && exit ;;
    *rialto1.*) fail_usage "every user can read a command line, so --join takes the token from standard input" ;;
    *) fail_usage "unknown argument '$argument'" ;;
  esac
done
if [ -n "${RIALTO_JOIN-}" ]; then
  joins=yes token=$RIALTO_JOIN
  unset RIALTO_JOIN
fi
[ -z "$joins" ] || [ -n "$starts" ] || fail_usage "joining starts the peer, so it cannot be combined with --no-start"

[ "$(id -u)" = 0 ] || fail "run this script as root"
CDPATH='' cd -- "$(dirname -- "$0")"
[ -f bin/rialtod ] || fail "bin/rialtod is not beside this script; unpack the whole archive, and run its install.sh"
check_machine
[ -z "$joins" ] || read_token
is_upgrade=''
[ ! -e "$program" ] || is_upgrade=yes

trap finish EXIT
trap 'exit 1' HUP INT TERM
check_program
install_files
create_group
reload_services
say "installed $new"
case :$callers_path: in
  *:/usr/local/bin:*) ;;
  *) say "note: /usr/local/bin is not in this PATH, so run the CLI as /usr/local/bin/rialto" ;;
esac
[ -z "$joins" ] || join_cluster
[ -z "$starts" ] || start_peer
