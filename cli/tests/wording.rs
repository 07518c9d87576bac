//! Keeps internal words out of the CLI's text. It reads the string literals of the commands' source.

use std::fs;
use std::path::Path;

/// Literals that were once shown to users, and meant nothing to them.
const INTERNAL: [&str; 4] = ["SPEC", "PART", "learns", "{} (back)"];
/// The keys of an app file that messages name without backticks.
const FILE_KEYS: [&str; 2] = ["mem_reservation", "pre_start"];
/// The variables that hold a user's text, which `{:?}` only quotes.
const QUOTED_TEXTS: [&str; 8] = ["name", "found", "target", "text", "word", "path", "value", "line"];
/// These use `{:?}` for the input of a hash, or to quote a cell.
const FILES_WITH_DEBUG: [&str; 2] = ["cache_keys.rs", "spreadsheet.rs"];

/// The string literals of a file, without its comments and its tests.
fn literals(source: &str) -> Vec<String> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: Vec<&str> = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n").replace("'\"'", "").replace("\\\\", "").replace("\\\"", "");
    code.split('"').skip(1).step_by(2).map(Into::into).collect()
}

/// Removes the parts of a text from each `open` to the next `close`.
fn without(text: &str, open: char, close: char) -> String {
    let mut rest = text;
    let mut kept = String::new();
    while let Some((before, inside)) = rest.split_once(open) {
        kept += before;
        rest = inside.split_once(close).map_or("", |(_, after)| after);
    }
    kept + rest
}

fn fault(literal: &str, may_debug: bool) -> Option<&'static str> {
    if INTERNAL.contains(&literal) {
        return Some("an internal word");
    }

    let placeholders = literal.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
    let mut debugged = placeholders.filter(|one| one.ends_with('?')).filter_map(|one| one.split(':').next());
    if !may_debug && debugged.any(|variable| !QUOTED_TEXTS.contains(&variable)) {
        return Some("Rust's debug format");
    }

    // A single word is a key or a code that the program reads. Only sentences are for people.
    let prose = without(&without(literal, '{', '}'), '`', '`');
    let is_code = |word: &str| {
        let is_snake_case = word.contains('_') && word.chars().all(|c| c == '_' || c.is_ascii_lowercase());
        is_snake_case && !FILE_KEYS.contains(&word)
    };
    let has_code = prose.split([' ', ',', ';', ':']).any(is_code);
    (prose.trim().contains(' ') && has_code).then_some("a code; use words, or backticks for a key that users write")
}

fn faults_in(path: &Path, found: &mut Vec<String>) {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().for_each(|entry| faults_in(&entry.unwrap().path(), found));
    }
    if path.extension().is_none_or(|extension| extension != "rs") || path.ends_with("tests.rs") {
        return;
    }

    let may_debug = FILES_WITH_DEBUG.iter().any(|name| path.ends_with(name));
    for literal in literals(&fs::read_to_string(path).unwrap()) {
        found.extend(fault(&literal, may_debug).map(|fault| format!("{}: \"{literal}\" has {fault}", path.display())));
    }
}

#[test]
fn no_message_of_a_command_has_an_internal_word() {
    let mut found = Vec::new();
    faults_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/commands"), &mut found);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn the_check_finds_each_kind_of_fault() {
    let source = r#"table(&["PART", "NAME"]); report("too few cpu_millis, so {state:?}"); get("cpu_millis", '"');
        report("it is {state:?}"); report("no cpu_millis left"); report("set `x_y` for {name:?} in {some_path}");"#;
    let flagged: Vec<bool> = literals(source).iter().map(|literal| fault(literal, false).is_some()).collect();
    assert_eq!(flagged, [true, false, true, false, true, true, false]);
}
