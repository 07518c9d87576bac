//! The parts of the host's file system that tasks of the image `host` see.

use std::path::{Path, PathBuf};

/// The host directories with programs and libraries. Missing ones are skipped.
pub const PROGRAMS: [&str; 9] = ["usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32", "libexec", "opt"];
/// The directories in which those tasks look for a program.
const PATH: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Finds a program as those tasks do.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let is_visible = |path: &PathBuf| path.canonicalize().is_ok_and(|real| is_shown(&real));
    PATH.into_iter().map(|directory| Path::new(directory).join(name)).find(is_visible)
}

/// Whether a canonical path is inside one of the program directories.
pub fn is_shown(real: &Path) -> bool {
    PROGRAMS.iter().any(|name| real.starts_with(Path::new("/").join(name)))
}

/// Returns the directory of a private file if those tasks would see it. The whole directory must be hidden, because a
/// mount over the file disappears when the file is replaced.
pub fn exposed_directory(file: &Path) -> Option<PathBuf> {
    let real = file.canonicalize().ok()?;
    real.parent().filter(|dir| is_shown(dir)).map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_among_the_programs_is_exposed() {
        let program = Path::new("/bin/sh").canonicalize().unwrap();
        assert_eq!(exposed_directory(Path::new("/bin/sh")).as_deref(), program.parent());
        assert_eq!(exposed_directory(Path::new("/proc/version")), None);
        assert!(!is_shown(Path::new("/optional/rialto")));
    }
}
