//! The description of a package, and a machine's choice among several.

use serde::{Deserialize, Serialize};

use super::{SIGNATURE_BYTES_MAX, SignedPackage};

/// The number of a file's first bytes that show its kind.
pub const HEAD_BYTES: usize = 21;
const NAME_BYTES_MAX: usize = 128;

/// A Debian package or the program `rialtod`. Only the content is signed, so the other fields are hints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Package {
    pub name: String,
    /// The SHA-512 in hexadecimal.
    pub digest: String,
    pub signature: String,
    /// Debian's name, such as `arm64`.
    pub architecture: String,
    pub is_debian: bool,
}

impl Package {
    /// Describes a file that starts with `head`. An error is a message.
    pub fn describe(SignedPackage { name, digest, signature }: SignedPackage, head: &[u8]) -> Result<Self, String> {
        if name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return Err(format!("a package's name must be one line of at most {NAME_BYTES_MAX} bytes"));
        }
        if signature.len() > SIGNATURE_BYTES_MAX || !signature.starts_with("-----BEGIN SSH SIGNATURE-----") {
            return Err(format!("the signature of {name} is not the output of `ssh-keygen -Y sign`"));
        }
        let is_debian = head.starts_with(b"!<arch>\ndebian-binary");
        let architecture = match (head.starts_with(b"\x7fELF"), head.get(18..20)) {
            (true, Some([62, 0])) => "amd64",
            (true, Some([183, 0])) => "arm64",
            (true, _) => return Err(format!("{name} is a program for neither amd64 nor arm64")),
            _ if is_debian => {
                let ending = name.strip_suffix(".deb").and_then(|stem| stem.rsplit_once('_'));
                ending.ok_or_else(|| format!("the name of the Debian package {name} must end in _ARCH.deb"))?.1
            }
            _ => return Err(format!("{name} is neither a Debian package nor the program rialtod")),
        };
        Ok(Self { architecture: architecture.into(), name, digest, signature, is_debian })
    }
}

/// Debian's name for the architecture of this program.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Selects a machine's package. If dpkg manages the machine's program, only a Debian package may replace it. Any other
/// machine prefers the plain program, and otherwise takes the one in the Debian package.
pub fn choose<'a>(packages: &'a [Package], architecture: &str, uses_dpkg: bool) -> Result<&'a Package, String> {
    let fitting = packages.iter().filter(|package| package.architecture == architecture);
    match fitting.max_by_key(|package| package.is_debian == uses_dpkg) {
        None => Err(format!("no package is for its architecture, {architecture}")),
        Some(package) if uses_dpkg && !package.is_debian => {
            Err(format!("it was installed from a Debian package, so it needs one for {architecture}"))
        }
        Some(package) => Ok(package),
    }
}

/// Whether `new` names an earlier release than `old`, or none. Both have the form `0.1.2 (commit 1a2b3c4d)`.
pub fn is_downgrade(old: &str, new: &str) -> bool {
    let numbers = |version: &str| -> Option<Vec<u64>> {
        version.split([' ', '-', '+']).next()?.split('.').map(|number| number.parse().ok()).collect()
    };
    numbers(new) < numbers(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEBIAN: &[u8] = b"!<arch>\ndebian-binary";

    fn elf(machine: u8) -> Vec<u8> {
        [&b"\x7fELF"[..], &[0; 14], &[machine, 0, 0]].concat()
    }

    fn describe(name: &str, head: &[u8]) -> Result<Package, String> {
        Package::describe(SignedPackage::new(name.into(), "00".into(), "-----BEGIN SSH SIGNATURE-----\n".into()), head)
    }

    #[test]
    fn other_files_are_refused() {
        for (name, head, part) in [
            ("rialto.deb", DEBIAN, "_ARCH.deb"),
            ("rialtod", &elf(3), "neither amd64"),
            ("rialtod", b"\x7fELF", "neither amd64"),
            ("rialto_1_amd64.deb", b"", "neither a Debian package"),
            ("a\nb", &elf(62), "one line"),
        ] {
            assert!(describe(name, head).unwrap_err().contains(part), "{name}");
        }
        let unsigned = SignedPackage::new("rialtod".into(), "00".into(), "ssh-ed25519 AAAA".into());
        assert!(Package::describe(unsigned, &elf(62)).unwrap_err().contains("ssh-keygen"));
    }

    #[test]
    fn a_machine_takes_the_package_of_its_architecture_and_its_kind_of_installation() {
        let files = [("r_1_amd64.deb", DEBIAN), ("x86", &elf(62)), ("arm", &elf(183))];
        let packages = files.map(|(name, head)| describe(name, head).unwrap());
        let chosen = |count, architecture, uses_dpkg| {
            choose(&packages[..count], architecture, uses_dpkg).map(|package| package.name.as_str())
        };
        assert_eq!(chosen(3, "amd64", true), Ok("r_1_amd64.deb"));
        assert_eq!(chosen(3, "amd64", false), Ok("x86"));
        assert_eq!(chosen(1, "amd64", false), Ok("r_1_amd64.deb"));
        assert_eq!(chosen(3, "arm64", false), Ok("arm"));
        assert!(chosen(3, "arm64", true).unwrap_err().contains("needs one for arm64"));
        assert!(chosen(2, "arm64", false).unwrap_err().contains("its architecture, arm64"));
    }

    #[test]
    fn only_the_release_number_orders_versions() {
        for (new, expected) in [
            ("0.1.10 (commit 0)", false),
            ("0.1.9 (commit 0)", false),
            ("1.0.0-rc.1", false),
            ("0.1.2", true),
            ("", true),
        ] {
            assert_eq!(is_downgrade("0.1.9 (commit f)", new), expected, "{new}");
        }
    }
}
