//! The files that store the user's contexts, in `rialto` in the configuration directory.
//!
//! `contexts.json` has every context. Older CLIs rewrite that file without the fields that they do not know, so it has only
//! the addresses of an SSH context. Those make an older CLI or SDK refuse that one context. The rest is in
//! `ssh-contexts.json`.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rialto_client::Context;
use rialto_client::ssh::SCHEME;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};
use crate::peer::variable;
use crate::ssh_context::SshContext;

/// The name that stands for no context: the local peer, or the one that the environment selects.
pub const DEFAULT: &str = "default";
/// The version of both files' formats.
const VERSION: u32 = 1;
const SSH_FILE: &str = "ssh-contexts.json";

/// The contents of `contexts.json`.
#[derive(Serialize, Deserialize)]
pub struct Contexts {
    version: u32,
    /// The context that commands use unless they are given another.
    #[serde(default)]
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
    #[serde(skip)]
    ssh: BTreeMap<String, SshContext>,
}

/// The contents of [`SSH_FILE`].
#[derive(Serialize, Deserialize)]
struct SshContexts {
    version: u32,
    contexts: BTreeMap<String, SshContext>,
}

impl Contexts {
    /// Reads the file. A missing file has no contexts.
    pub fn load() -> Result<Self, Failure> {
        path().map_or_else(|| Ok(Self::empty()), |path| Self::read(&path))
    }

    /// Changes the file atomically. Concurrent commands take turns.
    pub fn update<T>(change: impl FnOnce(&mut Self) -> Result<T, Failure>) -> Result<T, Failure> {
        let homeless = || Failure::new(Exit::Failed, "cannot store contexts: HOME is not set");
        let path = path().ok_or_else(|| homeless().hint("set HOME or XDG_CONFIG_HOME to an absolute path"))?;
        let failed = |error: io::Error| Failure::new(Exit::Failed, format!("cannot write {}: {error}", path.display()));
        let _lock = lock(&path).map_err(failed)?;
        let mut contexts = Self::read(&path)?;
        let result = change(&mut contexts)?;
        contexts.write(&path).map_err(failed)?;
        Ok(result)
    }

    /// Returns a context by name.
    pub fn get(&self, name: &str) -> Result<&Context, Failure> {
        let missing = || Failure::new(Exit::NotFound, format!("context {name} not found"));
        self.contexts.get(name).ok_or_else(|| missing().hint("list the contexts with `rialto context ls`"))
    }

    /// Returns the context of this name, if there is one and it uses SSH.
    pub fn ssh(&self, name: &str) -> Option<&SshContext> {
        // An older CLI removes or replaces a context only in its own file.
        if self.contexts.get(name).is_some_and(uses_ssh) { self.ssh.get(name) } else { None }
    }

    /// Adds or replaces an SSH context.
    pub fn insert_ssh(&mut self, name: &str, context: SshContext) {
        let mut listed = Context::default();
        listed.addresses = context.machines.iter().map(|machine| machine.address.to_string()).collect();
        self.contexts.insert(name.into(), listed);
        self.ssh.insert(name.into(), context);
    }

    fn empty() -> Self {
        Self { version: VERSION, current: None, contexts: BTreeMap::new(), ssh: BTreeMap::new() }
    }

    fn read(path: &Path) -> Result<Self, Failure> {
        let mut all = read_file(path)?.unwrap_or_else(Self::empty);
        if all.contexts.values().any(uses_ssh) {
            let file: Option<SshContexts> = read_file(&path.with_file_name(SSH_FILE))?;
            all.ssh = file.map(|file| file.contexts).unwrap_or_default();
        }
        Ok(all)
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        // This file comes first, so that an interruption leaves no new context incomplete.
        let ssh_path = path.with_file_name(SSH_FILE);
        let in_use = self.contexts.keys().filter_map(|name| Some((name.clone(), self.ssh(name)?.clone())));
        let ssh = SshContexts { version: VERSION, contexts: in_use.collect() };
        if !self.ssh.is_empty() {
            write_file(&ssh_path, &ssh)?;
        }
        write_file(path, self)
    }
}

/// Whether the addresses of a context are those of SSH.
pub fn uses_ssh(context: &Context) -> bool {
    context.addresses.iter().any(|address| address.starts_with(SCHEME))
}

/// Returns the contents of a file, or `None` if it is missing.
fn read_file<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    #[derive(Deserialize)]
    struct Header {
        version: u32,
    }
    let failed = |why: String| Failure::new(Exit::Failed, format!("cannot read {}: {why}", path.display()));
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        // HOME may belong to another user, as it does after `sudo -E` or `setpriv`.
        Err(_) if !path.exists() => return Ok(None),
        Err(error) => return Err(failed(error.to_string())),
    };

    // The parser's own message could quote a token.
    let damaged = |error: serde_json::Error| {
        failed(format!("it is invalid at line {}", error.line())).hint("correct the file, or delete it")
    };
    match serde_json::from_slice::<Header>(&bytes).map_err(damaged)?.version {
        VERSION => serde_json::from_slice(&bytes).map(Some).map_err(damaged),
        other => Err(failed(format!("it has the unknown version {other}")).hint("upgrade rialto")),
    }
}

fn write_file(path: &Path, contents: &impl Serialize) -> io::Result<()> {
    let draft = path.with_extension("new");
    // A file from an interrupted run could have another mode.
    let _ = fs::remove_file(&draft);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
    file.write_all(&serde_json::to_vec_pretty(contents)?)?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    fs::rename(&draft, path)
}

fn path() -> Option<PathBuf> {
    let home = || variable("HOME").map(|home| PathBuf::from(home).join(".config"));
    let dir = variable("XDG_CONFIG_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute()).or_else(home);
    dir.filter(|dir| dir.is_absolute()).map(|dir| dir.join("rialto/contexts.json"))
}

/// Creates the file's directory and locks it.
fn lock(path: &Path) -> io::Result<File> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let lock = File::options().append(true).create(true).mode(0o600).open(path.with_extension("lock"))?;
    lock.lock()?;
    Ok(lock)
}
