# shellcheck shell=bash
# Boots a root file system in QEMU. The emulator and the kernel are Debian's packages, unpacked into target/guest.
# The caller runs in the project's root, and sets SECONDS_MAX, MEMORY and DISK. With PACKAGE, it needs no built programs.

readonly guest=$PWD/chaos/guest target=${CARGO_TARGET_DIR:-$PWD/target}
readonly built=${RIALTO_BINS:-$target/release} packages=$target/guest

skip() {
  echo "guest: skipped: $*"
  printf 'guest\t%s\n' "$*" >>"${RIALTO_SKIP_LOG:-/dev/null}"
  exit 0
}
fail() { echo "guest: $*" >&2; exit 1; }

[[ $(uname -m) = x86_64 ]] || skip "the test needs x86-64"
for program in apt-get dpkg mke2fs strip nft; do
  command -v "$program" >/dev/null || skip "$program is missing; run scripts/setup"
done
for program in rialtod rialto; do
  [[ -n ${PACKAGE-} || -x $built/$program ]] || fail "$built/$program is missing: make build"
done
busybox=$(command -v busybox) || skip "busybox is missing: apt-get install busybox-static"
! ldd "$busybox" >/dev/null 2>&1 || skip "$busybox needs libraries: apt-get install busybox-static"

work=$(mktemp -d)
machine=
# A test that leaves something outside $work redefines this.
clean_up() { :; }
trap '[[ -z $machine ]] || kill -9 "$machine" 2>/dev/null || true; clean_up; rm -rf --one-file-system "$work"' EXIT
trap 'exit 130' INT TERM

# Unpacks packages into a directory, which appears only when it is complete.
unpack() {
  local to=$1 fetched
  shift
  rm -rf "$to" "$to.part"
  mkdir -p "$to.part" "$work/fetched"
  (cd "$work/fetched" && apt-get download -qq "$@" >/dev/null 2>"$work/apt") || return 1
  for fetched in "$work/fetched"/*.deb; do dpkg -x "$fetched" "$to.part"; done
  rm -rf "$work/fetched"
  mv "$to.part" "$to"
}

# Usage: obtain DIRECTORY FUNCTION
# Creates a missing directory with the function. If that fails, root updates the package lists and tries again.
obtain() {
  [[ -d $1 ]] && return
  "$2" "$1" && return
  if ((EUID == 0)); then apt-get update -qq >/dev/null 2>&1 || true; "$2" "$1" && return; fi
  skip "the packages are not available: $(tail -n 1 "$work/apt" 2>/dev/null)"
}

kernel_packages() {
  local name
  name=$(apt-cache depends linux-image-cloud-amd64 2>"$work/apt" | sed -n 's/^ *Depends: \(linux-image-[0-9].*\)/\1/p' | head -n 1)
  [[ -n $name ]] && unpack "$1" "$name"
}

emulator_packages() {
  local names
  mapfile -t names < <(apt-get install -s --no-install-recommends qemu-system-x86 2>"$work/apt" | sed -n 's/^Inst \([^ ]*\).*/\1/p')
  ((${#names[@]})) && unpack "$1" "${names[@]}"
}

obtain "$packages/kernel" kernel_packages
emulator=(qemu-system-x86_64)
if ! command -v "${emulator[0]}" >/dev/null; then
  obtain "$packages/qemu" emulator_packages
  usr=$packages/qemu/usr lib=$packages/qemu/usr/lib/x86_64-linux-gnu
  emulator=(env "LD_LIBRARY_PATH=$lib:$packages/qemu/lib/x86_64-linux-gnu" "QEMU_MODULE_DIR=$lib/qemu"
    "$usr/bin/qemu-system-x86_64" -L "$usr/share/qemu" -L "$usr/share/seabios")
fi

# Usage: use_kernel DIRECTORY
# Makes the guest boot the kernel that is installed or unpacked there.
use_kernel() {
  modules=$(echo "$1"/lib/modules/*)
  release=${modules##*/}
  kernel=$1/boot/vmlinuz-$release
  # Debian 13 compresses the modules.
  suffix=$(sed -n 's/.*virtio_blk\.//p' <(ls "$modules/kernel/drivers/block"))
}
use_kernel "$packages/kernel"

# Usage: give_modules ROOT PATH...
# Copies the kernel's modules at these paths into a root.
give_modules() {
  local root=$1 to=$1/lib/modules/$release part
  shift
  for part; do
    mkdir -p "$to/kernel/$(dirname "$part")"
    cp -r "$modules/kernel/$part" "$to/kernel/$part"
  done
  cp "$modules"/modules.{builtin,order} "$to"
  "$busybox" depmod -b "$root" "$release"
}

give_busybox() {
  mkdir -p "$1/bin" "$1/sbin"
  cp "$busybox" "$1/bin/busybox"
  local name
  for name in $("$busybox" --list); do
    [[ $name = busybox ]] || ln -s busybox "$1/bin/$name"
  done
  # The kernel runs this path.
  ln -s ../bin/busybox "$1/sbin/modprobe"
}

# Usage: give_programs ROOT PROGRAM...
# Copies programs to /usr/bin of a root, with the libraries that they need.
give_programs() {
  local root=$1 program library
  shift
  for program; do
    cp -L "$program" "$root/usr/bin/"
    for library in $(ldd "$program" | grep -o '/[^ ]*'); do
      mkdir -p "$root${library%/*}"
      cp -L -n "$library" "$root$library"
    done
  done
}

# Usage: give_peer_system ROOT SCRIPT PROGRAM...
# Creates a root without swap that can run peers and these programs. It boots into a script of this directory.
give_peer_system() {
  local root=$1 name path
  mkdir -p "$root"/{dev,etc,proc,run,sys,tmp,usr/bin,usr/sbin,var/lib,mnt}
  give_busybox "$root"
  give_modules "$root" net lib drivers/net/veth.ko drivers/net/vxlan fs/overlayfs
  for name in ip nft "${@:3}"; do
    path=$(command -v "$name") || skip "$name is missing; run scripts/setup"
    give_programs "$root" "$path"
    # The peers need the real programs.
    rm -f "$root/bin/$name"
  done
  give_programs "$root" "$built/rialtod"
  strip "$root/usr/bin/rialtod"
  ln "$root/usr/bin/rialtod" "$root/usr/bin/rialto"
  echo 'root:x:0:0:root:/root:/bin/sh' >"$root/etc/passwd"
  echo 'root:x:0:' >"$root/etc/group"
  echo '127.0.0.1 localhost guest' >"$root/etc/hosts"
  : >"$root/etc/resolv.conf"
  : >"$root/etc/no-swap"
  cp "$guest/init" "$root/sbin/init"
  cp "$guest/$2" "$root/usr/sbin/checks"
}

host_suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)

# Creates the root for `give_debian`. The host's apt downloads the packages, and their scripts run without a network.
debian_root() {
  local root=$1.part sources=()
  rm -rf --one-file-system "$root"
  unshare --mount debootstrap --variant=minbase "$suite" "$root" >"$work/apt" 2>&1 || return
  rm -f "$root"/var/cache/apt/archives/*.deb

  # The host has no package lists of another release, but debootstrap has left one.
  [[ $suite = "$host_suite" ]] || sources=(-o "Dir::Etc::sourcelist=$root/etc/apt/sources.list"
    -o Dir::Etc::sourceparts=- -o "Dir::State::lists=$root/var/lib/apt/lists")
  mkdir -p "$root/downloads/partial"
  apt-get install -qq -y --download-only --no-install-recommends -o APT::Sandbox::User=root "${sources[@]}" \
    -o "Dir::State::status=$root/var/lib/dpkg/status" -o "Dir::Cache::archives=$root/downloads" \
    -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= "${wanted[@]}" >"$work/apt" 2>&1 || return
  rm -f "$root"/var/lib/apt/lists/*_*

  printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
  DEBIAN_FRONTEND=noninteractive unshare --net --pid --fork --root "$root" --mount-proc \
    sh -c 'apt-get install -qq -y -o Dpkg::Options::=--force-unsafe-io /downloads/*.deb' \
    >"$work/apt" 2>&1 || fail "cannot install the guest's packages: $(tail "$work/apt")"
  rm -r "$root/downloads" "$root/usr/sbin/policy-rc.d"
  mv "$root" "$1"
}

# Usage: give_debian ROOT SUITE PACKAGE...
# Creates a root of this Debian release. The original is kept for the next run.
give_debian() {
  local suite=$2 wanted=("${@:3}") base
  ((EUID == 0)) || skip "creating a Debian root needs root"
  base=$packages/$suite-$(echo "${wanted[*]}" | cksum | cut -d ' ' -f 1)
  obtain "$base" debian_root
  cp -a "$base" "$1"
}

# Usage: emulate QEMU_OPTION...
# Runs the guest until it stops, and sets `ended` to the emulator's exit code.
emulate() {
  local printer clock
  ended=0
  : >"$work/results"
  "${emulator[@]}" -accel "${GUEST_ACCEL:-tcg}" -M pc -cpu max -m "$MEMORY" \
    -nodefaults -no-user-config -no-reboot -display none -nic none \
    -kernel "$kernel" -initrd "$work/initramfs" \
    -append "console=ttyS0 quiet panic=-1 random.trust_cpu=on mitigations=off cryptomgr.notests" \
    -drive "file=$work/disk,format=raw,if=virtio,cache=unsafe" "$@" \
    -serial "file:$work/console" -serial "file:$work/results" </dev/null 2>"$work/emulator" &
  machine=$!
  tail -n +1 -f --pid="$machine" -s 0.2 "$work/results" &
  printer=$!
  (timeout "$SECONDS_MAX" tail -f --pid="$machine" /dev/null || kill -9 "$machine" 2>/dev/null) &
  clock=$!
  wait "$machine" || ended=$?
  machine=
  wait "$printer" "$clock" || true
}

# Usage: boot ROOT QEMU_OPTION...
# Boots a root and prints what it writes to its second serial port. Fails unless that includes "guest: all held".
# A guest that stops after the line "guest: losing power" boots again.
boot() {
  local early=$work/early ended
  truncate -s "$DISK" "$work/disk"
  mke2fs -q -t ext4 -E root_owner=0:0 -d "$1" "$work/disk"

  # The initramfs mounts the disk and runs its /sbin/init.
  mkdir -p "$early"/{dev,proc,root}
  give_busybox "$early"
  give_modules "$early" drivers/virtio "drivers/block/virtio_blk.$suffix"
  cp -L "$guest/init" "$early/init"
  (cd "$early" && find . | "$busybox" cpio -o -H newc 2>/dev/null) >"$work/initramfs"

  emulate "${@:2}"
  while ((ended == 0)) && [[ $(tail -n 1 "$work/results") = 'guest: losing power' ]]; do emulate "${@:2}"; done

  if grep -q '^guest: all held' "$work/results"; then
    echo "guest: took $SECONDS s"
    return
  fi
  ((ended != 137)) || echo "guest: ended after $SECONDS_MAX s" >&2
  echo "guest: the end of its console:" >&2
  tail -n 60 "$work/console" >&2 || true
  cat "$work/emulator" >&2
  fail "FAILED"
}

require_native_peers() {
  local device
  ((EUID == 0)) || skip "the native peers need root"
  for device in /dev/{fuse,loop-control,net/tun}; do
    [[ -e $device ]] || skip "$device is missing"
  done
  command -v jq >/dev/null || skip "jq is missing: apt-get install jq"
}

# The native peers' cgroups are all that outlives their namespaces.
remove_native_cgroups() {
  local peer
  while read -r peer; do
    for _ in {1..20}; do
      if find /sys/fs/cgroup -depth -type d -path "*/rialto*/$peer*" -delete 2>/dev/null; then break; fi
      sleep 0.5
    done
  done <"$work/peers"
  rmdir /sys/fs/cgroup/{,*/}rialto{,-spare} 2>/dev/null || true
}

# Usage: boot_beside_peers ROOT SCRIPT ARGUMENT...
# Like `boot`, but a script of this directory starts the emulator and native peers; see native.bash. It gets the work
# directory, the arguments and the emulator's command. Its network has no uplink, and all its processes end with it.
boot_beside_peers() {
  : >"$work/peers"
  # shellcheck disable=SC2317 # The trap calls it.
  clean_up() { remove_native_cgroups; }
  emulator=(unshare --net --pid --mount-proc --kill-child "$guest/$2" "$work" "${@:3}" "${emulator[@]}")
  # Emulated vector instructions are slower than the code that programs use without them.
  boot "$1" -smp 1 -cpu qemu64 \
    -netdev tap,id=switch,ifname=guest,script=no,downscript=no -device virtio-net-pci,netdev=switch,romfile=
}
