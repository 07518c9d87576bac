//! Lists the archive's files, and chooses those to delete.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use rialto_data::base::ids::ClaimId;

use crate::label::Scope;

/// A file counts with at least this size, which bounds the number of files.
const FILE_BYTES_MIN: u64 = 64 << 10;

/// A file in a scope's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    /// The whole logs of many tasks, one block each. The number is the time at which the file was begun.
    Shared(u64),
    /// One block of a longer log, by its position.
    Part(ClaimId, u64),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Shared(number) => write!(f, "{number}.zst"),
            Name::Part(claim, position) => write!(f, "{}-{position:016}.zst", claim.hex()),
        }
    }
}

impl Name {
    fn parse(text: &str) -> Option<Self> {
        let stem = text.strip_suffix(".zst")?;
        Some(match stem.split_once('-') {
            Some((claim, position)) => Name::Part(ClaimId::from_hex(claim)?, position.parse().ok()?),
            None => Name::Shared(stem.parse().ok()?),
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Entry {
    pub bytes: u64,
    /// The wall-clock time of the last write, in ms.
    pub written_ms: u64,
}

impl Entry {
    fn cost(&self) -> u64 {
        self.bytes.max(FILE_BYTES_MIN)
    }
}

/// The files of one scope.
#[derive(Default)]
pub struct Files {
    entries: BTreeMap<Name, Entry>,
    cost: u64,
    /// The shared file that this process has begun. An earlier process may have left a partial block in its own.
    pub appends_to: Option<u64>,
    /// The bytes that were deleted before their time, or not stored.
    pub dropped_bytes: u64,
}

impl Files {
    pub fn entries(&self) -> &BTreeMap<Name, Entry> {
        &self.entries
    }

    /// The bytes that count against the budget.
    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// The parts of one log, in order.
    pub fn parts_of(&self, claim: ClaimId) -> impl Iterator<Item = (u64, Entry)> {
        let parts = self.entries.range(Name::Part(claim, 0)..=Name::Part(claim, u64::MAX));
        parts.filter_map(|(name, entry)| if let Name::Part(_, at) = name { Some((*at, *entry)) } else { None })
    }

    pub fn insert(&mut self, name: Name, entry: Entry) {
        self.remove(name);
        self.cost += entry.cost();
        self.entries.insert(name, entry);
    }

    pub fn remove(&mut self, name: Name) -> Option<Entry> {
        self.entries.remove(&name).inspect(|entry| self.cost -= entry.cost())
    }
}

/// The files of all scopes.
#[derive(Default)]
pub struct Index(pub BTreeMap<Scope, Files>);

impl Index {
    /// Lists the archive without opening a file, and deletes what a crash has left.
    pub fn load(root: &Path) -> Self {
        let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
        let mut index = Self::default();
        for dir in list(root) {
            let Some(scope) = Scope::of_directory(&dir.file_name().to_string_lossy()) else { continue };
            let files = index.0.entry(scope).or_default();
            for file in list(&dir.path()) {
                let name = file.file_name().to_string_lossy().into_owned();
                if let Some((name, found)) = Name::parse(&name).zip(file.metadata().ok()) {
                    let written = found.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
                    let written_ms = written.map_or(0, |time| time.as_millis() as u64);
                    files.insert(name, Entry { bytes: found.len(), written_ms });
                } else if name.ends_with(".new") {
                    let _ = fs::remove_file(file.path());
                }
            }
        }
        index
    }

    /// While the files exceed the budget, returns the oldest one of the scope that uses most. A scope therefore loses
    /// nothing while it uses less than an equal share.
    pub fn surplus(&self, budget: u64) -> Option<(Scope, Name)> {
        if self.0.values().map(Files::cost).sum::<u64>() <= budget {
            return None;
        }
        let (scope, files) = self.0.iter().max_by_key(|(_, files)| files.cost)?;
        let (name, _) = files.entries.iter().min_by_key(|(_, entry)| entry.written_ms)?;
        Some((scope.clone(), *name))
    }
}
