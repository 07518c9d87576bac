//! Reads a crate's source text, and finds the tokens and paths in it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The text of each source file, by its path relative to `src`.
pub type Sources = BTreeMap<String, String>;

/// An identifier, `::`, or any other single character, with its line number.
pub struct Token<'a> {
    pub text: &'a str,
    pub line: usize,
}

/// One path of a `use` tree or an expression.
pub struct Reference<'a> {
    pub segments: Vec<&'a str>,
    pub alias: Option<&'a str>,
    pub line: usize,
}

fn is_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The length of the comment, string literal or character literal at the start of `rest`, if there is one.
fn comment_or_literal(rest: &str) -> Option<usize> {
    let through = |from: usize, end: &str| rest[from..].find(end).map_or(rest.len(), |at| from + at + end.len());
    if rest.starts_with("//") {
        return Some(through(2, "\n"));
    }
    if rest.starts_with("/*") {
        return Some(through(2, "*/"));
    }
    if let Some(raw) = rest.strip_prefix("br").or(rest.strip_prefix('r')) {
        let body = raw.trim_start_matches('#');
        let end = format!("\"{}", &raw[..raw.len() - body.len()]);
        return body.starts_with('"').then(|| through(rest.len() - body.len() + 1, &end));
    }
    if rest.starts_with("'\\") {
        return Some(through(3, "'"));
    }
    let mut chars = rest.char_indices();
    match chars.next()?.1 {
        // Without the closing quote, this is a lifetime.
        '\'' => chars.nth(1).filter(|(_, c)| *c == '\'').map(|(at, _)| at + 1),
        '"' => loop {
            match chars.next()? {
                (_, '\\') => _ = chars.next(),
                (at, '"') => break Some(at + 1),
                _ => {}
            }
        },
        _ => None,
    }
}

pub fn tokenize(mut rest: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut line) = (Vec::new(), 1);
    while let Some(first) = rest.chars().next() {
        let skipped = comment_or_literal(rest);
        let length = match skipped {
            Some(length) => length,
            None if is_identifier(first) => rest.find(|c| !is_identifier(c)).unwrap_or(rest.len()),
            None if rest.starts_with("::") => 2,
            None => first.len_utf8(),
        };
        let text = &rest[..length];
        if skipped.is_none() && !first.is_whitespace() {
            tokens.push(Token { text, line });
        }
        line += text.matches('\n').count();
        rest = &rest[length..];
    }
    tokens
}

/// Expands the path or `use` tree that starts at `tokens[at]` into `found`. Returns the position after it.
pub fn expand<'a>(
    tokens: &[Token<'a>],
    mut at: usize,
    mut segments: Vec<&'a str>,
    found: &mut Vec<Reference<'a>>,
) -> usize {
    let text = |at: usize| tokens.get(at).map(|token| token.text);
    while text(at + 1) == Some("::") {
        segments.push(tokens[at].text);
        at += 2;
    }
    if text(at) == Some("{") {
        at += 1;
        while text(at) != Some("}") {
            at = expand(tokens, at, segments.clone(), found);
            at += usize::from(text(at) == Some(","));
        }
        return at + 1;
    }
    segments.push(tokens[at].text);
    let alias = text(at + 2).filter(|_| text(at + 1) == Some("as"));
    found.push(Reference { segments, alias, line: tokens[at].line });
    at + if alias.is_some() { 3 } else { 1 }
}

/// Reads every file below `directory`, which is relative to this package.
pub fn sources(directory: &str) -> Sources {
    let (root, mut sources) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), Sources::new());
    read_sources(&root, &root, &mut sources);
    sources
}

fn read_sources(root: &Path, directory: &Path, sources: &mut Sources) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read_sources(root, &path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_string();
            sources.insert(name, fs::read_to_string(&path).unwrap());
        }
    }
}

/// The files that are no tests, each without its test module.
pub fn without_tests(sources: &Sources) -> impl Iterator<Item = (&str, &str)> {
    let files = sources.iter().filter(|(file, _)| !file.ends_with("tests.rs") && !file.ends_with("test_support.rs"));
    files.map(|(file, text)| (file.as_str(), text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()))
}
