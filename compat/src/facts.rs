//! The text format of the recordings: `[section]` lines, each followed by one fact per line.
//!
//! A later version is compatible if it still shows every recorded fact. It may show more.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use anyhow::{Context, Result};

/// Facts by section, for example the fields of each HTTP route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Facts {
    pub sections: BTreeMap<String, BTreeSet<String>>,
}

impl Facts {
    /// Reads a recording.
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut facts = Self::default();
        let mut section = "";
        for line in text.lines().filter(|line| !line.is_empty()) {
            match line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                Some(name) => section = name,
                None => facts.add(section, [line.to_owned()]),
            }
        }
        Ok(facts)
    }

    /// Adds facts to a section.
    pub fn add(&mut self, section: &str, facts: impl IntoIterator<Item = String>) {
        self.sections.entry(section.to_owned()).or_default().extend(facts);
    }

    /// Returns the facts that `current` lacks, each with its section.
    pub fn missing_from(&self, current: &Self) -> Vec<String> {
        let mut missing = Vec::new();
        for (section, facts) in &self.sections {
            let lacks = |fact: &&String| !current.sections.get(section).is_some_and(|shown| shown.contains(*fact));
            missing.extend(facts.iter().filter(lacks).map(|fact| format!("[{section}] {fact}")));
        }
        missing
    }

    /// Removes the facts that `other` lacks.
    pub fn intersect(&mut self, other: &Self) {
        for (section, facts) in &mut self.sections {
            facts.retain(|fact| other.sections.get(section).is_some_and(|shown| shown.contains(fact)));
        }
    }
}

impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (section, facts)) in self.sections.iter().enumerate() {
            writeln!(f, "{}[{section}]", if index == 0 { "" } else { "\n" })?;
            facts.iter().try_for_each(|fact| writeln!(f, "{fact}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(text: &str) -> Facts {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let facts = Facts::read(file.path()).unwrap();
        assert_eq!(facts.to_string(), text);
        facts
    }

    #[test]
    fn additions_are_compatible_and_removals_are_not() {
        let (old, new) = (facts("[a]\nx\n"), facts("[a]\nx\ny\n\n[b]\nx\n"));
        assert!(old.missing_from(&new).is_empty());
        assert_eq!(new.missing_from(&old), ["[a] y", "[b] x"]);
    }
}
