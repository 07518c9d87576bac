//! Prints a Compose file as YAML from which the parser reads the same values.

use serde_json::Value;

/// The keys that precede the others, which are sorted.
const FIRST: [&str; 9] = ["name", "services", "image", "entrypoint", "command", "type", "source", "target", "test"];
/// Words that YAML reads as something else than a string.
const KEYWORDS: [&str; 12] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n", "inf", "infinity", "nan"];

pub fn print(file: &Value) -> String {
    let mut text = String::new();
    write(&mut text, file, 0, false);
    text
}

/// Writes a value after its key, or after the dash of a list item.
fn write(text: &mut String, value: &Value, indent: usize, is_item: bool) {
    let line = format!("\n{}", " ".repeat(indent));
    match value {
        Value::Object(entries) if !entries.is_empty() => {
            let mut entries: Vec<_> = entries.iter().collect();
            entries.sort_by_key(|&(key, _)| (FIRST.iter().position(|first| first == key).unwrap_or(FIRST.len()), key));
            for (index, (key, value)) in entries.into_iter().enumerate() {
                // An empty line separates the sections.
                text.push_str(if indent == 0 && index > 0 { "\n" } else { "" });
                text.push_str(if is_item && index == 0 { " " } else { &line });
                text.push_str(&scalar(key));
                text.push(':');
                write(text, value, indent + 2, false);
            }
            text.push_str(if indent == 0 { "\n" } else { "" });
        }
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                text.push_str(&line);
                text.push('-');
                write(text, item, indent + 2, true);
            }
        }
        Value::String(string) => {
            let string = string.replace('$', "$$");
            if !fits_block(&string) {
                return text.push_str(&format!(" {}", scalar(&string)));
            }
            text.push_str(if string.ends_with('\n') { " |" } else { " |-" });
            for one in string.lines() {
                text.push_str(if one.is_empty() { "\n" } else { &line });
                text.push_str(one);
            }
        }
        Value::Null => {}
        other => text.push_str(&format!(" {other}")),
    }
}

/// Whether a text has several lines, and a literal block keeps it exactly.
fn fits_block(text: &str) -> bool {
    let body = text.strip_suffix('\n').unwrap_or(text);
    text.contains('\n')
        && body.starts_with(|c: char| !c.is_whitespace())
        && body.ends_with(|c: char| !c.is_whitespace())
        && body.chars().all(|c| matches!(c, '\n' | '\t') || !needs_escape(c))
}

fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{a0}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn scalar(text: &str) -> String {
    let is_word = (text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/') || text.starts_with("./"))
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_./:@=+-".contains(c))
        && !text.ends_with(':')
        && !KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    if is_word || (unit != text && ["ms", "s", "m", "h", "k", "g"].contains(&unit)) {
        return text.into();
    }
    let escaped = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".into(),
        c if needs_escape(c) => format!("\\u{:04x}", u32::from(c)),
        c => c.into(),
    };
    format!("\"{}\"", text.chars().map(escaped).collect::<String>())
}
