//! Makes restic's repositories quick to open.
//!
//! restic tunes the key derivation of a new repository to half a second of CPU time, and repeats it in every run. It has
//! no option for that. A test with many runs lets Rialto create the repository, and then replaces its key file.

use std::fs;
use std::path::Path;
use std::process::Command;

use rialto_chaos::netns::{Lab, run, run_within, until};

use crate::TIMEOUT;

/// Replaces the key file of each repository in or below `directory`. The password and the master key stay the same.
pub fn cheapen_keys(lab: &Lab, directory: impl AsRef<Path>, password: &str) {
    let directory = directory.as_ref().to_str().unwrap();
    let found = run("find", &[directory, "-type", "f", "-path", "*/keys/*"]).unwrap().stdout;
    assert!(!found.is_empty(), "{directory} has no repository");
    for old in found.lines().map(Path::new) {
        let mut script = Command::new("python3");
        script.args(["-c", include_str!("clients/cheap_key.py")]).arg(old).env("RESTIC_PASSWORD", password);
        let printed = run_within(&mut script, TIMEOUT).unwrap().ok().unwrap().stdout;
        let (name, text) = printed.split_once('\n').unwrap();
        if old.ends_with(name) {
            continue;
        }

        // A run that has listed the old file would fail to read it.
        let is_idle = || lab.machines().iter().all(|machine| machine.processes_named("restic").is_empty());
        until("the end of restic", 4 * TIMEOUT, || is_idle().then_some(()).ok_or_else(String::new)).unwrap();
        fs::write(old.with_file_name(name), text).unwrap();
        fs::remove_file(old).unwrap();
    }
}
