//! Writes a merged file as YAML or JSON, so that both Rialto and Docker Compose read the same values from it.

use std::fmt::Write;

use serde::{Serialize, Serializer};

use super::tree::{Node, Value};

/// The tree keeps no types. Compose takes a string for every number and switch, so a value is one unless its key is here.
const NUMBERS: &str = "replicas scale retries parallelism max_attempts max_replicas_per_node copies min_copies min max port \
    priority";
const SWITCHES: &str = "read_only init privileged tty stdin_open external internal required nocopy create_host_path disable \
    no_cache pull per_replica";
/// The mappings whose keys the user chooses, and whose values are always strings.
const DICTIONARIES: &str = "environment labels annotations args sysctls options driver_opts additional_contexts";
/// The words that some version of YAML does not read as strings.
const RESERVED: &str = "true false yes no on off y n null nan inf infinity";

/// An app's files as one. Its variables are resolved, and each remaining `$` is escaped.
#[derive(Clone, Debug)]
pub struct MergedFile(Vec<(String, Item)>);

#[derive(Clone, Debug)]
enum Item {
    Null,
    Switch(bool),
    Number(u32),
    Text(String),
    List(Vec<Item>),
    Map(Vec<(String, Item)>),
}

impl MergedFile {
    pub(super) fn of(root: &Node) -> Self {
        match item("", "", root) {
            Item::Map(entries) => Self(entries),
            _ => Self(Vec::new()),
        }
    }

    /// Adds the app's name, which may have come from a flag or a directory.
    #[must_use]
    pub fn named(mut self, app: &str) -> Self {
        self.0.insert(0, ("name".into(), Item::Text(app.into())));
        self
    }

    pub fn yaml(&self) -> String {
        let mut text = String::new();
        write_entries(&mut text, &self.0, 0, false);
        text
    }
}

fn has(words: &str, word: &str) -> bool {
    words.split_whitespace().any(|known| known == word)
}

/// Converts the value of `key` in the mapping `parent`.
fn item(parent: &str, key: &str, node: &Node) -> Item {
    match &node.value {
        Value::Scalar(text) => scalar(parent, key, text),
        Value::List(items) => Item::List(items.iter().map(|inner| item(key, "", inner)).collect()),
        Value::Map(entries) => {
            Item::Map(entries.iter().map(|entry| (entry.key.clone(), item(key, &entry.key, &entry.value))).collect())
        }
        // The merge has resolved the tags.
        Value::Null | Value::Cleared | Value::Reset | Value::Override(_) => Item::Null,
    }
}

fn scalar(parent: &str, key: &str, text: &str) -> Item {
    if !has(DICTIONARIES, parent) {
        if let Ok(switch) = text.parse()
            && has(SWITCHES, key)
        {
            return Item::Switch(switch);
        }
        if let Ok(number) = text.parse::<u32>()
            && number.to_string() == text
            && has(NUMBERS, key)
        {
            return Item::Number(number);
        }
    }
    Item::Text(text.replace('$', "$$"))
}

/// With `follows_dash`, the first entry continues the line of a list's item.
fn write_entries(text: &mut String, entries: &[(String, Item)], indent: usize, follows_dash: bool) {
    for (index, (key, value)) in entries.iter().enumerate() {
        let spaces = if follows_dash && index == 0 { 1 } else { indent };
        let _ = write!(text, "{:spaces$}{}:", "", spelled(key));
        write_value(text, value, indent + 2);
    }
}

/// Writes what follows a colon or a dash. Further lines get `indent`.
fn write_value(text: &mut String, value: &Item, indent: usize) {
    match value {
        Item::Null => text.push('\n'),
        Item::Switch(switch) => *text += &format!(" {switch}\n"),
        Item::Number(number) => *text += &format!(" {number}\n"),
        Item::Text(lines) if fits_block(lines) => {
            text.push_str(" |\n");
            for line in lines.lines() {
                let spaces = if line.is_empty() { 0 } else { indent };
                let _ = writeln!(text, "{:spaces$}{line}", "");
            }
        }
        Item::Text(word) => *text += &format!(" {}\n", spelled(word)),
        Item::List(items) if items.is_empty() => text.push_str(" []\n"),
        Item::List(items) => {
            text.push('\n');
            for item in items {
                let _ = write!(text, "{:indent$}-", "");
                match item {
                    Item::Map(entries) if !entries.is_empty() => write_entries(text, entries, indent + 2, true),
                    other => write_value(text, other, indent + 2),
                }
            }
        }
        Item::Map(entries) if entries.is_empty() => text.push_str(" {}\n"),
        Item::Map(entries) => {
            text.push('\n');
            write_entries(text, entries, indent, false);
        }
    }
}

/// Whether a literal block without indicators keeps a text, such as a script, exactly.
fn fits_block(text: &str) -> bool {
    let has_one_end = text.ends_with('\n') && !text.ends_with("\n\n");
    let has_blank_ends = text.lines().any(|line| line.ends_with(' '));
    let has_escapes = text.chars().any(|c| c != '\n' && needs_escape(c));
    has_one_end && !has_blank_ends && !has_escapes && !text.starts_with(char::is_whitespace)
}

/// Whether YAML or a terminal would not pass a character through.
fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Spells a string on one line, in quotes unless it cannot be taken for anything else.
fn spelled(text: &str) -> String {
    let starts_as_word = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/') || text.starts_with("./");
    let has_plain_characters = text.chars().all(|c| c.is_ascii_alphanumeric() || "_-./:@=+".contains(c));
    if starts_as_word && has_plain_characters && !text.ends_with(':') && !has(RESERVED, &text.to_ascii_lowercase()) {
        return text.into();
    }

    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            _ if needs_escape(c) => quoted += &format!("\\u{:04x}", u32::from(c)),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}

impl Serialize for MergedFile {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl Serialize for Item {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Item::Null => serializer.serialize_none(),
            Item::Switch(switch) => serializer.serialize_bool(*switch),
            Item::Number(number) => serializer.serialize_u32(*number),
            Item::Text(text) => serializer.serialize_str(text),
            Item::List(items) => serializer.collect_seq(items),
            Item::Map(entries) => serializer.collect_map(entries.iter().map(|(key, value)| (key, value))),
        }
    }
}
