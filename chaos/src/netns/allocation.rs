//! Allocates a lab number that is unique on this host, derives names and addresses from it, and cleans up after labs.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{LabError, Result, cleanup, processes};

/// The lab numbers that this process holds.
static OWN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// The maximum number of concurrent labs on one host.
const NUMBERS: u16 = 256;
/// If this variable is set, the lab's directory (logs, ledgers) is kept for inspection. The next lab with the same
/// number deletes it.
const KEEP: &str = "RIALTO_LAB_KEEP";
/// The prefix of every network namespace that a lab creates.
const PREFIX: &str = "rialto-lab-";

/// A lab number, held by a lock that the kernel releases when the process ends. Resources whose number is not locked
/// belong to a dead lab.
#[derive(Debug)]
pub(crate) struct Allocation {
    number: u16,
    _lock: Lock,
}

/// An abstract Unix socket. Only one process can bind its name, and it leaves no file behind.
type Lock = UnixListener;

impl Allocation {
    /// Takes the first free number and removes any resources that a dead lab left under it.
    pub(crate) fn take() -> Result<Allocation> {
        let allocation = (0..NUMBERS)
            .find_map(|number| lock(number).map(|_lock| Allocation { number, _lock }))
            .ok_or_else(|| LabError::Impossible(format!("all {NUMBERS} lab numbers are in use")))?;
        own().insert(allocation.number);
        clear(allocation.number);
        std::fs::create_dir_all(allocation.folder()).map_err(LabError::io("creating the lab directory"))?;
        Ok(allocation)
    }

    /// The name of the network namespace of a machine or of the bridge.
    pub(crate) fn netns(&self, who: &str) -> String {
        format!("{PREFIX}{}-{who}", self.number)
    }

    /// The address of a machine. Each lab has its own /24, so logs show which lab an address belongs to.
    pub(crate) fn address(&self, machine: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 64, self.number as u8, machine as u8 + 1)
    }

    /// The address of a machine that has no network namespace.
    pub(crate) fn loopback_address(&self, machine: usize) -> Ipv4Addr {
        Ipv4Addr::new(127, 64, self.number as u8, machine as u8 + 1)
    }

    /// The lab's directory. It is not under `/run`, because a tmpfs would distort benchmark results.
    pub(crate) fn folder(&self) -> PathBuf {
        folder(self.number)
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        let number = self.number;
        if std::env::var_os(KEEP).is_some() {
            end(number);
            eprintln!("kept: {}", folder(number).display());
        } else {
            clear(number);
        }
        own().remove(&number);
    }
}

/// Removes the resources of dead labs and returns the number of such labs.
pub fn sweep() -> usize {
    let mut swept = 0;
    for number in 0..NUMBERS {
        if (folder(number).exists() || !namespaces(number).is_empty())
            && let Some(_lock) = lock(number)
        {
            clear(number);
            swept += 1;
        }
    }
    swept
}

/// Removes the labs of this process before it exits.
pub(crate) fn clear_own() {
    own().iter().for_each(|number| clear(*number));
}

fn own() -> MutexGuard<'static, BTreeSet<u16>> {
    OWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes all resources of lab `number`, including its directory.
fn clear(number: u16) {
    end(number);
    std::fs::remove_dir_all(folder(number)).ok();
}

/// Kills the processes of lab `number` and removes its namespaces, mounts and cgroups.
fn end(number: u16) {
    let namespaces = namespaces(number);
    processes::kill_all(&namespaces);
    for machine in std::fs::read_dir(folder(number)).into_iter().flatten().flatten() {
        cleanup::remove_cgroups(&machine.path());
    }
    cleanup::remove_reserved_cgroups(&folder(number));
    if !namespaces.is_empty() {
        let removals: String = namespaces.iter().map(|name| format!("netns del {name}\n")).collect();
        // The next sweep retries a failed removal.
        super::command::feed("ip", &["-force", "-batch", "-"], &removals).ok();
    }
    cleanup::unmount_beneath(&folder(number));
}

/// The existing network namespaces of lab `number`.
fn namespaces(number: u16) -> Vec<String> {
    let prefix = format!("{PREFIX}{number}-");
    let Ok(entries) = std::fs::read_dir("/run/netns") else { return Vec::new() };
    let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with(&prefix)).collect()
}

/// The path includes the user id, because other users cannot remove a directory that root left behind.
fn folder(number: u16) -> PathBuf {
    std::env::temp_dir().join(format!("{PREFIX}{}-{number}", nix::unistd::geteuid()))
}

/// Takes the lock of a lab number if it is free.
fn lock(number: u16) -> Option<Lock> {
    let name = SocketAddr::from_abstract_name(format!("{PREFIX}{number}")).ok()?;
    UnixListener::bind_addr(&name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labs_get_distinct_numbers_and_remove_their_directories() {
        let one = Allocation::take().unwrap();
        let two = Allocation::take().unwrap();
        assert_ne!(one.address(0), two.address(0));
        assert_ne!(one.netns("m1"), two.netns("m1"));
        // Another process may take the number at once, and create the directory again.
        let file = one.folder().join("of-this-lab");
        std::fs::write(&file, "").unwrap();
        let directory = std::fs::File::open(one.folder()).unwrap();
        drop(one);
        assert!(!file.exists());
        let link = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&directory));
        assert!(std::fs::read_link(link).unwrap().to_string_lossy().ends_with("(deleted)"));
        assert!(two.folder().is_dir());
    }
}
