//! Pauses all processes of a cgroup, with cgroup v2 or with the freezer of v1.

use std::fs;
use std::io;
use std::path::PathBuf;

use super::cgroup::Hierarchies;

const V1_FILE: &str = "freezer.state";
const V2_FILE: &str = "cgroup.freeze";

/// The directory of a cgroup in a hierarchy that can freeze it.
#[derive(Debug)]
pub struct Freezer {
    dir: PathBuf,
    is_v2: bool,
}

impl Freezer {
    /// Finds a hierarchy in which the process `pid` is in `cgroup` or below it. It prefers v2, whose frozen processes
    /// can be killed.
    pub fn of(hierarchies: &Hierarchies, cgroup: &str, pid: i32) -> io::Result<Self> {
        let own = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let leaf = cgroup.rsplit('/').next().unwrap_or_default();
        let find = |controller: &str, file: &str| {
            let mut lines = own.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
            let (_, path) = lines.find(|(controllers, _)| controllers.split(',').any(|name| name == controller))?;
            let is_inside = path.split('/').any(|part| part == leaf);
            let dir = hierarchies.paths(cgroup).find(|dir| is_inside && dir.join(file).exists())?;
            Some(Self { dir, is_v2: file == V2_FILE })
        };
        let none = || io::Error::new(io::ErrorKind::Unsupported, "this machine has no cgroup freezer");
        find("", V2_FILE).or_else(|| find("freezer", V1_FILE)).ok_or_else(none)
    }

    /// Begins to freeze the processes, or thaws them.
    pub fn set(&self, is_frozen: bool) -> io::Result<()> {
        match self.is_v2 {
            true => fs::write(self.dir.join(V2_FILE), if is_frozen { "1" } else { "0" }),
            false => fs::write(self.dir.join(V1_FILE), if is_frozen { "FROZEN" } else { "THAWED" }),
        }
    }

    /// Whether all processes have stopped. One that is in a system call finishes that first.
    pub fn is_frozen(&self) -> io::Result<bool> {
        let (file, line) = if self.is_v2 { ("cgroup.events", "frozen 1") } else { (V1_FILE, "FROZEN") };
        Ok(fs::read_to_string(self.dir.join(file))?.lines().any(|one| one == line))
    }
}

/// Thaws a cgroup whose processes are to be killed, and those below it. With v1, they would otherwise never exit.
pub fn release(hierarchies: &Hierarchies, cgroup: &str) {
    let mut open: Vec<PathBuf> = hierarchies.paths(cgroup).collect();
    while let Some(dir) = open.pop() {
        if dir.join(V1_FILE).exists() {
            open.extend(fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path()));
            // A failure shows when the cgroup cannot be removed.
            let _ = Freezer { dir, is_v2: false }.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn each_version_pauses_a_process_until_it_is_thawed() {
        let (hierarchies, cgroup) = (Hierarchies::find().unwrap(), format!("rialto-freezer-{}", std::process::id()));
        let mut tested = 0;
        for dir in hierarchies.paths(&cgroup) {
            let can_freeze =
                fs::create_dir(&dir).is_ok() && [V1_FILE, V2_FILE].iter().any(|file| dir.join(file).exists());
            if can_freeze {
                let mut child = Command::new("sleep").arg("600").spawn().unwrap();
                let pid = child.id() as i32;
                assert!(Freezer::of(&hierarchies, &cgroup, pid).is_err(), "the process is not in the cgroup yet");
                fs::write(dir.join("cgroup.procs"), pid.to_string()).unwrap();
                let (freezer, began) = (Freezer::of(&hierarchies, &cgroup, pid).unwrap(), Instant::now());
                freezer.set(true).unwrap();
                while !freezer.is_frozen().unwrap() && began.elapsed() < Duration::from_secs(60) {
                    std::thread::sleep(Duration::from_millis(1));
                }
                let was_frozen = freezer.is_frozen().unwrap();
                freezer.set(false).unwrap();
                let is_frozen = freezer.is_frozen().unwrap();
                freezer.set(true).unwrap();
                child.kill().unwrap();
                release(&hierarchies, &cgroup);
                child.wait().unwrap();
                assert!(was_frozen && !is_frozen && freezer.dir == dir, "{freezer:?}");
                tested += 1;
            }
            let _ = fs::remove_dir(&dir);
        }
        if tested == 0 {
            rialto_test_support::skip("the test needs root and a cgroup freezer");
        }
    }
}
