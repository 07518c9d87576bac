//! Parses YAML into a tree of nodes that carry their source position.
//!
//! Scalars keep their source text, so `1.10` and `0755` are unchanged. Most values of an app file are strings, whatever
//! type YAML would infer. As in Compose, an unquoted `True` or `FALSE` in a mapping becomes lower case.

use std::cell::RefCell;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::options::{DuplicateKeyPolicy, NonFiniteFloatPolicy};
use serde_saphyr::{Spanned, Tagged};

use super::dialect;
use super::numbers::{self, Unquoted};

/// The maximum number of nodes in a file, counting each use of an alias with all that it expands to.
const NODES_MAX: usize = 100_000;
/// The maximum total size of a file's scalars, counting each use of an alias, in bytes.
const SCALAR_BYTES_MAX: usize = 4 << 20;
/// The maximum number of YAML documents in a file.
const DOCUMENTS_MAX: usize = 64;
/// The maximum length of a key, in characters. YAML itself has this limit for a key without `?`.
const KEY_CHARS_MAX: usize = 1_024;
/// The amount of text that weighs as much as one node, in bytes.
const NODE_BYTES: usize = 128;

/// A source position. Lines and columns start at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The index of the file, starting at 0.
    pub file: u16,
    pub line: u32,
    pub column: u32,
}

/// A value and its position.
#[derive(Clone, Debug)]
pub struct Node {
    pub place: Position,
    pub value: Value,
}

/// The content of a node.
#[derive(Clone, Debug)]
pub enum Value {
    Null,
    /// The source text of a scalar.
    Scalar(String),
    List(Vec<Node>),
    Map(Vec<Entry>),
    /// `!reset` discards the value from earlier files. It is resolved after merging.
    Reset,
    /// `!override` replaces the value from earlier files. It is resolved after merging.
    Override(Box<Value>),
    /// A null that replaced the earlier value of a variable in `environment`.
    Cleared,
}

/// One entry of a mapping.
#[derive(Clone, Debug)]
pub struct Entry {
    pub key: String,
    pub at: Position,
    pub value: Node,
}

impl Value {
    /// The value's type, for messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Value::Null | Value::Cleared => "nothing",
            Value::Scalar(_) => "a single value",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
            Value::Reset => "!reset",
            Value::Override(_) => "!override",
        }
    }

    /// The number of nodes in the value. Long text counts as several nodes.
    pub fn weight(&self) -> usize {
        match self {
            Value::Null | Value::Reset | Value::Cleared => 1,
            Value::Scalar(text) => 1 + text.len() / NODE_BYTES,
            Value::List(items) => items.iter().map(|item| item.value.weight()).sum::<usize>() + 1,
            Value::Map(entries) => {
                entries.iter().map(|entry| entry.key.len() / NODE_BYTES + entry.value.value.weight()).sum::<usize>() + 1
            }
            Value::Override(value) => value.weight(),
        }
    }
}

impl Node {
    /// Creates a scalar.
    pub fn text(place: Position, text: impl Into<String>) -> Self {
        Self { place, value: Value::Scalar(text.into()) }
    }

    /// Creates a mapping.
    pub fn mapping<'a>(place: Position, entries: impl IntoIterator<Item = (&'a str, Node)>) -> Self {
        let entries = entries.into_iter().map(|(key, value)| Entry { key: key.into(), at: place, value });
        Self { place, value: Value::Map(entries.collect()) }
    }

    /// Sets a key of a mapping to a scalar.
    pub fn set(&mut self, key: &str, text: impl Into<String>) {
        self.take(key);
        if let Value::Map(entries) = &mut self.value {
            entries.push(Entry { key: key.into(), at: self.place, value: Node::text(self.place, text) });
        }
    }

    /// The text of a scalar.
    pub fn scalar(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(text) => Some(text),
            _ => None,
        }
    }

    /// The value of a key in a mapping.
    pub fn get(&self, key: &str) -> Option<&Node> {
        match &self.value {
            Value::Map(entries) => entries.iter().find(|entry| entry.key == key).map(|entry| &entry.value),
            _ => None,
        }
    }

    /// Removes a key from a mapping.
    pub fn take(&mut self, key: &str) -> Option<Entry> {
        let Value::Map(entries) = &mut self.value else { return None };
        let at = entries.iter().position(|entry| entry.key == key)?;
        Some(entries.remove(at))
    }
}

/// A YAML syntax error, or an exceeded limit.
#[derive(Clone, Debug)]
pub struct SyntaxError {
    pub place: Position,
    pub message: String,
}

/// Parses the non-empty YAML documents of the file with this index. Depth and expanded size are limited.
/// `reparsed` counts the work for [`dialect`], over all files of the app.
pub fn read(text: &str, file: u16, reparsed: &mut usize) -> Result<(Vec<Node>, Unquoted), SyntaxError> {
    // The library's offsets would not count the byte order mark.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    read_strictly(text, file).or_else(|error| match dialect::repaired(text, reparsed) {
        Some(repaired) => read_strictly(&repaired, file),
        None => Err(error),
    })
}

fn read_strictly(text: &str, file: u16) -> Result<(Vec<Node>, Unquoted), SyntaxError> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: 24,
            max_events: 2 * NODES_MAX,
            max_nodes: NODES_MAX,
            max_documents: DOCUMENTS_MAX,
            max_aliases: NODES_MAX,
            max_anchors: NODES_MAX,
            // The other limits bound the expansion, so one anchor may have any number of aliases.
            enforce_alias_anchor_ratio: false,
            max_total_scalar_bytes: SCALAR_BYTES_MAX,
        },
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        strict_booleans: true,
        with_snippet: false,
        emit_comments: false,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
    };
    match serde_saphyr::from_multiple_with_options::<Spanned<Raw>>(text, options) {
        Ok(documents) => {
            let source = Source { text, file, unquoted: RefCell::default() };
            let documents = documents.into_iter().map(|raw| node(raw, &source)).collect();
            Ok((documents, source.unquoted.into_inner()))
        }
        Err(error) => {
            let start = Position { file, line: 1, column: 1 };
            let place = error.location().map_or(start, |location| place(location, file));
            let cause = pasted_text(text, place.line).map(|cause| format!("; {cause}")).unwrap_or_default();
            Err(SyntaxError { place, message: message(&error) + &cause })
        }
    }
}

/// Names a leftover of copying from a web page, if the line of an error or the line before it has one.
fn pasted_text(text: &str, line: u32) -> Option<String> {
    let mut near = (1..=line).zip(text.lines()).skip(line.saturating_sub(2) as usize);
    near.find_map(|(number, text)| match text {
        _ if text.starts_with("```") => Some(format!("remove the Markdown fence in line {number}")),
        _ if text.contains('\u{a0}') => Some(format!("replace the no-break space in line {number} with a space")),
        _ => None,
    })
}

fn message(error: &serde_saphyr::Error) -> String {
    use serde_saphyr::Error;
    match error.without_snippet() {
        Error::Budget { breach: BudgetBreach::Documents { .. }, .. } => {
            format!("the file contains more than {DOCUMENTS_MAX} YAML documents")
        }
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => "lists and mappings are nested too deeply".into(),
        Error::Budget { .. } => "the file is too large or expands too many aliases".into(),
        Error::AliasError { error, .. } => message(error),
        other => {
            let messages = other.render();
            // The library appends the position, which is reported separately.
            messages.split(" at line ").next().unwrap_or(&messages).trim().to_string()
        }
    }
}

/// The library's output. The original text of a plain scalar must be taken from the source.
enum Raw {
    Null,
    Plain(String),
    Text(String),
    List(Vec<Tagged<Spanned<Raw>>>),
    Map(Vec<(Spanned<String>, Tagged<Spanned<Raw>>)>),
}

struct Source<'a> {
    text: &'a str,
    file: u16,
    unquoted: RefCell<Unquoted>,
}

impl Source<'_> {
    /// The text of a scalar in the file, with its quotes.
    fn written(&self, raw: &Spanned<Raw>) -> Option<&str> {
        let span = raw.defined.span();
        let start = usize::try_from(span.byte_offset()?).ok()?;
        let end = start.checked_add(usize::try_from(span.byte_len()?).ok()?)?;
        self.text.get(start..end)
    }
}

fn place(location: serde_saphyr::Location, file: u16) -> Position {
    let number = |n: u64| u32::try_from(n).unwrap_or(u32::MAX).max(1);
    Position { file, line: number(location.line()), column: number(location.column()) }
}

/// Converts the library's output. The parser's depth limit bounds the recursion.
fn node(raw: Spanned<Raw>, source: &Source) -> Node {
    let written = source.written(&raw);
    let value = match raw.value {
        Raw::Null => Value::Null,
        Raw::Plain(value) => Value::Scalar(written.map_or(value, str::to_string)),
        Raw::Text(text) => Value::Scalar(text),
        Raw::List(items) => {
            let kept = items.into_iter().filter(|Tagged(_, tag)| tag.as_deref() != Some("!reset"));
            Value::List(kept.map(|Tagged(item, tag)| tagged(item, tag.as_deref(), source)).collect())
        }
        Raw::Map(entries) => Value::Map(entries.into_iter().map(|(key, value)| entry(key, value, source)).collect()),
    };
    Node { place: place(raw.referenced, source.file), value }
}

/// Converts a node that may have a tag. `!!int "3"` is the number, not its spelling with the quotes.
fn tagged(mut raw: Spanned<Raw>, tag: Option<&str>, source: &Source) -> Node {
    let is_typed = tag.is_some_and(|tag| ["int", "float", "bool"].iter().any(|name| tag.ends_with(name)));
    if is_typed && let Raw::Plain(value) = &mut raw.value {
        raw.value = Raw::Text(std::mem::take(value));
    }
    node(raw, source)
}

/// Converts a mapping entry, with the tags `!reset` and `!override`.
fn entry(key: Spanned<String>, Tagged(value, tag): Tagged<Spanned<Raw>>, source: &Source) -> Entry {
    let written = source.written(&value).filter(|_| tag.is_none());
    let mut value = tagged(value, tag.as_deref(), source);
    if let Value::Scalar(text) = &mut value.value
        && written == Some(text.as_str())
    {
        if ["True", "TRUE", "False", "FALSE"].contains(&text.as_str()) {
            text.make_ascii_lowercase();
        } else if numbers::converted(text).is_some() {
            source.unquoted.borrow_mut().insert((value.place, text.clone()));
        }
    }
    match tag.as_deref() {
        Some("!reset") => value.value = Value::Reset,
        Some("!override") => value.value = Value::Override(Box::new(value.value)),
        _ => {}
    }
    Entry { at: place(key.referenced, source.file), key: key.value, value }
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a value, a list or a mapping")
    }

    fn visit_unit<E>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_none<E>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Raw, E> {
        Ok(Raw::Text(value.to_string()))
    }

    fn visit_string<E>(self, value: String) -> Result<Raw, E> {
        Ok(Raw::Text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Raw, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Raw::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Raw, A::Error> {
        let mut map = Vec::new();
        while let Some(key) = entries.next_key::<Spanned<String>>()? {
            // The path of every value below a key repeats it.
            if key.value.chars().nth(KEY_CHARS_MAX).is_some() {
                return Err(A::Error::custom(format!("a key is longer than {KEY_CHARS_MAX} characters")));
            }
            map.push((key, entries.next_value()?));
        }
        Ok(Raw::Map(map))
    }
}
