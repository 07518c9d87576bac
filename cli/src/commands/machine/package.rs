//! Finds the Debian package for a new machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::exit::{Exit, Failure};

/// Where a download, `make deb` and apt leave a package.
const DIRECTORIES: [&str; 3] = [".", "target/deb", "/var/cache/apt/archives"];
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the given file, or the package of this version and `architecture` in the given or a default directory.
pub fn find(given: Option<&Path>, architecture: &str) -> Result<PathBuf, Failure> {
    let user = nix::unistd::geteuid().as_raw();
    let found = match given {
        Some(file) if !file.is_dir() => return Ok(file.into()),
        Some(directory) => newest(directory, architecture, |_| true),
        // The package runs as root, so ignore one that another user has put into a shared directory.
        None => DIRECTORIES
            .iter()
            .find_map(|directory| newest(Path::new(directory), architecture, |owner| owner == user || owner == 0)),
    };
    found.ok_or_else(|| {
        let searched = given.map_or_else(|| DIRECTORIES.join(", "), |directory| directory.display().to_string());
        Failure::new(Exit::NotFound, format!("no package rialto_{VERSION}_{architecture}.deb in {searched}"))
            .hint(format!("build it with `make deb ARCH={architecture}`, or name a file with --package"))
    })
}

fn newest(directory: &Path, architecture: &str, is_trusted: impl Fn(u32) -> bool) -> Option<PathBuf> {
    let paths = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    let packages =
        paths.filter(|path| path.file_name().is_some_and(|name| fits(&name.to_string_lossy(), architecture)));
    let modified = |path: PathBuf| {
        let is_own = is_trusted(fs::symlink_metadata(&path).ok()?.uid());
        let file = fs::metadata(&path).ok().filter(|file| is_own && file.is_file())?;
        Some((file.mtime(), path))
    };
    packages.filter_map(modified).max().map(|(_, path)| path)
}

/// Whether a file name is that of this version's package, with or without a Debian revision.
fn fits(name: &str, architecture: &str) -> bool {
    let (start, end) = (format!("rialto_{VERSION}"), format!("_{architecture}.deb"));
    let revision = name.strip_prefix(start.as_str()).and_then(|rest| rest.strip_suffix(end.as_str()));
    revision.is_some_and(|revision| revision.is_empty() || revision.starts_with(['-', '+', '~']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_supplies_the_package_of_this_version_and_the_architecture() {
        let directory = tempfile::tempdir().unwrap();
        let file = |rest: &str| directory.path().join(format!("rialto_{VERSION}{rest}"));
        for rest in ["_amd64.deb", "-2_arm64.deb", "1_riscv64.deb", "_riscv64.deb.part"] {
            fs::write(file(rest), "").unwrap();
        }
        assert_eq!(find(Some(directory.path()), "amd64"), Ok(file("_amd64.deb")));
        assert_eq!(find(Some(directory.path()), "arm64"), Ok(file("-2_arm64.deb")));
        let missing = find(Some(directory.path()), "riscv64").unwrap_err();
        assert!(missing.exit == Exit::NotFound && missing.message.contains("_riscv64.deb"), "{missing:?}");
    }
}
