//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The text of `--version`, with the commit that a program was built from.
//!
//! A build script would make cargo recompile its package's library, and all that depends on it, after each commit. This
//! macro expands in a program's `main.rs`, so only that file is compiled again.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// `git archive` replaces this text with the commit's hash.
const ARCHIVED: &str = "$Format:%H$";
/// The number of digits of the hash that are shown.
const DIGITS: usize = 8;

/// Expands to a string such as `0.1.2 (commit 1a2b3c4d)`. The calling crate must be in a top-level directory.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default()).join("..");
    let text = format!("{} (commit {})", env!("CARGO_PKG_VERSION"), commit(&root, ARCHIVED));
    // Including a file makes cargo expand the macro again when the file changes.
    let inputs: String =
        head_files(&root).iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
    format!("{{ {inputs} {text:?} }}").parse().expect("the expansion is valid Rust")
}

fn commit(root: &Path, archived: &str) -> String {
    let hash = if archived.starts_with('$') { git(root, &["rev-parse", "HEAD"]) } else { Some(archived.to_owned()) };
    hash.as_deref().and_then(|hash| hash.get(..DIGITS)).unwrap_or("unknown").to_owned()
}

/// Returns the files of which at least one changes with the commit. `git status` writes none of them.
fn head_files(root: &Path) -> Vec<PathBuf> {
    let branch = git(root, &["symbolic-ref", "HEAD"]);
    let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(root, &["rev-parse", "--git-path", name]));
    paths.map(|path| root.join(path)).filter(|path| path.is_file()).collect()
}

/// Runs git in the repository at `root`. It ignores a repository that only contains that directory.
fn git(root: &Path, args: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(root).arg("--git-dir=.git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_without_a_repository_name_the_commit_of_their_archive() {
        let inside_another = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert_eq!(commit(inside_another, "0123456789abcdef"), "01234567");
        assert_eq!(commit(inside_another, "$"), "unknown");
        assert!(head_files(inside_another).is_empty());
    }
}
