//! Reads the reports of `task.sh` from a directory that every task mounts. They show what really runs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};

use super::model::{Model, Service, Slot};

/// One run of `task.sh`.
#[derive(Clone, Copy, Debug)]
pub struct Process {
    pub slot: Slot,
    pub machine: usize,
    pub build: u32,
    pub version: u32,
    pub secret: u32,
    /// The number of records in its named volume, or -1 if they were damaged at its start.
    pub data: i64,
    /// The same for the image's `VOLUME`.
    pub cache: i64,
}

pub struct Journal {
    directory: PathBuf,
    /// The number of bytes that have been read.
    offset: usize,
    /// All processes so far, by ID.
    processes: BTreeMap<String, Process>,
}

impl Journal {
    pub fn new(directory: PathBuf) -> Result<Self> {
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("lines"), "")?;
        Ok(Self { directory, offset: 0, processes: BTreeMap::new() })
    }

    pub fn text(&self) -> String {
        fs::read_to_string(self.directory.join("lines")).unwrap_or_default()
    }

    /// Passes the new reports to the model, which fails at the first one that breaks a rule.
    pub fn read(&mut self, model: &mut Model) -> Result<()> {
        let text = self.text();
        for line in text[self.offset..].split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            self.offset += line.len();
            self.apply(line.trim_end(), model).with_context(|| format!("at the report `{}`", line.trim_end()))?;
        }
        Ok(())
    }

    fn apply(&mut self, line: &str, model: &mut Model) -> Result<()> {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["start", id, service, slot, machine, build, version, secret, data, cache] => {
                let process = Process {
                    slot: (Service::named(service).context("unknown service")?, slot.parse()?),
                    machine: machine.trim_start_matches('m').parse::<usize>()? - 1,
                    build: build.parse()?,
                    version: version.parse()?,
                    secret: secret.parse()?,
                    data: data.parse()?,
                    cache: cache.parse()?,
                };
                model.started(self.processes.entry(id.into()).or_insert(process))
            }
            ["write", id, data, cache] => {
                let process = self.processes.get_mut(id).context("unknown process")?;
                (process.data, process.cache) = (data.parse()?, cache.parse()?);
                model.wrote(process)
            }
            _ => bail!("malformed report"),
        }
    }

    /// The processes that are alive now, by ID.
    pub fn alive(&self) -> BTreeMap<String, Process> {
        let alive = self.processes.iter().filter(|(id, _)| self.pipe(id).is_ok());
        alive.map(|(id, process)| (id.clone(), *process)).collect()
    }

    /// The number of records that a process has in the image's `VOLUME`. Each write adds one.
    pub fn progress(&self, id: &str) -> i64 {
        self.processes[id].cache
    }

    /// Asks a process to write a record.
    pub fn request_write(&self, id: &str) -> Result<()> {
        self.pipe(id).and_then(|mut pipe| pipe.write_all(b"\n")).with_context(|| format!("the process {id} has ended"))
    }

    /// Opens a process's pipe. That fails once the process has ended.
    fn pipe(&self, id: &str) -> std::io::Result<File> {
        File::options().write(true).custom_flags(nix::libc::O_NONBLOCK).open(self.directory.join(id))
    }
}
