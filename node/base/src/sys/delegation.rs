//! Places tasks in the cgroup subtree that systemd delegates for them.
//!
//! The subtree belongs to a companion unit: `NAME-tasks.service` for a peer that runs as `NAME.service`. The peer's own
//! unit cannot hold it. Under cgroup v2, systemd cannot start a process in a cgroup whose children use controllers, so
//! the peer could not restart while tasks run.
//!
//! | Cgroup | Content |
//! |---|---|
//! | `UNIT/shims` | The shims and the unit's own process |
//! | `UNIT/rialto/PEER/CLAIM` | One task |
//! | `UNIT/rialto-spare/PEER/CLAIM` | One spare task |

use std::fs;
use std::io::{self, Write};
use std::process::Command;
use std::sync::OnceLock;

use super::cgroup::Hierarchies;

/// The cgroup that holds the tasks of all peers, below the companion unit or the root.
pub const PEERS: &str = "rialto";
const SUFFIX: &str = "-tasks.service";
const SHIMS: &str = "shims";
/// The CPU weight of the shims and of the ordinary tasks, as a multiple of the default. With much more, an evicted
/// spare task would wait too long for the CPU time to exit.
const WEIGHT_FACTOR: u64 = 8;

/// Returns the cgroup below which this process creates the cgroups of tasks.
pub fn parent_cgroup() -> String {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let unit = Hierarchies::find().ok().and_then(|hierarchies| companion(&own, &hierarchies));
    static ASKED: OnceLock<Option<String>> = OnceLock::new();
    let unit = unit.or_else(|| ASKED.get_or_init(|| companion_in_other_slice(&own)).clone());
    unit.map_or_else(|| PEERS.to_owned(), |unit| format!("{unit}/{PEERS}"))
}

/// Returns the cgroup of the companion unit, if it exists. `own` is the content of `/proc/self/cgroup`.
fn companion(own: &str, hierarchies: &Hierarchies) -> Option<String> {
    own.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let unit = format!("{}{SUFFIX}", path.strip_suffix(".service")?);
        let is_systemds = matches!(controllers, "" | "name=systemd");
        (is_systemds && hierarchies.paths(&unit).any(|path| path.is_dir())).then_some(unit)
    })
}

/// Asks systemd for the cgroup of the companion unit, if this process is a service.
fn companion_in_other_slice(own: &str) -> Option<String> {
    let name = own.lines().find_map(|line| line.rsplit_once('/')?.1.strip_suffix(".service"))?;
    let mut command = Command::new("systemctl");
    command.args(["show", "--value", "--property=ControlGroup", "--", &format!("{name}{SUFFIX}")]);
    let shown = String::from_utf8(command.output().ok()?.stdout).ok()?;
    let cgroup = shown.trim().trim_start_matches('/');
    cgroup.ends_with(SUFFIX).then(|| cgroup.to_owned())
}

/// Moves the calling shim into the companion unit, if the task's `cgroup` is below one.
pub fn enter(hierarchies: &Hierarchies, cgroup: &str) -> io::Result<()> {
    let Some(unit) = unit_of(cgroup) else { return Ok(()) };
    for unit in hierarchies.paths(&unit) {
        let shims = unit.join(SHIMS);
        // Under cgroup v2, the unit's cgroup must have no process of its own before its children can use controllers.
        for pid in fs::read_to_string(unit.join("cgroup.procs")).unwrap_or_default().lines() {
            fs::create_dir_all(&shims)?;
            fs::write(shims.join("cgroup.procs"), pid)?;
        }
        // The directory is missing in the v1 hierarchies that systemd does not manage.
        if shims.is_dir() {
            fs::write(shims.join("cgroup.procs"), "0")?;
        }
    }
    Ok(())
}

/// Raises the CPU weights of the siblings of the spare tasks, if the task's existing `cgroup` is below the companion unit.
///
/// An idle cgroup still has a small weight, and takes its share from a busy task in pauses of a whole scheduler tick.
/// Outside the unit, the siblings are the daemon and the host's processes, which must keep their share.
pub fn outweigh_spare_tasks(hierarchies: &Hierarchies, cgroup: &str) {
    let Some((unit, top)) = unit_of(cgroup).and_then(|unit| Some((unit, hierarchies.of("cpu")?))) else { return };
    let (name, default) = if hierarchies.is_unified() { ("cpu.weight", 100) } else { ("cpu.shares", 1_024) };
    for sibling in [SHIMS, PEERS] {
        // Either may be missing. The start of a task that creates it repeats this call.
        let file = fs::File::options().write(true).open(top.join(&unit).join(sibling).join(name));
        let _ = file.and_then(|mut file| file.write_all((WEIGHT_FACTOR * default).to_string().as_bytes()));
    }
}

/// Returns the cgroup of the companion unit above a task's `cgroup`.
pub(super) fn unit_of(cgroup: &str) -> Option<String> {
    let (name, _) = cgroup.trim_start_matches('/').split_once(&format!("{SUFFIX}/{PEERS}"))?;
    Some(format!("{name}{SUFFIX}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: &str = "system.slice/rialtod-tasks.service";

    #[test]
    fn only_a_service_with_a_running_companion_uses_it() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join(UNIT)).unwrap();
        for (own, expected) in [
            ("0::/system.slice/rialtod.service\n", Some(UNIT)),
            ("4:cpu,cpuacct:/\n1:name=systemd:/system.slice/rialtod.service\n0::/\n", Some(UNIT)),
            ("0::/system.slice/other.service\n", None),
            ("0::/user.slice/user-0.slice/session-3.scope\n", None),
            ("0::/\n", None),
            ("", None),
        ] {
            assert_eq!(companion(own, &Hierarchies::unified_at(root.path())).as_deref(), expected, "{own}");
        }
    }

    #[test]
    fn shims_and_ordinary_tasks_gain_the_same_weight_and_only_inside_the_unit() {
        let root = tempfile::tempdir().unwrap();
        let hierarchies = Hierarchies::unified_at(root.path());
        fs::write(root.path().join("cgroup.controllers"), "cpu\n").unwrap();
        let [shims, ordinary, spare] = [SHIMS, PEERS, "rialto-spare"].map(|name| format!("{UNIT}/{name}"));
        let files =
            [shims.as_str(), &ordinary, &spare, UNIT, PEERS].map(|cgroup| root.path().join(cgroup).join("cpu.weight"));
        for (parent, expected) in [
            (PEERS, ["100"; 5]),
            (&ordinary, ["800", "800", "100", "100", "100"]),
            (&spare, ["800", "800", "100", "100", "100"]),
        ] {
            for file in &files {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "100").unwrap();
            }
            outweigh_spare_tasks(&hierarchies, &format!("/{parent}/peer/task"));
            assert_eq!(files.each_ref().map(|file| fs::read_to_string(file).unwrap()), expected, "{parent}");
        }
    }

    /// Plain files stand in for the kernel's, so each shows the last write.
    #[test]
    fn a_shim_joins_the_unit_only_for_a_task_below_it() {
        let root = tempfile::tempdir().unwrap();
        let (unit, hierarchies) = (root.path().join(UNIT), Hierarchies::unified_at(root.path()));
        fs::create_dir_all(&unit).unwrap();
        fs::write(unit.join("cgroup.procs"), "4711\n").unwrap();
        enter(&hierarchies, "/rialto/peer/task").unwrap();
        assert!(!unit.join(SHIMS).exists());
        enter(&hierarchies, &format!("/{UNIT}/rialto/peer/task")).unwrap();
        assert_eq!(fs::read_to_string(unit.join("shims/cgroup.procs")).unwrap(), "0");
    }
}
