//! Keeps the top-level modules of this crate and of `rialto-data` free of import cycles.
//!
//! The modules form the ordered list [`LAYERS`], and a module may refer only to modules that come before it. The test
//! scans the source text, including unit tests and re-exports. It ignores comments, so documentation may link anywhere.
//!
//! [`components`] applies the same rule inside the module `brain`. [`released`] keeps the released inputs and outputs
//! out of the working code.

// The crate's ban on file access protects the deterministic core. This test only reads its source.
#![allow(clippy::disallowed_methods)]

mod components;
mod released;
mod source;

use std::collections::BTreeMap;

use source::{Reference, Sources, expand, sources, tokenize};

/// Every top-level module, lowest layer first.
const LAYERS: &[&str] = &[
    "build",
    "base",
    "model",
    "framework",
    "placement",
    "ledger",
    "wire",
    "membership",
    "market",
    "steward",
    "rights",
    "permits",
    "lease",
    "intake",
    "event",
    "effect",
    "trigger",
    "action",
    "api",
    "logs",
    "forwarding",
    "brain",
    "view",
    "backup",
    "compose",
    "released",
];

/// Maps each name that `lib.rs` imports or re-exports, such as `Brain`, to the top-level module that it comes from.
fn root_names(lib: &str) -> BTreeMap<&str, &str> {
    let tokens = tokenize(lib);
    let mut found = Vec::new();
    for at in (0..tokens.len()).filter(|at| tokens[*at].text == "use") {
        expand(&tokens, at + 1, Vec::new(), &mut found);
    }
    let names = found.into_iter().filter_map(|Reference { segments, alias, .. }| {
        let mut path = segments.into_iter().filter(|segment| !matches!(*segment, "crate" | "self" | "rialto_data"));
        let module = path.next()?;
        Some((alias.or(path.next_back())?, module))
    });
    names.collect()
}

/// The names that a file looks up in the crate root, each with its line. `depth` is that of the file's own module.
fn root_lookups(source: &str, depth: usize) -> Vec<(&str, usize)> {
    let tokens = tokenize(source);
    // One entry for each open brace: whether it opens an inline module.
    let mut braces: Vec<bool> = Vec::new();
    let (mut lookups, mut at) = (Vec::new(), 0);
    while at < tokens.len() {
        match tokens[at].text {
            "{" => braces.push(at >= 2 && tokens[at - 2].text == "mod"),
            "}" => _ = braces.pop(),
            "crate" | "super" if tokens.get(at + 1).is_some_and(|next| next.text == "::") => {
                let depth = depth + braces.iter().filter(|is_module| **is_module).count();
                let mut found = Vec::new();
                at = expand(&tokens, at, Vec::new(), &mut found);
                for Reference { segments, line, .. } in found {
                    let steps = segments.iter().take_while(|segment| matches!(**segment, "crate" | "super")).count();
                    if segments[0] == "crate" || steps >= depth {
                        lookups.extend(segments.get(steps).map(|name| (*name, line)));
                    }
                }
                continue;
            }
            _ => {}
        }
        at += 1;
    }
    lookups
}

/// Describes every reference to a higher layer and every module that is missing from `layers`.
fn violations(layers: &[&str], sources: &Sources) -> Vec<String> {
    let rank = |module: &str| layers.iter().position(|layer| *layer == module);
    let root_names = root_names(&sources["lib.rs"]);
    let mut violations = Vec::new();
    for (file, source) in sources.iter().filter(|(file, _)| *file != "lib.rs") {
        let path: Vec<&str> = file.trim_end_matches(".rs").split('/').filter(|part| *part != "mod").collect();
        let module = path[0];
        let Some(own_rank) = rank(module) else {
            violations.push(format!("src/{file}:1: module `{module}` is not listed in LAYERS"));
            continue;
        };
        for (name, line) in root_lookups(source, path.len()) {
            let target = root_names.get(name).copied().unwrap_or(name);
            let problem = match rank(target) {
                Some(rank) if rank <= own_rank => continue,
                Some(_) => format!("`{module}` imports the higher layer `{target}`"),
                None => format!("`crate::{name}` belongs to no module in LAYERS"),
            };
            violations.push(format!("src/{file}:{line}: {problem}"));
        }
    }
    violations
}

#[test]
fn modules_import_only_lower_layers() {
    // This crate has the modules of `rialto-data` under the same names, so one order covers both.
    let sources: Sources = ["data/src", "src"].into_iter().flat_map(sources).collect();
    for layer in LAYERS {
        let exists = [format!("{layer}.rs"), format!("{layer}/mod.rs")].iter().any(|file| sources.contains_key(file));
        assert!(exists, "LAYERS lists `{layer}`, which does not exist");
    }
    let violations = violations(LAYERS, &sources);
    assert!(violations.is_empty(), "move the item to a lower layer, or update LAYERS:\n{}", violations.join("\n"));
}

/// Checks one file of a crate that has the layers `low` and `high`.
fn check(file: &str, source: &str) -> Vec<String> {
    let lib = "pub use high::{Top, inner as old}; pub use low::Bottom;";
    let sources = [("lib.rs", lib), (file, source)].map(|(file, source)| (file.to_string(), source.to_string()));
    violations(&["low", "high"], &sources.into())
}

#[test]
fn upward_imports_are_reported_with_file_and_line() {
    for (file, source) in [
        ("low.rs", "\nuse crate::high::Top;"),
        ("low.rs", "use crate::{low::{A, B as C},\n high::Top};"),
        ("low.rs", "fn f<'a>(_: &'a str) { g('\"', \"\\\"\");\n crate::high::f() }"),
        ("low.rs", "\npub use crate::Top;"),
        ("low.rs", "\nuse crate::old::Item;"),
        ("low/mod.rs", "\nuse super::high;"),
        ("low/a.rs", "\nuse super::super::high::*;"),
        ("low.rs", "mod tests {\n use super::super::Top; }"),
        ("low.rs", "mod tests { fn f() {} }\n use super::Top;"),
    ] {
        assert_eq!(check(file, source), [format!("src/{file}:2: `low` imports the higher layer `high`")], "{source}");
    }
}

#[test]
fn unlisted_modules_and_root_globs_are_reported() {
    assert_eq!(check("new/mod.rs", ""), ["src/new/mod.rs:1: module `new` is not listed in LAYERS"]);
    assert_eq!(check("low.rs", "use crate::*;"), ["src/low.rs:1: `crate::*` belongs to no module in LAYERS"]);
}

#[test]
fn downward_imports_comments_and_strings_are_allowed() {
    for (file, source) in [
        ("high.rs", "use crate::{Bottom, low::A}; pub(crate) fn f() { super::low::f() }"),
        ("low/a.rs", "use super::high;"),
        ("low.rs", "mod tests { use super::*; }"),
        ("low.rs", "/// [`crate::Top`]\n/* crate::Top */ const A: [&str; 2] = [\"crate::Top\", r#\"\" crate::Top\"#];"),
    ] {
        assert_eq!(check(file, source), [""; 0], "{source}");
    }
}
