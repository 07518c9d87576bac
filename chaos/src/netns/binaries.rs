//! Locates the `rialtod` and `rialto` binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::{LabError, Result, run_within};

/// The timeout for building the binaries, which may include all dependencies.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1800);

/// The paths of `rialtod` and `rialto`.
#[derive(Clone, Debug)]
pub struct Binaries {
    pub rialtod: PathBuf,
    pub rialto: PathBuf,
}

impl Binaries {
    /// Finds the binaries in this program's target directory. Under `cargo test` it rebuilds them first, so that a test
    /// never runs a stale peer. nextest starts a process for each test, so `scripts/nextest` builds them once instead.
    pub fn find() -> Result<Self> {
        // The lock ensures that only one thread builds, and only once.
        static FOUND: Mutex<Option<Binaries>> = Mutex::new(None);
        let mut found = FOUND.lock().unwrap_or_else(PoisonError::into_inner);
        match &*found {
            Some(binaries) => Ok(binaries.clone()),
            None => Ok(found.insert(Self::probe()?).clone()),
        }
    }

    fn probe() -> Result<Self> {
        let me = std::env::current_exe().map_err(LabError::io("finding this program"))?;
        let parent = me.parent().unwrap_or(Path::new("."));
        // Test executables are in `deps`, one level below the binaries.
        let folder = if parent.ends_with("deps") { parent.parent().unwrap_or(parent) } else { parent };
        if let Some(cargo) = std::env::var_os("CARGO")
            && parent.ends_with("deps")
            && std::env::var_os("NEXTEST").is_none()
        {
            let mut build = Command::new(cargo);
            // Selecting a test target enables the features of `cargo test`, so no crate is compiled a second time.
            build
                .args(["build", "--quiet", "--workspace", "--bins", "--test", "lab"])
                .current_dir(env!("CARGO_MANIFEST_DIR"));
            for (name, _) in std::env::vars_os().filter(|(name, _)| is_of_this_test(&name.to_string_lossy())) {
                build.env_remove(name);
            }
            if folder.ends_with("release") {
                build.arg("--release");
            }
            run_within(&mut build, BUILD_TIMEOUT)?.ok()?;
        }
        let found = Self { rialtod: folder.join("rialtod"), rialto: folder.join("rialto") };
        for program in [&found.rialtod, &found.rialto] {
            if !program.is_file() {
                let hint = "run `cargo build --workspace` first";
                return Err(LabError::Impossible(format!("{} is missing; {hint}", program.display())));
            }
        }
        Ok(found)
    }
}

/// Whether cargo set this variable for the running test. Some build scripts rerun when it changes, which would
/// recompile a dozen crates.
fn is_of_this_test(name: &str) -> bool {
    let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_BIN_", "CARGO_CRATE_", "CARGO_TARGET_TMPDIR"];
    prefixes.iter().any(|prefix| name.starts_with(prefix)) || ["OUT_DIR", "LD_LIBRARY_PATH"].contains(&name)
}
