//! Keeps the calls between the brain's components free of cycles, and keeps `Brain` small.
//!
//! To call a component, code must name its type or its module. A module that names only earlier modules therefore calls
//! only those, as long as it adds no methods to their types. Unit tests are exempt, because they build a whole brain.

use crate::source::{Sources, expand, sources, tokenize, without_tests};

/// The modules of `brain` that must not name `Brain`, lowest layer first.
const COMPONENTS: &[&str] = &[
    "later",
    "timers",
    "context",
    "state",
    "dirty",
    "env",
    "edits",
    "volumes",
    "rules",
    "agent",
    "resources",
    "retention",
    "confined",
    "gossip",
    "repair",
    "cluster",
    "identity",
    "journals",
    "steward",
    "frameworks",
    "moves",
    "copies",
    "requests",
];

/// The modules of `brain` that implement `Brain`.
const ROUTERS: &[&str] = &["mod", "dispatch", "inspect", "sim_support"];

/// The plain data that `brain` itself defines.
const DATA: &[&str] = &["Config", "Restored"];

/// The methods of `Brain` plus the other functions that take one. Lower it when you can, and never raise it.
const BRAIN_FUNCTIONS_MAX: usize = 57;

/// The segments of a file's path below `brain`, such as `["agent", "claims"]`.
fn place_in_brain(file: &str) -> Option<Vec<&str>> {
    Some(file.strip_prefix("brain/")?.trim_end_matches(".rs").split('/').collect())
}

/// The names that a file looks up in the module `brain`, each with its line.
fn brain_lookups<'a>(place: &[&'a str], source: &'a str) -> Vec<(&'a str, usize)> {
    let own: Vec<&str> = ["brain"].into_iter().chain(place.iter().copied().filter(|part| *part != "mod")).collect();
    let (tokens, mut found, mut at) = (tokenize(source), Vec::new(), 0);
    while at + 1 < tokens.len() {
        let is_path = matches!(tokens[at].text, "crate" | "super") && tokens[at + 1].text == "::";
        at = if is_path { expand(&tokens, at, Vec::new(), &mut found) } else { at + 1 };
    }
    let lookups = found.into_iter().filter_map(|reference| {
        let mut path = own.clone();
        for segment in reference.segments {
            match segment {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                name => path.push(name),
            }
        }
        match path[..] {
            ["brain", name, ..] | [name @ "Brain", ..] => Some((name, reference.line)),
            _ => None,
        }
    });
    lookups.collect()
}

/// The names that follow one of the keywords, each with its line and the next token.
fn names_after<'a>(keywords: &[&str], source: &'a str) -> Vec<(&'a str, usize, &'a str)> {
    let tokens = tokenize(source);
    let found = tokens.windows(3).filter(|three| keywords.contains(&three[0].text));
    found.map(|three| (three[1].text, three[1].line, three[2].text)).collect()
}

fn violations(components: &[&str], sources: &Sources) -> Vec<String> {
    let rank = |module: &str| components.iter().position(|component| *component == module);
    let files = without_tests(sources).filter_map(|(file, source)| Some((file, place_in_brain(file)?, source)));
    let files: Vec<_> = files.filter(|(_, place, _)| !ROUTERS.contains(&place[0])).collect();
    let types = files.iter().flat_map(|(_, place, source)| {
        names_after(&["struct", "enum"], source).into_iter().map(|(name, ..)| (place[0], name))
    });
    let types: Vec<(&str, &str)> = types.collect();
    let mut violations = Vec::new();
    for (file, place, source) in &files {
        let module = place[0];
        let Some(own_rank) = rank(module) else {
            violations.push(format!("src/{file}:1: module `{module}` is not listed in COMPONENTS"));
            continue;
        };
        for (name, line) in brain_lookups(place, source) {
            if !DATA.contains(&name) && rank(name).is_none_or(|rank| rank > own_rank) {
                violations.push(format!("src/{file}:{line}: `{module}` uses `{name}`, which is not below it"));
            }
        }
        for (name, line, next) in names_after(&["impl"], source) {
            let is_foreign = types.iter().any(|(_, other)| *other == name) && !types.contains(&(module, name));
            if next == "{" && is_foreign {
                violations.push(format!("src/{file}:{line}: `{module}` adds methods to `{name}` of another module"));
            }
        }
    }
    violations
}

/// Counts the functions in the `impl` blocks of `Brain`, and the other functions with `Brain` among their parameters.
fn brain_functions(source: &str) -> usize {
    let tokens: Vec<&str> = tokenize(source).iter().map(|token| token.text).collect();
    let (mut count, mut depth, mut is_in_brain) = (0, 0, false);
    for (at, token) in tokens.iter().enumerate() {
        match *token {
            "{" => {
                is_in_brain |= depth == 0 && tokens[..at].ends_with(&["Brain"]);
                depth += 1;
            }
            "}" => {
                depth -= 1;
                is_in_brain &= depth > 0;
            }
            "fn" if is_in_brain => count += usize::from(depth == 1),
            "fn" => {
                let mut signature = tokens[at..].iter().take_while(|token| !matches!(**token, "{" | ";"));
                count += usize::from(signature.any(|token| *token == "Brain"));
            }
            _ => {}
        }
    }
    count
}

#[test]
fn components_call_only_lower_components() {
    let violations = violations(COMPONENTS, &sources("src"));
    assert!(violations.is_empty(), "move the item down, or send a `Signal` instead:\n{}", violations.join("\n"));
}

#[test]
fn brain_gains_no_functions() {
    // The released methods only convert, and their number is fixed.
    let sources = sources("src");
    let current = without_tests(&sources).filter(|(file, _)| *file != "released.rs");
    let count: usize = current.map(|(_, source)| brain_functions(source)).sum();
    assert!(count <= BRAIN_FUNCTIONS_MAX, "`Brain` has {count} functions; put new ones in a component");
    assert_eq!(count, BRAIN_FUNCTIONS_MAX, "lower BRAIN_FUNCTIONS_MAX");
}

#[test]
fn methods_and_parameters_are_counted() {
    let source = "impl Brain { fn a(&self) { fn inner() {} } fn b() {} }
        impl Other { fn c(&self) {} fn d(&self, brain: &Brain) {} } fn e(brain: &mut Brain) {} fn f() { Brain::g() }";
    assert_eq!(brain_functions(source), 4);
}

/// Checks one more file of a brain that has the components `low` and `high`.
fn check(file: &str, source: &str) -> Vec<String> {
    let files = [("brain/low/mod.rs", "struct Low;"), ("brain/high/mod.rs", "struct High;"), (file, source)];
    violations(&["low", "high"], &files.map(|(file, source)| (file.to_string(), source.to_string())).into())
}

#[test]
fn upward_calls_are_reported() {
    for (source, name) in [
        ("use crate::brain::high::High;", "high"),
        ("use crate::brain::{high, low};", "high"),
        ("fn f() { super::super::high::g() }", "high"),
        ("use crate::brain::Brain;", "Brain"),
        ("use crate::Brain;", "Brain"),
        ("use crate::brain::*;", "*"),
    ] {
        let expected = format!("src/brain/low/a.rs:1: `low` uses `{name}`, which is not below it");
        assert_eq!(check("brain/low/a.rs", source), [expected], "{source}");
    }
}

#[test]
fn foreign_methods_and_unlisted_modules_are_reported() {
    let expected = "src/brain/high/a.rs:1: `high` adds methods to `Low` of another module";
    assert_eq!(check("brain/high/a.rs", "impl Low { fn f(&self) {} }"), [expected]);
    assert_eq!(check("brain/new.rs", ""), ["src/brain/new.rs:1: module `new` is not listed in COMPONENTS"]);
}

#[test]
fn downward_calls_and_tests_are_allowed() {
    for (file, source) in [
        ("brain/high/a.rs", "use crate::brain::{Config, low::Low}; use super::High; impl High {}"),
        ("brain/low/a.rs", "#[cfg(test)]\nmod tests { use crate::brain::Brain; }"),
        ("brain/dispatch/a.rs", "use crate::brain::{Brain, high};"),
    ] {
        assert_eq!(check(file, source), [""; 0], "{source}");
    }
}
