//! Markdown links, and mentions of the manual's pages in other files, lead to existing files and headings.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Lists the text files below `directory` with their contents. It skips build output and the recordings of releases.
fn text_files(directory: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let (path, kind) = (entry.path(), entry.file_type().unwrap());
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_output = name.starts_with('.') || name.starts_with("target") || name == "node_modules";
        if kind.is_dir() && !is_output && !path.ends_with("compat/releases") {
            files.extend(text_files(&path));
        } else if kind.is_file()
            && let Ok(text) = fs::read_to_string(&path)
        {
            files.push((path, text));
        }
    }
    files
}

/// The lines of a Markdown text outside its code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

/// The anchors of a Markdown text. A heading's anchor is its words in lower case, joined by hyphens.
fn anchors(text: &str) -> BTreeSet<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.chars().filter(|&c| c.is_alphanumeric() || c == '-' || c == '_').collect()
    };
    prose(text).filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// Whether `target`, such as `page.md#heading`, exists. `from` is the file that a bare `#heading` refers to.
fn exists(directory: &Path, from: &Path, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = if file.is_empty() { from.into() } else { directory.join(file) };
    path.exists() && (anchor.is_empty() || fs::read_to_string(path).is_ok_and(|text| anchors(&text).contains(anchor)))
}

#[test]
fn markdown_links_resolve() {
    let (mut checked, mut broken) = (0, Vec::new());
    for (path, text) in text_files(root()).iter().filter(|(path, _)| path.extension().is_some_and(|end| end == "md")) {
        let links = prose(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split_once(')'));
        for (target, _) in links.filter(|(target, _)| !target.contains("://")) {
            checked += 1;
            if !exists(path.parent().unwrap(), path, target) {
                broken.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(checked > 0 && broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn mentioned_pages_of_the_manual_exist() {
    let (mut checked, mut broken) = (0, Vec::new());
    for (path, text) in text_files(root()).iter().filter(|(_, text)| text.contains("docs/")) {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/.#_-".contains(c));
        let paths = words.map(|word| word.trim_start_matches(['.', '/']).trim_end_matches('.'));
        for target in paths.filter(|path| path.starts_with("docs/") && path.contains(".md")) {
            checked += 1;
            if !exists(root(), path, target) {
                broken.push(format!("{}: {target}", path.display()));
            }
        }
    }
    assert!(checked > 0 && broken.is_empty(), "missing pages:\n{}", broken.join("\n"));
}

/// The manual's index lists the pages for users, and `ARCHITECTURE.md` lists the design notes.
#[test]
fn an_index_lists_every_page_of_the_manual() {
    let docs = root().join("docs");
    for (path, _) in text_files(&docs).iter().filter(|(path, _)| !path.ends_with("README.md")) {
        let is_note = path.starts_with(docs.join("design"));
        let index = if is_note { root().join("ARCHITECTURE.md") } else { docs.join("README.md") };
        let page = path.strip_prefix(index.parent().unwrap()).unwrap().display();
        let text = fs::read_to_string(&index).unwrap();
        assert!(text.contains(&format!("]({page})")), "{} does not link to {page}", index.display());
    }
}
