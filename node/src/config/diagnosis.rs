//! Explains the errors of a configuration file, and finds the entries that are valid but probably mean something else.
//!
//! Each message has the position and the key. It does not quote the line, which may hold a token.

use std::ops::Range;

use rialto_protocol::compose::nearest;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue, Error};

/// The settings that take a size.
const SIZES: [&str; 5] = ["memory", "disk", "log-budget", "max-image-size", "evict-images-below"];
/// A smaller number of bytes was probably meant as MiB or GiB.
const SIZE_BYTES_MIN: u64 = 4 << 20;

/// The text of a file, and the keys that are valid above its first table.
pub(super) struct Diagnosis<'a> {
    pub text: &'a str,
    pub settings: &'a [&'a str],
}

/// A key and its value, at any depth.
struct Entry<'a> {
    /// The dotted name of the enclosing table. It is empty at the top.
    table: String,
    key: &'a Spanned<DeString<'a>>,
    value: &'a Spanned<DeValue<'a>>,
}

impl Entry<'_> {
    fn name(&self) -> &str {
        self.key.get_ref()
    }

    fn path(&self) -> String {
        if self.table.is_empty() { self.name().into() } else { format!("{}.{}", self.table, self.name()) }
    }
}

impl Diagnosis<'_> {
    pub fn explain(&self, error: &Error) -> String {
        let Some(span) = error.span() else { return error.message().into() };
        let position = self.position(span.start);
        let Ok(document) = DeTable::parse(self.text) else {
            let key = self.key_before(span.start).map(|key| format!("{key}: ")).unwrap_or_default();
            return format!("{position}: {key}{}", error.message());
        };

        // A table precedes its entries, so the last match is the innermost.
        let entries = entries(document.get_ref(), "");
        let is_at_error =
            |entry: &&Entry<'_>| entry.key.span().contains(&span.start) || entry.value.span().contains(&span.start);
        match entries.iter().rfind(is_at_error) {
            Some(entry) => format!("{position}: {}: {}", entry.path(), self.with_hint(entry, error.message())),
            None => format!("{position}: {}", error.message()),
        }
    }

    fn with_hint(&self, entry: &Entry<'_>, message: &str) -> String {
        // serde offers the valid names only in its message: each is in backticks, after the name that was written.
        let mut quoted = message.split('`').skip(1).step_by(2);
        let written = quoted.next().unwrap_or_default();
        let mut valid: Vec<&str> = quoted.collect();
        let is_unknown_key = message.starts_with("unknown field");

        if self.is_setting_in_table(entry) {
            let problem = if is_unknown_key { "unknown key" } else { message };
            return format!("{problem}; {}", how_to_move(entry));
        }
        if !is_unknown_key {
            let near = nearest(written, &valid).map(|near| format!("; did you mean '{near}'?"));
            return format!("{message}{}", near.unwrap_or_default());
        }

        if entry.table.is_empty() {
            valid = self.settings.to_vec();
        }
        match nearest(&entry.name().replace('_', "-"), &valid) {
            Some(near) => format!("unknown key; did you mean '{near}'?"),
            None => format!("unknown key; the keys here are {}", valid.join(", ")),
        }
    }

    /// The warnings about a file without errors. `is_valid` says whether a text would be a valid file.
    pub fn warnings(&self, is_valid: impl Fn(&str) -> bool) -> Vec<String> {
        let Ok(document) = DeTable::parse(self.text) else { return Vec::new() };
        let mut warnings = Vec::new();
        for entry in entries(document.get_ref(), "") {
            let warning = match entry.table.as_str() {
                "" => self.size_without_unit(&entry),
                "labels" => self.misplaced(&entry, "label", &is_valid),
                "resources" => self.misplaced(&entry, "resource", &is_valid),
                // The other tables refuse unknown keys.
                _ => None,
            };
            if let Some(warning) = warning {
                warnings.push(format!("{}: {}: {warning}", self.position(entry.key.span().start), entry.path()));
            }
        }
        warnings
    }

    fn size_without_unit(&self, entry: &Entry<'_>) -> Option<String> {
        if !SIZES.contains(&entry.name()) {
            return None;
        }
        let digits = self.source(entry.value.span()).trim_matches(['"', '\'']).replace('_', "");
        let bytes = digits.parse().ok()?;

        // A size cannot be 0, so this is the way to turn early eviction off.
        if entry.name() == "evict-images-below" && bytes == 1 {
            return None;
        }
        tiny_size(bytes)
    }

    fn misplaced(&self, entry: &Entry<'_>, kind: &str, is_valid: &impl Fn(&str) -> bool) -> Option<String> {
        if !self.is_setting_in_table(entry) {
            return None;
        }

        // `disk = "ssd"` is a label, because the setting takes no such value. A name like `api-tls` is no coincidence.
        let name = entry.name();
        if !name.contains('-') && !is_valid(&format!("{name} = {}", self.source(entry.value.span()))) {
            return None;
        }
        Some(format!(
            "this is a {kind}, and has no effect as a setting; {}, or write \"{name}\" in quotes to keep the {kind}",
            how_to_move(entry)
        ))
    }

    /// Whether a line below a table's header starts with the name of a setting. A line that is appended to the file does
    /// that, unlike a quoted key, a dotted key or an inline table.
    fn is_setting_in_table(&self, entry: &Entry<'_>) -> bool {
        let key = entry.key.span();
        !entry.table.is_empty()
            && self.settings.contains(&self.source(key.clone()))
            && self.line_before(key.start).trim().is_empty()
    }

    /// The key in the line of a syntax error.
    fn key_before(&self, offset: usize) -> Option<&str> {
        let start = offset.saturating_sub(self.line_before(offset).len());
        let (key, _) = self.text.get(start..)?.lines().next()?.split_once('=')?;
        Some(key.trim())
    }

    fn position(&self, offset: usize) -> String {
        let line = self.source(0..offset).matches('\n').count() + 1;
        let column = self.line_before(offset).chars().count() + 1;
        format!("line {line}, column {column}")
    }

    fn line_before(&self, offset: usize) -> &str {
        self.source(0..offset).rsplit('\n').next().unwrap_or_default()
    }

    fn source(&self, span: Range<usize>) -> &str {
        self.text.get(span).unwrap_or_default()
    }
}

/// The warning for a size that has probably lost its unit.
pub(super) fn tiny_size(bytes: u64) -> Option<String> {
    (bytes < SIZE_BYTES_MIN)
        .then(|| format!("this means {bytes} bytes; add a unit, as in \"{bytes}MiB\" or \"{bytes}GiB\""))
}

fn how_to_move(entry: &Entry<'_>) -> String {
    format!("to set {}, move the line from [{}] to above the first table", entry.name(), entry.table)
}

/// The entries of a table and of the tables in it. The parser limits their depth.
fn entries<'a>(table: &'a DeTable<'a>, name: &str) -> Vec<Entry<'a>> {
    let mut all = Vec::new();
    for (key, value) in table {
        let entry = Entry { table: name.into(), key, value };
        let inner = value.get_ref().as_table().map(|inner| entries(inner, &entry.path()));
        all.push(entry);
        all.extend(inner.unwrap_or_default());
    }
    all
}

#[cfg(test)]
mod tests {
    use crate::config::{Environment, Settings};

    fn read(text: &str, flags: &str) -> Result<Vec<String>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let line = format!("rialtod --config {} {flags}", file.path().display());
        let args: Vec<String> = line.split_whitespace().map(String::from).collect();
        let environment = Environment { variable: &|_| None, is_root: true, host_name: "host".into() };
        Settings::read(&args, &environment).map(|settings| settings.warnings).map_err(|error| error.to_string())
    }

    #[test]
    fn an_error_has_its_position_its_key_and_a_hint() {
        for (text, expected) in [
            ("cpus = 1\n memroy = '1g'", "line 2, column 2: memroy: unknown key; did you mean 'memory'?"),
            ("acme_dns_server = 'a'", "did you mean 'acme-dns-server'?"),
            ("[label]\nzone = 'a'", "line 1, column 2: label: unknown key; did you mean 'labels'?"),
            ("colour = 1", "unknown key; the keys here are "),
            ("memory = 'x'", "line 1, column 10: memory: \"x\" is not a valid size"),
            ("log-format = 'jsno'", "did you mean 'json'?"),
            ("\njoin = rialto1.secret", "line 2, column 8: join: "),
            ("[registries.host.a]\nmirror = []", "registries.host.a.mirror: unknown key; did you mean 'mirrors'?"),
            ("[registries]\nmtu = 1400", "registries.mtu: unknown key; to set mtu, move the line from [registries]"),
            ("[labels]\ncpus = 4", "to set cpus, move the line from [labels]"),
        ] {
            let error = read(text, "").unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn an_entry_that_probably_means_something_else_gets_a_warning() {
        for (text, flags, expected) in [
            ("[labels]\nzone = 'a'\nencrypt = 'always'", "", "line 3, column 1: labels.encrypt: this is a label"),
            ("[labels]\napi-tls = 'yes'", "", "labels.api-tls: this is a label"),
            ("[resources]\nmtu = 1400", "", "resources.mtu: this is a resource"),
            ("memory = 2048", "", "line 1, column 1: memory: this means 2048 bytes"),
            ("log-budget = '500'", "", "log-budget: this means 500 bytes"),
            ("", "--disk 200", "disk: this means 200 bytes"),
        ] {
            let warnings = read(text, flags).unwrap();
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{text}: {warnings:?}");
        }
    }

    #[test]
    fn a_file_that_means_what_it_says_gets_none() {
        for text in [
            "memory = 2147483648\nlog-budget = '64k'\nevict-images-below = 1",
            "[labels]\ndisk = 'ssd'\ngpu = 'a100'\n\"name\" = 'a'",
            "labels = { name = 'a' }\nresources.mtu = 1400",
        ] {
            assert_eq!(read(text, ""), Ok(Vec::new()), "{text}");
        }
    }
}
