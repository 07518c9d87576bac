//! Models an nftables table as a value and computes the minimal script that changes one version into another.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// The parts of a table that change at run time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// Rules by chain.
    pub chains: BTreeMap<String, Vec<String>>,
    /// The type and elements of each set.
    pub sets: BTreeMap<String, (&'static str, BTreeSet<String>)>,
    /// The entries of each map. The maps themselves always exist.
    pub maps: BTreeMap<&'static str, BTreeMap<String, String>>,
}

impl Ruleset {
    /// Returns the script that changes a table from `before` to `self` in one transaction. It is empty if nothing
    /// differs.
    pub fn script(&self, table: &str, before: &Ruleset) -> String {
        let mut script = String::new();
        let mut emit = |line: String| {
            // Writing to a `String` cannot fail.
            let _ = writeln!(script, "{line}");
        };
        for (name, (kind, elements)) in &self.sets {
            let held = before.sets.get(name).map(|(_, elements)| elements);
            if held.is_none() {
                emit(format!("add set {table} {name} {{ type {kind}; }}"));
            }
            let none = BTreeSet::new();
            let held = held.unwrap_or(&none);
            elements_of(held.difference(elements)).into_iter().for_each(|list| {
                emit(format!("delete element {table} {name} {list}"));
            });
            elements_of(elements.difference(held)).into_iter().for_each(|list| {
                emit(format!("add element {table} {name} {list}"));
            });
        }
        let changed = |name: &&String| before.chains.get(*name) != self.chains.get(*name);
        // Create all chains before any rule refers to one.
        for name in self.chains.keys().filter(|name| !before.chains.contains_key(*name)) {
            emit(format!("add chain {table} {name}"));
        }
        for name in self.chains.keys().filter(changed) {
            if before.chains.contains_key(name) {
                emit(format!("flush chain {table} {name}"));
            }
            for rule in &self.chains[name] {
                emit(format!("add rule {table} {name} {rule}"));
            }
        }
        let names: BTreeSet<&&str> = self.maps.keys().chain(before.maps.keys()).collect();
        for name in names {
            let none = BTreeMap::new();
            let (held, wanted) = (before.maps.get(*name).unwrap_or(&none), self.maps.get(*name).unwrap_or(&none));
            let gone = held.iter().filter(|(key, value)| wanted.get(*key) != Some(value)).map(|(key, _)| key.clone());
            elements_of(gone).into_iter().for_each(|list| emit(format!("delete element {table} {name} {list}")));
            let new = wanted.iter().filter(|(key, value)| held.get(*key) != Some(value));
            let new = new.map(|(key, value)| format!("{key} : {value}"));
            elements_of(new).into_iter().for_each(|list| emit(format!("add element {table} {name} {list}")));
        }
        // Delete chains and sets last, when nothing refers to them.
        let gone: Vec<&String> = before.chains.keys().filter(|name| !self.chains.contains_key(*name)).collect();
        for name in &gone {
            emit(format!("flush chain {table} {name}"));
        }
        for name in &gone {
            emit(format!("delete chain {table} {name}"));
        }
        for name in before.sets.keys().filter(|name| !self.sets.contains_key(*name)) {
            emit(format!("delete set {table} {name}"));
        }
        script
    }
}

/// Formats a list of elements. Returns `None` if it is empty.
fn elements_of<T: AsRef<str>>(elements: impl Iterator<Item = T>) -> Option<String> {
    let mut list = String::new();
    for element in elements {
        list.push_str(if list.is_empty() { "{ " } else { ", " });
        list.push_str(element.as_ref());
    }
    (!list.is_empty()).then(|| list + " }")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(chain: &str, rule: &str, element: &str) -> Ruleset {
        let mut rules = Ruleset::default();
        rules.chains.insert(chain.into(), vec![rule.into()]);
        rules.sets.insert("s".into(), ("ipv4_addr", BTreeSet::from([element.to_string()])));
        rules.maps.insert("m", BTreeMap::from([("1.1.1.1".into(), format!("goto {chain}"))]));
        rules
    }

    #[test]
    fn the_script_has_only_the_differences_in_dependency_order() {
        let (empty, one, two) = (Ruleset::default(), with("a", "accept", "1"), with("b", "drop", "2"));
        assert_eq!(one.script("ip t", &one), "");
        let first = "add set ip t s { type ipv4_addr; }\nadd element ip t s { 1 }\nadd chain ip t a\n\
                     add rule ip t a accept\nadd element ip t m { 1.1.1.1 : goto a }\n";
        assert_eq!(one.script("ip t", &empty), first);
        let change = "delete element ip t s { 1 }\nadd element ip t s { 2 }\nadd chain ip t b\nadd rule ip t b drop\n\
                      delete element ip t m { 1.1.1.1 }\nadd element ip t m { 1.1.1.1 : goto b }\n\
                      flush chain ip t a\ndelete chain ip t a\n";
        assert_eq!(two.script("ip t", &one), change);
        let end = "delete element ip t m { 1.1.1.1 }\nflush chain ip t a\ndelete chain ip t a\ndelete set ip t s\n";
        assert_eq!(empty.script("ip t", &one), end);
        let again = with("a", "drop", "1");
        assert_eq!(again.script("ip t", &one), "flush chain ip t a\nadd rule ip t a drop\n");
    }
}
