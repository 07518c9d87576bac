//! Writes the same content in the many ways that Docker Compose accepts: as YAML, as an env file, and as bytes.

use serde_json::{Map, Value};

use crate::random::Random;

/// A string that starts with this is YAML source, such as a tag.
pub const VERBATIM: &str = "\u{1}";

/// Writes a YAML file.
pub fn yaml(random: &mut Random, root: &Value) -> Vec<u8> {
    let step = random.pick(&[1, 2, 4]);
    let mut writer = Yaml { random, step, anchors: Vec::new() };
    let body = writer.entries(root.as_object().unwrap(), 0);
    let anchors = writer.anchors.concat();
    let start = random.pick(&["", "", "---\n", "%YAML 1.1\n---\n", "# größe: [\n\n", "--- # a comment\n"]);
    let end = random.pick(&["", "", "...\n", "\n\n# the end", "---\nx-more: 1\n"]);
    let text = format!("{start}{anchors}{body}{end}").replace('\n', random.pick(&["\n", "\n", "\r\n", "\r"]));
    let marked = format!("\u{feff}{text}");
    match random.below(8) {
        0 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        1 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        2 => marked.into_bytes(),
        _ => text.into_bytes(),
    }
}

struct Yaml<'a> {
    random: &'a mut Random,
    /// The indentation of one level.
    step: usize,
    /// The top-level extensions that define the anchors.
    anchors: Vec<String>,
}

impl Yaml<'_> {
    fn entries(&mut self, entries: &Map<String, Value>, indent: usize) -> String {
        let entry = |(key, value): (&String, &Value)| {
            let pad = " ".repeat(indent);
            let before = self.random.pick(&["", "", "", "", "\n", "# a: comment\n"]);
            let key = match self.random.below(10) {
                0 => format!("'{key}'"),
                1 => format!("\"{key}\" "),
                2 => format!("? {key}\n{pad}"),
                _ => key.clone(),
            };
            format!("{before}{pad}{key}:{}", self.block(value, indent))
        };
        entries.iter().map(entry).collect()
    }

    /// Writes what follows the colon or dash that has this indentation.
    fn block(&mut self, value: &Value, indent: usize) -> String {
        let inner = indent + self.step;
        let pad = " ".repeat(inner);
        let has_source = value.to_string().contains("\\u0001");
        match (value, self.random.below(8)) {
            (Value::Null, choice) => ["\n", " ~\n", " null\n", " NULL\n"][choice % 4].into(),
            (Value::Object(entries), 2..) if !entries.is_empty() => format!("\n{}", self.entries(entries, inner)),
            (Value::Object(_), 1) => format!("\n{pad}<<: {}\n", self.alias(value)),
            (Value::Array(items), 3..) if !items.is_empty() && !has_source => {
                let item = |item| format!("{pad}-{}", self.block(item, inner));
                format!("\n{}", items.iter().map(item).collect::<String>())
            }
            (Value::String(text), 0) if text.starts_with(char::is_alphanumeric) => {
                format!(" {}\n{pad}{text}\n", self.random.pick(&["|-", ">-", "|- # a comment"]))
            }
            (Value::String(text), 1) if is_plain(text) => format!(" {text}{}\n", self.random.pick(&["", " ", " # c"])),
            (_, 2) if !has_source => format!(" {} \n", self.alias(value)),
            _ => {
                let text = self.flow(value, inner);
                let touches = text.ends_with(['"', '\'', ']', '}']) && self.random.one_in(6);
                format!(" {text}{}\n", if touches { "#c" } else { self.random.pick(&["", "", " # c"]) })
            }
        }
    }

    fn alias(&mut self, value: &Value) -> String {
        let text = self.flow(value, 1);
        // Compose merges the extensions of several files too, so their names must differ.
        let name = format!("a-{}", self.random.below(usize::MAX));
        self.anchors.push(format!("x-{name}: &{name} {text}\n"));
        format!("*{name}")
    }

    fn flow(&mut self, value: &Value, indent: usize) -> String {
        let pad = format!("\n{}", " ".repeat(indent));
        let comma = format!(",{}", self.random.pick(&[" ", " ", "", pad.as_str(), "\n", "\n\t"]));
        match value {
            Value::Object(entries) => {
                let entry = |(key, value): (&String, &Value)| format!("\"{key}\": {}", self.flow(value, indent));
                format!("{{{}}}", entries.iter().map(entry).collect::<Vec<_>>().join(&comma))
            }
            Value::Array(items) => {
                let items: Vec<String> = items.iter().map(|item| self.flow(item, indent)).collect();
                format!("[{}{}]", items.join(&comma), if !items.is_empty() && self.random.one_in(4) { "," } else { "" })
            }
            Value::String(text) => match text.strip_prefix(VERBATIM) {
                Some(source) => source.into(),
                None => self.quoted(text, &pad),
            },
            other => other.to_string(),
        }
    }

    fn quoted(&mut self, text: &str, pad: &str) -> String {
        // A line break in quotes stands for a space.
        let space = self.random.pick(&[" ", " ", pad, "\n", "\n\t"]);
        let quoted = match self.random.below(4) {
            0 | 1 => format!("'{}'", text.replace('\'', "''")),
            2 => Value::from(text).to_string().replace('ö', "\\u00f6").replace('\'', "\\'"),
            _ => Value::from(text).to_string(),
        };
        format!("{}{}", self.random.pick(&["", "", "", "!!str "]), quoted.replacen(' ', space, 1))
    }
}

fn is_plain(text: &str) -> bool {
    let is_word = ["true", "false", "null"].contains(&text.to_lowercase().as_str());
    text.starts_with(|c: char| c.is_alphabetic() || "$/".contains(c))
        && !is_word
        && !text.contains(": ")
        && !text.ends_with(':')
        && !text.contains(" #")
}

/// Writes an env file that defines these variables, whose values have no backslash.
pub fn env_file(random: &mut Random, variables: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = random.pick(&["", "", "\u{feff}"]).as_bytes().to_vec();
    let newline = random.pick(&["\n", "\r\n"]);
    for (name, value) in variables {
        let filler: [&[u8]; 6] = [b"", b"", b"  \t", b"# it's \"a\" comment", b"# caf\xe9", b"UNDEFINED"];
        bytes.extend([random.pick(&filler), newline.as_bytes()].concat());
        let value = match random.below(3) {
            0 => format!("'{}'", value.replace('\'', "\\'")),
            1 => format!("\"{}\"", value.replace('"', "\\\"")),
            _ => value.to_string(),
        };
        let (start, equals) = (random.pick(&["", "", "export ", "  "]), random.pick(&["=", "=", " = ", ": "]));
        let end = if value.is_empty() { "" } else { random.pick(&["", "", " ", " # a comment"]) };
        bytes.extend(format!("{start}{name}{equals}{value}{end}{newline}").bytes());
    }
    if random.one_in(3) && !variables.is_empty() {
        bytes.truncate(bytes.len() - newline.len());
    }
    bytes
}
