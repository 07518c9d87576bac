//! The three versions of buildah that builds are tested with. `scripts/setup` puts them into the target directory.

use std::path::{Path, PathBuf};

use rialto_chaos::netns::{Machine, run_within};

use crate::TIMEOUT;

/// Installs the directory `$1` as the manual's recipe does, but only in one machine's mount namespace. The empty
/// `/usr/local` hides an earlier builder, so the machine's own package remains if there is no `$1`.
const INSTALL: &str = r#"
mount -t tmpfs -o mode=755 none /usr/local
if [ -n "$1" ]; then
  mkdir -p /usr/local/bin /usr/local/lib/buildah
  mount --bind "$1" /usr/local/lib/buildah
  ln -s /usr/local/lib/buildah/bin/buildah /usr/local/bin/buildah
fi
PATH=/usr/local/bin:/usr/bin buildah --version
"#;

/// A buildah that a machine can have.
pub struct Builder {
    /// Where it comes from, for the messages of a test.
    pub name: &'static str,
    /// Its directory, unless it is the host's package.
    prefix: Option<PathBuf>,
}

impl Builder {
    /// Makes this the buildah of the machine's next builds, until the machine reboots. Returns its version.
    pub fn give_to(&self, machine: &Machine) -> String {
        let mut install = machine.inside("sh");
        install.args(["-ec", INSTALL, "sh"]).arg(self.prefix.clone().unwrap_or_default());
        let output = run_within(&mut install, TIMEOUT).unwrap().ok().unwrap().stdout;

        output.split_whitespace().nth(2).unwrap_or_else(|| panic!("{}: {output}", self.name)).to_string()
    }
}

/// The host's package, which is 1.28 on Debian 12.
pub fn of_host() -> Builder {
    Builder { name: "the host's buildah", prefix: None }
}

/// Reports a skip if it is missing.
pub fn of_conda_forge() -> Option<Builder> {
    unpacked("conda-forge's buildah", "buildah", "scripts/setup needs micromamba")
}

/// All three, the oldest first. Reports a skip if one is missing. Only `make verify` fetches Debian 13's, so the
/// calling test must be `#[ignore]`.
pub fn all() -> Option<[Builder; 3]> {
    let of_debian_13 = unpacked("Debian 13's buildah", "buildah-debian-13", "run `scripts/setup soak`")?;
    Some([of_host(), of_debian_13, of_conda_forge()?])
}

fn unpacked(name: &'static str, directory: &str, cure: &str) -> Option<Builder> {
    let prefix = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name(directory);
    if !prefix.join("bin/buildah").exists() {
        rialto_test_support::skip(format!("{name} is missing; {cure}"));
        return None;
    }
    Some(Builder { name, prefix: Some(prefix) })
}
