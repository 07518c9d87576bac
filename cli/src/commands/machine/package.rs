//! Finds the Debian package or the archive for a new machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::exit::{Exit, Failure};

/// Where a download, `make deb`, `make dist` and apt leave a package.
const DIRECTORIES: [&str; 4] = [".", "target/deb", "target/dist", "/var/cache/apt/archives"];
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The kind of file from which a machine installs Rialto.
#[derive(Clone, Copy, Debug)]
pub enum Format {
    Debian,
    Archive,
}

impl Format {
    /// The parts of the file's name before and after an optional revision.
    fn name_parts(self, architecture: &str) -> (String, String) {
        match self {
            Self::Debian => (format!("rialto_{VERSION}"), format!("_{architecture}.deb")),
            Self::Archive => (format!("rialto-{VERSION}"), format!("-linux-{architecture}.tar.gz")),
        }
    }

    fn make_target(self) -> &'static str {
        match self {
            Self::Debian => "deb",
            Self::Archive => "dist",
        }
    }
}

/// Returns the given file, or the package of this version, `format` and `architecture` in the given or a default
/// directory.
pub fn find(given: Option<&Path>, format: Format, architecture: &str) -> Result<PathBuf, Failure> {
    let user = nix::unistd::geteuid().as_raw();
    let (start, end) = format.name_parts(architecture);
    let found = match given {
        Some(file) if !file.is_dir() => return Ok(file.into()),
        Some(directory) => newest(directory, &start, &end, |_| true),
        // The package runs as root, so ignore one that another user has put into a shared directory.
        None => DIRECTORIES
            .iter()
            .find_map(|directory| newest(Path::new(directory), &start, &end, |owner| owner == user || owner == 0)),
    };
    found.ok_or_else(|| {
        let searched = given.map_or_else(|| DIRECTORIES.join(", "), |directory| directory.display().to_string());
        let target = format.make_target();
        Failure::new(Exit::NotFound, format!("no package {start}{end} in {searched}"))
            .hint(format!("name a file with --package, or build it with `make {target} ARCH={architecture}`"))
    })
}

fn newest(directory: &Path, start: &str, end: &str, is_trusted: impl Fn(u32) -> bool) -> Option<PathBuf> {
    let paths = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    let packages = paths.filter(|path| path.file_name().is_some_and(|name| fits(&name.to_string_lossy(), start, end)));
    let modified = |path: PathBuf| {
        let is_own = is_trusted(fs::symlink_metadata(&path).ok()?.uid());
        let file = fs::metadata(&path).ok().filter(|file| is_own && file.is_file())?;
        Some((file.mtime(), path))
    };
    packages.filter_map(modified).max().map(|(_, path)| path)
}

/// Whether a file name consists of `start` and `end`, with or without a revision between them.
fn fits(name: &str, start: &str, end: &str) -> bool {
    let revision = name.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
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
        assert_eq!(find(Some(directory.path()), Format::Debian, "amd64"), Ok(file("_amd64.deb")));
        assert_eq!(find(Some(directory.path()), Format::Debian, "arm64"), Ok(file("-2_arm64.deb")));
        let missing = find(Some(directory.path()), Format::Debian, "riscv64").unwrap_err();
        assert!(missing.exit == Exit::NotFound && missing.message.contains("_riscv64.deb"), "{missing:?}");
    }

    #[test]
    fn a_machine_without_dpkg_gets_neither_the_debian_package_nor_the_cli_alone() {
        let directory = tempfile::tempdir().unwrap();
        let archive = format!("rialto-{VERSION}-linux-amd64.tar.gz");
        let cli = format!("rialto-cli-{VERSION}-linux-arm64.tar.gz");
        let debian = format!("rialto_{VERSION}_arm64.deb");
        for name in [&archive, &cli, &debian] {
            fs::write(directory.path().join(name), "").unwrap();
        }
        assert_eq!(find(Some(directory.path()), Format::Archive, "amd64"), Ok(directory.path().join(archive)));
        let missing = find(Some(directory.path()), Format::Archive, "arm64").unwrap_err();
        assert!(missing.exit == Exit::NotFound && missing.message.contains("-linux-arm64.tar.gz"), "{missing:?}");
    }
}
