//! Writes numbered files in a task, and reads them back.
//!
//! A write is a new file whose content is its own path. Nothing flushes it. The task confirms it by printing that path,
//! and the confirmation is stored outside the cluster.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use rialto_chaos::netns::{Machine, Result};

/// A writer that runs until it is dropped, or until its task ends.
pub struct Writer {
    process: Child,
    log: PathBuf,
}

impl Writer {
    /// Writes to each of the `directories` once a second. The names of the files begin with `label`.
    pub fn start(machine: &Machine, service: &str, directories: &str, label: &str, log: PathBuf) -> Self {
        // The limit ends a writer that misses the end of its session.
        let script = format!(
            "for n in $(seq 900); do \
               for directory in {directories}; do file=$directory/{label}-$n; echo $file >$file; echo $file; done; \
               sleep 1; \
             done"
        );

        let mut command = machine.cli_command(&["exec", service, "--", "sh", "-ec", &script]);
        command.stdin(Stdio::null()).stdout(File::create(&log).unwrap());
        command.stderr(File::create(log.with_extension("errors")).unwrap());
        Self { process: command.spawn().unwrap(), log }
    }

    /// The paths of the writes that were confirmed so far.
    pub fn confirmed(&self) -> Vec<String> {
        let log = fs::read_to_string(&self.log).unwrap();
        log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(String::from).collect()
    }

    pub fn errors(&self) -> String {
        fs::read_to_string(self.log.with_extension("errors")).unwrap()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

/// The paths of the writes that a service finds whole in its `directories`.
pub fn read(machine: &Machine, service: &str, directories: &str) -> Result<BTreeSet<String>> {
    // grep exits with 1 if all files are empty or gone, which is an answer too.
    let script = format!("grep -raH '' {directories} || [ $? = 1 ]");
    let output = machine.done(&["exec", service, "--", "sh", "-c", &script])?;

    let files = output.stdout.lines().filter_map(|line| line.split_once(':'));
    Ok(files.filter(|(path, content)| path == content).map(|(path, _)| path.to_string()).collect())
}
