//! Keeps the released inputs and outputs of a brain at the edge of this crate. Other code uses `Trigger` and `Action`.
//!
//! To use a type, a file must import it or write its path. The test therefore checks paths, and allows other items with
//! the same name, such as `framework::Event`. Unit tests are exempt, because they also drive the released methods.

use crate::source::{Reference, Sources, expand, sources, tokenize, without_tests};

/// The released forms of `Trigger` and `Action`.
const RELEASED_TYPES: &[&str] = &["Effect", "Event", "Input", "Output"];

/// The files that define, export and convert those types.
const EDGE_FILES: &[&str] = &["effect.rs", "event.rs", "lib.rs", "released.rs"];

/// Whether a path leads to a released type, or imports one with a glob.
fn names_released_type(segments: &[&str]) -> bool {
    segments.windows(2).any(|pair| match pair[0] {
        "effect" | "event" => pair[1] == "*" || RELEASED_TYPES.contains(&pair[1]),
        "crate" | "super" => RELEASED_TYPES.contains(&pair[1]),
        _ => false,
    })
}

/// The paths in a file that have more than one segment.
fn paths(source: &str) -> Vec<Reference<'_>> {
    let tokens = tokenize(source);
    let mut found = Vec::new();
    let mut at = 0;
    while at + 1 < tokens.len() {
        let is_path = tokens[at + 1].text == "::";
        at = if is_path { expand(&tokens, at, Vec::new(), &mut found) } else { at + 1 };
    }
    found
}

/// Describes every path to a released type outside [`EDGE_FILES`] and the unit tests.
fn violations(sources: &Sources) -> Vec<String> {
    let mut violations = Vec::new();
    for (file, source) in without_tests(sources).filter(|(file, _)| !EDGE_FILES.contains(file)) {
        for Reference { segments, line, .. } in paths(source) {
            if names_released_type(&segments) {
                violations.push(format!("src/{file}:{line}: `{}` names a released type", segments.join("::")));
            }
        }
    }
    violations
}

#[test]
fn only_the_edge_names_released_inputs_and_outputs() {
    let violations = violations(&sources("src"));
    assert!(violations.is_empty(), "use `Trigger` or `Action`, and convert in released.rs:\n{}", violations.join("\n"));
}

/// Checks a crate that has only this file.
fn check(file: &str, source: &str) -> Vec<String> {
    violations(&Sources::from([(file.to_string(), source.to_string())]))
}

#[test]
fn released_types_are_reported_with_file_and_line() {
    for (source, path) in [
        ("\nuse crate::effect::Effect;", "crate::effect::Effect"),
        ("use crate::effect::{Reply,\n Output as Old};", "crate::effect::Output"),
        ("\nuse crate::{Action, Input};", "crate::Input"),
        ("\nuse super::super::Event;", "super::super::Event"),
        ("\nuse crate::event::*;", "crate::event::*"),
        ("use crate::event;\n fn f() { g(event::Event::Woke) }", "event::Event::Woke"),
        ("\nfn f() { Vec::<crate::Effect>::new(); }", "crate::Effect"),
    ] {
        let expected = format!("src/brain/a.rs:2: `{path}` names a released type");
        assert_eq!(check("brain/a.rs", source), [expected], "{source}");
    }
}

#[test]
fn the_edge_tests_and_other_items_are_allowed() {
    for (file, source) in [
        ("released.rs", "use crate::effect::Effect;"),
        ("brain/step_tests.rs", "use crate::effect::Effect;"),
        ("brain/a.rs", "#[cfg(test)]\nmod tests { use crate::effect::Effect; }"),
        ("brain/a.rs", "use crate::effect::{BadInput, Reply}; use crate::event::Request; use super::*;"),
        ("brain/a.rs", "use crate::framework::Event; fn f(event: Event) { DecodedValue::Event(event); }"),
    ] {
        assert_eq!(check(file, source), [""; 0], "{source}");
    }
}
