//! Packs and unpacks `data.tar.gz`, which holds the data directories of three peers and the directory that they share.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Binaries, Lab, run_within};
use rialto_storage::state_file::{self, Integrity};

use crate::cluster::TIMEOUT;
use crate::features::shared;

const FILE: &str = "data.tar.gz";
/// An archive with a mirrored volume unpacks to 600 MB, on a disk that other tests use too.
const TAR_TIMEOUT: Duration = Duration::from_secs(300);
const MEMBERS: [&str; 4] = ["m1/data", "m2/data", "m3/data", shared::NAME];

/// Archives the directories. Fails if a file still names the lab's directory or that of the programs.
pub fn pack(lab: &Lab, binaries: &Binaries, release: &Path) -> Result<()> {
    for machine in &lab.machines()[..3] {
        // This directory is a copy of parts of the host's `/etc`. The peer makes it again at every start.
        fs::remove_dir_all(machine.data().join("executor/etc"))?;
        replace_paths(&machine.data(), &machine.data().to_string_lossy())?;
    }
    let programs = binaries.rialtod.parent().context("no directory")?;
    let mut grep = Command::new("grep");
    grep.current_dir(lab.folder()).args(["-rlF", "-e"]).arg(lab.folder()).arg("-e").arg(programs).args(MEMBERS);
    let found = run_within(&mut grep, TIMEOUT)?;
    ensure!(found.code == 1, "these files name a path of this host:\n{}{}", found.stdout, found.stderr);
    let create = ["--create", "--sparse", "--sort=name", "--use-compress-program=gzip -9n"];
    tar(lab, release, &[create, MEMBERS].concat())
}

/// Unpacks the named directories into the lab's directory. Without a name, it unpacks all.
pub fn unpack(lab: &Lab, release: &Path, members: &[&str]) -> Result<()> {
    tar(lab, release, &[&["--extract", "--gzip"], members].concat())
}

fn tar(lab: &Lab, release: &Path, arguments: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--numeric-owner", "--file"]).arg(release.join(FILE)).arg("-C").arg(lab.folder()).args(arguments);
    run_within(&mut tar, TAR_TIMEOUT)?.ok()?;
    Ok(())
}

/// Replaces the lab's data directory with the default one in the JSON files below `path`, and renews their checksums.
fn replace_paths(path: &Path, data: &str) -> Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_dir() {
        for entry in fs::read_dir(path)? {
            replace_paths(&entry?.path(), data)?;
        }
    } else if kind.is_file() && path.extension().is_some_and(|extension| extension == "json") {
        let (content, integrity) = state_file::inspect(path)?;
        let content = String::from_utf8(content)?;
        if content.contains(data) {
            let replaced = content.replace(data, "/var/lib/rialto").into_bytes();
            let has_checksum = integrity != Integrity::Unchecked;
            fs::write(path, if has_checksum { state_file::with_checksum(replaced) } else { replaced })?;
        }
    }
    Ok(())
}
