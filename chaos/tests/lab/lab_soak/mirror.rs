//! A mirrored volume that takes flushed writes during the faults, and must keep each one that it acknowledged.

use std::collections::BTreeSet;

use rialto_chaos::netns::{Lab, can_mirror, run_within};

use super::workload::REQUEST_TIMEOUT;
use crate::{TIMEOUT, app_file};

const VOLUME: &str = "journal/data";
/// With `min_copies: 2`, the guarantee covers every write whose `fsync` returned.
const APP: &str = "name: journal
services:
  s: {image: host, command: [sleep, infinity], stop_grace_period: 0s, volumes: ['data:/data']}
volumes:
  data: {x-rialto: {copies: 2, min_copies: 2, size: 64m}}
";

pub struct Mirror {
    /// The files whose flush was acknowledged. Each holds its own name.
    pub files: BTreeSet<u64>,
}

fn exec(lab: &Lab, at: usize, script: &str) -> Result<String, String> {
    let mut command = lab.machine(at).cli_command(&["exec", "journal.s.1", "--", "sh", "-ec", script]);
    let output = run_within(&mut command, REQUEST_TIMEOUT).and_then(|output| output.ok());
    output.map(|output| output.stdout).map_err(|error| error.to_string())
}

impl Mirror {
    /// Returns `None` on a host that cannot mirror.
    pub fn deploy(lab: &Lab) -> Option<Self> {
        can_mirror().map_err(rialto_test_support::skip).ok()?;
        let file = app_file(lab, "journal", APP);
        lab.machine(0).done(&["deploy", "--detach", "-f", &file.to_string_lossy()]).unwrap();
        Some(Self { files: BTreeSet::new() })
    }

    pub fn write(&mut self, lab: &Lab, at: usize, name: u64) {
        let written = exec(lab, at, &format!("cd /data; echo {name} >{name}; sync {name} ."));
        self.files.extend(written.is_ok().then_some(name));
    }

    pub fn check(&self, lab: &Lab) -> Result<(), String> {
        lab.machine(0).healthy_mirror(VOLUME, TIMEOUT).map_err(|error| error.to_string())?;
        let stored = exec(lab, 0, "find /data -maxdepth 1 -type f -exec cat {} +")?;
        let stored: BTreeSet<u64> = stored.lines().flat_map(str::parse).collect();
        assert_eq!(self.files.difference(&stored).next(), None, "the mirror lost a flushed file");
        Ok(())
    }
}
