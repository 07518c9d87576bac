//! Finds the commands that Rialto suggests, and reads what they say about data.
//!
//! There is no list of known hints. A command that [`Hint::claim`] does not recognise may lose nothing.

use std::fmt;

use super::cluster::volume_name;
use super::model::REPLICAS_MAX;

/// Commands and options that would act on the host, on another server or on the user's settings.
const OUTSIDE_THE_LAB: [&str; 9] =
    ["--api", "--context", "--fix", "--socket", "context", "login", "pool", "pull", "ui"];

/// The arguments of a `rialto` command that was printed in backticks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hint(Vec<String>);

/// What a command says that it does to data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim<'a> {
    Nothing,
    /// Deletes a volume, which is given by its name or its ID.
    Removes(&'a str),
    /// Starts over with an empty volume.
    Empties,
    /// Continues with older data.
    Rewinds,
    RestoresArchive,
    /// Restores the snapshot or the backup with this ID.
    Restores(&'a str),
    TakesSnapshot,
    DeletesSnapshot(&'a str),
    TakesBackup,
}

impl Hint {
    pub fn all_in(text: &str) -> impl Iterator<Item = Self> {
        let commands = text.split("`rialto ").skip(1).filter_map(|rest| rest.split_once('`'));
        commands
            .map(|(command, _)| Self(command.split_whitespace().map(|word| word.trim_matches('\'').into()).collect()))
    }

    /// The command with which a restore says that it can be undone.
    pub fn undo_in(text: &str) -> Option<Self> {
        Self::all_in(text).find(|hint| matches!(hint.claim(), Claim::Restores(id) if !is_placeholder(id)))
    }

    pub fn words(&self) -> Vec<&str> {
        self.0.iter().map(String::as_str).collect()
    }

    pub fn value_of(&self, option: &str) -> Option<&str> {
        self.0.iter().skip_while(|word| *word != option).nth(1).map(String::as_str)
    }

    fn has(&self, word: &str) -> bool {
        self.0.iter().any(|one| one == word)
    }

    /// The replica whose volume the command names.
    pub fn slot(&self) -> Option<u32> {
        (1..=REPLICAS_MAX).find(|slot| self.has(&volume_name(*slot)))
    }

    /// Replaces the placeholders. Returns `None` if one has no value.
    pub fn filled(&self, value: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let fill = |word: &String| if is_placeholder(word) { value(word) } else { Some(word.clone()) };
        self.0.iter().map(fill).collect::<Option<_>>().map(Self)
    }

    /// Whether the command needs no shell, and reaches only the lab's peers.
    pub fn stays_in_the_lab(&self) -> bool {
        let is_special = |word: &String| word.contains(['|', '<', '>', '@']) || word.contains("://");
        !self.0.iter().any(is_special) && !OUTSIDE_THE_LAB.iter().any(|word| self.has(word))
    }

    pub fn claim(&self) -> Claim<'_> {
        match self.words()[..] {
            _ if self.has("--accept-data-loss") => Claim::Rewinds,
            ["volume", "rm", volume, ..] => Claim::Removes(volume),
            ["volume", "release", _, ..] => Claim::Empties,
            ["volume", "restore", _, _, ..] => self.value_of("--from").map_or(Claim::RestoresArchive, Claim::Restores),
            ["snapshot", "create", _, ..] => Claim::TakesSnapshot,
            ["snapshot", "rm", _, id, ..] => Claim::DeletesSnapshot(id),
            ["backups", "create", "--volume", _, ..] => Claim::TakesBackup,
            _ => Claim::Nothing,
        }
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "`rialto {}`", self.0.join(" "))
    }
}

/// Whether a word is like `ID` or `APP.SERVICE=N`, or ends like `shop.db=N`.
fn is_placeholder(word: &str) -> bool {
    let value = word.rsplit('=').next().unwrap_or_default();
    value.starts_with(|first: char| first.is_ascii_uppercase()) && !value.contains(char::is_lowercase)
}
