//! Finds the `ADD` instructions that may download a file. Its content is an input that only a build can see.

use std::collections::BTreeMap;

use super::{Instruction, name_length};
use crate::request::values_of;

/// Sets `downloads`. In doubt an instruction counts as a download, which costs only a cached build.
pub(super) fn mark(instructions: &mut [Instruction], options: &[String]) {
    // Whether every value that a variable may have is a path. One from a base image is unknown, and so absent.
    let mut paths: BTreeMap<String, bool> = BTreeMap::new();
    for (name, value) in values_of(options, "build-arg").filter_map(|pair| pair.split_once('=')) {
        paths.insert(name.into(), !has_url(value));
    }

    for instruction in instructions {
        if matches!(instruction.words[0].as_str(), "ARG" | "ENV") {
            let is_path = !has_url(&instruction.text) && expands_to_path(&instruction.text, &paths);
            for name in instruction.declared_names() {
                *paths.entry(name.into()).or_insert(true) &= is_path;
            }
        }
        instruction.downloads = may_download(instruction, &paths);
    }
}

fn may_download(instruction: &Instruction, paths: &BTreeMap<String, bool>) -> bool {
    let start = usize::from(instruction.words[0] == "ONBUILD");
    let [keyword, sources @ .., _destination] = &instruction.words[start..] else { return false };

    // A checksum pins the content, so the Dockerfile's text identifies it.
    if !keyword.eq_ignore_ascii_case("ADD") || sources.iter().any(|word| word.starts_with("--checksum=")) {
        return false;
    }

    sources.iter().any(|source| {
        let starts_with_variable = source.trim_start_matches(['[', '"', '\'']).starts_with('$');
        has_url(source) || (starts_with_variable && !expands_to_path(source, paths))
    })
}

fn has_url(text: &str) -> bool {
    text.contains("://") || text.contains("git@")
}

/// Whether each variable in a text is known to be a path.
fn expands_to_path(text: &str, paths: &BTreeMap<String, bool>) -> bool {
    text.split('$').skip(1).all(|after| {
        let name = after.trim_start_matches('{');
        paths.get(&name[..name_length(name)]) == Some(&true)
    })
}
