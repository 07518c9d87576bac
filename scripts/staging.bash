# shellcheck shell=bash
# What build-deb, build-archive and build-dist share: their options, and the files that every installation has.

umask 022
source=$(realpath "$(dirname "$0")/..")
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

fail() {
  echo "${0##*/}: $*" >&2
  exit 1
}

commit() { TZ=UTC git -C "$source" log -1 --abbrev=7 --date=format-local:%Y%m%d%H%M%S --format="$1" 2>/dev/null; }
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(commit %ct || date +%s)}

native=$(uname -m)
native=${native/x86_64/amd64}
native=${native/aarch64/arm64}
arch=$native version='' licenses='' compresses=yes

# Sets the variables above from the options, and `programs` and `out` from the two directories.
# shellcheck disable=SC2034 # The calling script reads them.
read_arguments() {
  local usage="usage: scripts/${0##*/} [--arch ARCH] [--version V] [--licenses FILE] [--uncompressed] PROGRAMS_DIR OUT_DIR"
  while [[ ${1-} = -* ]]; do
    case $1 in
      --arch) arch=${2:?$usage} && shift ;;
      --version) version=${2:?$usage} && shift ;;
      --licenses) licenses=${2:?$usage} && shift ;;
      --uncompressed) compresses='' ;;
      *) fail "$usage" ;;
    esac
    shift
  done
  (($# == 2)) || fail "$usage"
  programs=$1 out=$2
}

# Fails unless the file is a program for the architecture.
check_program() {
  local machine
  case $arch in
    amd64) machine=X86-64 ;;
    arm64) machine=AArch64 ;;
    *) fail "unsupported architecture '$arch'; use amd64 or arm64" ;;
  esac
  [[ -x $1 ]] || fail "$1 is missing; 'make deb' and 'make dist' build the programs before they package them"
  [[ $(LC_ALL=C readelf --file-header "$1") = *"$machine"* ]] || fail "$1 is not a program for $arch"
}

# Runs a program of the architecture.
run() {
  local emulator=()
  [[ $arch = "$native" ]] || emulator=("$source/scripts/cross" "$arch" run)
  "${emulator[@]}" "$@"
}

version_of() { run "$1" --version | cut -d ' ' -f 2; }

libraries_of() { LC_ALL=C readelf --dynamic "$1" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' | sort -u; }

# Usage: newest_symbol_version GLIBC|GCC PROGRAM
# Prints the newest version of that library's symbols that the program needs, such as 2.34.
newest_symbol_version() { LC_ALL=C readelf --version-info "$2" | sed -n "s/.*Name: $1_\([0-9.]*\) .*/\1/p" | sort -V | tail -n 1; }

# Writes the standard input to a file, and creates its directory.
put() { install -D -m 644 /dev/stdin "$1"; }

# Usage: stage_program PREFIX
# Copies rialtod to PREFIX/bin, and writes its manual pages and other data to PREFIX/share.
stage_program() {
  local bin=$1/bin share=$1/share generator name command
  check_program "$programs/rialtod"
  install -D -t "$bin" "$programs/rialtod"
  # A task may bind-mount the CLI, and the checks of bind mounts would refuse a symbolic link.
  ln "$bin"/{rialtod,rialto}

  run "$bin/rialto" man "$share/man/man1"
  run "$bin/rialtod" generate man | put "$share/man/man8/rialtod.8"
  gzip -9n "$share"/man/man?/*
  for generator in 'rialto completion' 'rialtod generate'; do
    read -r name command <<<"$generator"
    run "$bin/$name" "$command" bash | put "$share/bash-completion/completions/$name"
    run "$bin/$name" "$command" zsh | put "$share/zsh/site-functions/_$name"
    run "$bin/$name" "$command" fish | put "$share/fish/vendor_completions.d/$name.fish"
  done
  put "$share/rialto/prometheus/alerts.yml" <"$source/packaging/prometheus/alerts.yml"
  [[ -z $licenses ]] || gzip -9n <"$licenses" | put "$share/doc/rialto/third-party-licenses.gz"
}

# Usage: stage_systemd DIR BIN
# Writes the units, their drop-ins and the network files to DIR. The units run the program in the directory BIN.
stage_systemd() {
  local file
  for file in rialtod{,-tasks,-shutdown}.service; do
    sed "s|/usr/local/bin/|$2/|g" "$source/packaging/$file" | put "$1/system/$file"
  done
  for file in {service,mount}.d/50-rialto.conf; do
    put "$1/system/$file" <"$source/packaging/50-rialto.conf"
  done
  put "$1/system/rialtod-shutdown.service.d/50-rialto.conf" <"$source/packaging/50-rialto-exempt.conf"
  for file in 05-rialto.link 05-rialto.network; do
    put "$1/network/$file" <"$source/packaging/network/$file"
  done
}

# Usage: pack NAME
# Writes the directory NAME of the root into a reproducible archive, and prints its path.
pack() {
  local archive=$out/$1.tar${compresses:+.gz}
  mkdir -p "$out"
  tar --create --file "$archive" ${compresses:+--use-compress-program='gzip -n'} --directory "$root" \
    --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner "$1"
  echo "$archive"
}
