# shellcheck shell=bash
# A clean Debian machine with systemd, in its own mount, PID, network, IPC, UTS and cgroup namespaces. It has no route
# to the outside, and cannot change the host's kernel settings, modules or clock. systemd-nspawn would not do, because
# it makes the controllers of cgroup v1 read-only.

# shellcheck source=chaos/package/checks.bash
source "$(dirname "$0")/checks.bash"

((EUID == 0)) || fail "this test needs root"
root=$work/root
launcher='' init='' cgroups=()

# Creates the root file system, of the host's release. The result of debootstrap is kept for the next run.
create_machine() {
  local suite base
  suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
  base=$target/package/$suite
  if [[ ! -d $base ]]; then
    step "bootstrapping $suite"
    debootstrap --variant=minbase --include=systemd,systemd-sysv "$suite" "$work/base" >"$work/log" 2>&1 ||
      fail "debootstrap: $(tail "$work/log")"
    rm -f "$work"/base/var/cache/apt/archives/*.deb "$work"/base/var/lib/apt/lists/*_*
    mv "$work/base" "$base"
  fi
  cp -a "$base" "$root"
  echo m1 >"$root/etc/hostname"
  # These units would act on the host's kernel, devices or terminals.
  systemctl --quiet --root "$root" mask systemd-{binfmt,modules-load,random-seed,remount-fs,sysctl}.service \
    proc-sys-fs-binfmt_misc.automount sys-kernel-{config,debug,tracing}.mount getty.target timers.target
}

# Downloads what the machine lacks to install the given packages, with the host's sources, into its /root/downloads.
download_for() {
  mkdir -p "$root/root/downloads/partial"
  apt-get install -qq -y --download-only --no-install-recommends -o APT::Sandbox::User=root \
    -o "Dir::State::status=$root/var/lib/dpkg/status" -o "Dir::Cache::archives=$root/root/downloads" \
    -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= "$@" >"$work/log" 2>&1 || fail "apt-get: $(tail "$work/log")"
}

# Installs the downloads on the running machine. It then deletes dpkg and apt, which other distributions do not have.
install_downloads_and_remove_dpkg() {
  expect '*' inside sh -c 'apt-get install -y --no-install-recommends /root/downloads/*.deb'
  rm -r "$root"/usr/bin/{dpkg*,apt*,deb-systemd-*} "$root"/var/lib/{dpkg,apt} "$root/root/downloads"
}

# Usage: patch_program PROGRAM DIR OLD NEW
# Writes DIR/rialtod, a copy of the program that has the text NEW instead of OLD. Both must have the same length.
patch_program() {
  python3 -c 'import sys; sys.stdout.buffer.write(sys.stdin.buffer.read().replace(*map(str.encode, sys.argv[1:])))' \
    "$3" "$4" <"$1" | install -D /dev/stdin "$2/rialtod"
}

# Prints the ID of each process of the task `sleep 86400`, which the machine also sees.
task_processes() { inside sh -c 'grep -lax "sleep.86400." /proc/[0-9]*/cmdline 2>/dev/null | cut -d / -f 3'; }

# Moves the calling shell into a new cgroup of each hierarchy.
enter_cgroups() {
  local cgroup
  for cgroup in "${cgroups[@]}"; do
    mkdir -p "$cgroup"
    if [[ -e $cgroup/cpuset.cpus && ! -e $cgroup/cgroup.controllers ]]; then
      cat "$cgroup/../cpuset.cpus" >"$cgroup/cpuset.cpus"
      cat "$cgroup/../cpuset.mems" >"$cgroup/cpuset.mems"
    fi
    echo "$BASHPID" >"$cgroup/cgroup.procs"
  done
}

# Becomes the machine's first process. It runs in the new namespaces.
become_init() {
  local root=$1 device point type options
  mount --bind "$root" "$root"
  cd "$root" || exit
  mount -t proc proc proc
  mount -t sysfs -o ro sysfs sys
  mount --bind proc/sys/net mnt
  mount --bind -o ro proc/sys proc/sys
  mount --move mnt proc/sys/net
  mount -t tmpfs -o mode=755 tmpfs dev
  for device in null zero full random urandom tty; do cp -a "/dev/$device" dev; done
  mkdir dev/pts
  mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
  [[ -e /sys/fs/cgroup/cgroup.controllers ]] || mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
  while read -r point type options; do
    mkdir -p ".$point"
    mount -t "$type" -o "$options" "$type" ".$point"
  done <<<"$2"

  ip link set lo up
  # With other MAC addresses after a reboot, the peer would suspect that it is a clone.
  ip link add eth0 address 02:00:00:00:00:01 type veth peer name cable address 02:00:00:00:00:02
  ip address add 192.0.2.1/24 dev eth0
  ip link set cable up
  ip link set eth0 up

  pivot_root . mnt
  hash -r
  umount --lazy /mnt
  exec setpriv --bounding-set -sys_boot,-sys_module,-sys_time env -i container=rialto-test /sbin/init
}

boot() {
  local hierarchies point type options controller own
  hierarchies=$(findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET,FSTYPE,FS-OPTIONS |
    grep '^/sys/fs/cgroup' | sed 's/,release_agent=[^,]*//')
  cgroups=()
  while read -r point type options; do
    # Under cgroup v2, a cgroup that has processes cannot pass controllers on, so the parent is the root.
    own=''
    if [[ $type = cgroup ]]; then
      controller=${options##*,}
      own=$(sed -nE "s/^[0-9]+:([^:]*,)?$controller(,[^:]*)?://p" /proc/self/cgroup)
    fi
    cgroups+=("$point$own/rialto-package-$$")
  done <<<"$hierarchies"
  (
    enter_cgroups
    exec unshare --mount --pid --net --ipc --uts --cgroup --kill-child \
      bash -ec "$(declare -f become_init); become_init \"\$@\"" - "$root" "$hierarchies"
  ) </dev/null >>"$work/console" 2>&1 &
  launcher=$!
  eventually '[0-9]*' pgrep --parent "$launcher" --exact systemd
  init=$(pgrep --parent "$launcher")
  eventually active inside systemctl is-active multi-user.target
}

# Runs a command on the machine.
inside() {
  nsenter --target "$init" --all env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    DEBIAN_FRONTEND=noninteractive timeout 120 "$@" </dev/null
}

# Waits for the machine's processes to end, and removes its cgroups.
release() {
  local cgroup
  wait "$launcher" 2>/dev/null || true
  launcher='' init=''
  for cgroup in "${cgroups[@]}"; do
    [[ ! -d $cgroup ]] || eventually '' find "$cgroup" -depth -type d -delete
  done
}

power_off() {
  kill -s RTMIN+4 "$init"
  eventually '' test ! -e "/proc/$init"
  release
}

clean_up() {
  [[ -n $launcher ]] || return 0
  if (($1 != 0)); then
    tail -n 20 "$work/console" >&2
    [[ -z $init ]] || inside journalctl --no-pager --lines 60 >&2 || true
  fi
  # The end of the first process ends all others, and the mounts go with their namespace.
  kill -KILL "${init:-$launcher}" 2>/dev/null || true
  release
}
