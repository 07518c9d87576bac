//! Disks with a write cache that a power loss empties.
//!
//! A machine's data directory is on a loop device. That device keeps even direct writes in the page cache of an outer
//! file system until they are flushed. Shutting the outer file system down drops them.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use rialto_chaos::netns::{Lab, Machine, can_mirror, run, run_within, until};

use super::PATIENCE;
use crate::require_lab;

/// From `linux/ext4.h`.
const GOING_FLAGS_NOLOGFLUSH: u32 = 2;
nix::ioctl_read!(shut_down, b'X', 125, u32);

/// The mounts exist only in the machine's own namespace.
const MOUNT: &str = r#"
format() { [ -e "$1" ] || { truncate -s "$2" "$1" && mke2fs -q -t ext4 -E lazy_journal_init=1 "$1" && sync "$1" .; }; }
mkdir -p cache disk data
format platter 9G && mount -o loop,noinit_itable platter cache
(cd cache && format image 8G) && mount -o loop,noinit_itable cache/image disk
mkdir -p -m 700 disk/data && sync disk && mount --bind disk/data data"#;

fn path(machine: &Machine, name: &str) -> PathBuf {
    machine.data().with_file_name(name)
}

fn shell(machine: &Machine, script: &str) {
    let mut shell = machine.inside("sh");
    shell.args(["-ec", &format!("cd \"$0\"; {script}")]).arg(path(machine, ""));
    run_within(&mut shell, PATIENCE).unwrap().ok().unwrap();
}

/// Starts a cluster of three machines on such disks, and `outsiders` further machines without a peer.
pub fn cluster(outsiders: usize) -> Option<Lab> {
    can_mirror().map_err(rialto_test_support::skip).ok()?;
    if !require_lab() {
        return None;
    }
    let mut lab = Lab::new(3 + outsiders).unwrap();
    lab.machines()[..3].iter().for_each(mount_disk);
    lab.found_with(3).unwrap();
    assert_cuts_are_real(&mut lab, 1);
    Some(lab)
}

/// Mounts a booted machine's disk, and creates it first if necessary.
fn mount_disk(machine: &Machine) {
    let platter = path(machine, "platter");
    let is_released = || match run("losetup", &["--associated", platter.to_str().unwrap()]).unwrap().stdout {
        devices if devices.trim().is_empty() => Ok(()),
        devices => Err(devices),
    };
    until("the release of the disk", PATIENCE, is_released).unwrap();
    shell(machine, MOUNT);
}

/// Cuts the power of these machines at the same moment.
pub fn cut(lab: &mut Lab, machines: &[usize]) {
    let open = |at: &usize| {
        let machine = lab.machine(*at);
        let cache = format!("/proc/{}/root{}", machine.pid().unwrap(), path(machine, "cache").display());
        File::open(cache).unwrap()
    };
    for cache in machines.iter().map(open).collect::<Vec<_>>() {
        // SAFETY: the kernel reads one integer.
        unsafe { shut_down(cache.as_raw_fd(), &mut { GOING_FLAGS_NOLOGFLUSH }) }.unwrap();
    }
    machines.iter().for_each(|at| lab.die(*at).unwrap());
}

pub fn restore(lab: &mut Lab, at: usize) {
    restore_after(lab, at, "true");
}

/// Boots a machine, and runs a script beside its data directory before its peer starts.
pub fn restore_after(lab: &mut Lab, at: usize, script: &str) {
    lab.boot(at).unwrap();
    mount_disk(lab.machine(at));
    shell(lab.machine(at), script);
    lab.machine_mut(at).start(&[]).unwrap();
}

/// Asserts that a cut keeps a flushed write and drops an unflushed one, even a direct one.
fn assert_cuts_are_real(lab: &mut Lab, at: usize) {
    // The peer flushes the whole disk now and then.
    let is_dropped = || {
        shell(lab.machine(at), "yes flushed | head -c 4096 >disk/canary; sync disk/canary disk");
        shell(lab.machine(at), "dd if=/dev/zero of=disk/canary bs=4096 count=1 oflag=direct conv=notrunc");
        cut(lab, &[at]);
        restore(lab, at);
        let mut grep = lab.machine(at).inside("grep");
        let found = grep.args(["-q", "flushed"]).arg(path(lab.machine(at), "disk/canary")).status().unwrap();
        found.success().then_some(()).ok_or("the unflushed write has survived".into())
    };
    until("the loss of an unflushed write", PATIENCE, is_dropped).unwrap();
}
