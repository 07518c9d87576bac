//! Finds the lines of an app file's keys, for errors that arise after parsing.

use std::collections::BTreeMap;

use super::tree::{self, Node, Position, Value};
use super::{FILE_BYTES_MAX, Problem, Source};

/// The maximum number of files whose keys are recorded.
const FILES_MAX: usize = 64;
/// The depth of the keys that are recorded, which is that of `services.NAME.KEY`.
const DEPTH_MAX: usize = 3;
/// The maximum length of a key that is recorded.
const KEY_BYTES_MAX: usize = 512;
/// The maximum number of keys that are recorded.
const KEYS_MAX: usize = 20_000;

/// The positions of the keys in an app's files.
#[derive(Clone, Debug, Default)]
pub struct Positions {
    files: Vec<String>,
    keys: BTreeMap<String, Position>,
    reparsed: usize,
}

impl Positions {
    /// Records the keys of a file, except those that an earlier file has. A mount's key is
    /// `services.NAME.volumes.TARGET`.
    pub fn add(&mut self, source: &Source) {
        let Ok(file) = u16::try_from(self.files.len()) else { return };
        self.files.push(source.name.clone());
        if self.files.len() <= FILES_MAX
            && source.text.len() <= FILE_BYTES_MAX
            && let Ok((documents, _)) = tree::read(&source.text, file, &mut self.reparsed)
        {
            documents.iter().rev().for_each(|root| self.walk(root, "", 0));
        }
    }

    fn walk(&mut self, node: &Node, path: &str, depth: usize) {
        match &node.value {
            Value::Map(entries) if depth < DEPTH_MAX => {
                for entry in entries.iter().filter(|entry| entry.key.len() <= KEY_BYTES_MAX) {
                    let path = if depth == 0 { entry.key.clone() } else { format!("{path}.{}", entry.key) };
                    self.walk(&entry.value, &path, depth + 1);
                    self.record(path, entry.at);
                }
            }
            Value::List(items) if path.ends_with(".volumes") => {
                for item in items {
                    let short = item.scalar().and_then(|text| text.split(':').nth(1));
                    if let Some(target) = short.or_else(|| item.get("target")?.scalar()) {
                        self.record(format!("{path}.{}", target.trim_end_matches('/')), item.place);
                    }
                }
            }
            _ => {}
        }
    }

    fn record(&mut self, key: String, at: Position) {
        if self.keys.len() < KEYS_MAX && key.len() <= KEY_BYTES_MAX {
            self.keys.entry(key).or_insert(at);
        }
    }

    /// Creates a problem at `key`, or else at the nearest key above it, or else at the start of the first file.
    pub fn problem(&self, key: &str, message: String, hint: Option<String>) -> Problem {
        let mut outwards = std::iter::successors(Some(key), |key| Some(key.rsplit_once('.')?.0));
        let found = outwards.find_map(|key| Some((key, *self.keys.get(key)?)));
        let (key, at) = found.unwrap_or(("", Position { file: 0, line: 1, column: 1 }));
        let file = self.files.get(usize::from(at.file)).cloned().unwrap_or_default();
        let key = key.split_once("./").map_or(key, |(list, _)| list).into();
        Problem { file, line: at.line, column: at.column, key, message, hint }
    }
}
