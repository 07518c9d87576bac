//! The file that stores the user's contexts, `rialto/contexts.json` in the configuration directory.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rialto_client::Context;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};
use crate::peer::variable;

/// The name that stands for no context: the local peer, or the one that the environment selects.
pub const DEFAULT: &str = "default";
/// The version of the file's format.
const VERSION: u32 = 1;

/// The contents of the file.
#[derive(Serialize, Deserialize)]
pub struct Contexts {
    version: u32,
    /// The context that commands use unless they are given another.
    #[serde(default)]
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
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

    fn empty() -> Self {
        Self { version: VERSION, current: None, contexts: BTreeMap::new() }
    }

    fn read(path: &Path) -> Result<Self, Failure> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }
        let failed = |why: String| Failure::new(Exit::Failed, format!("cannot read {}: {why}", path.display()));
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            // HOME may belong to another user, as it does after `sudo -E` or `setpriv`.
            Err(_) if !path.exists() => return Ok(Self::empty()),
            Err(error) => return Err(failed(error.to_string())),
        };
        // The parser's own message could quote a token.
        let damaged = |error: serde_json::Error| {
            failed(format!("it is invalid at line {}", error.line())).hint("correct the file, or delete it")
        };
        match serde_json::from_slice::<Header>(&bytes).map_err(damaged)?.version {
            VERSION => serde_json::from_slice(&bytes).map_err(damaged),
            other => Err(failed(format!("it has the unknown version {other}")).hint("upgrade rialto")),
        }
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let draft = path.with_extension("new");
        // A file from an interrupted run could have another mode.
        let _ = fs::remove_file(&draft);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.write_all(b"\n")?;
        file.sync_all()?;
        fs::rename(&draft, path)
    }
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
