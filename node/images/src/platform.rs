//! Matches image platforms against this machine's architecture and CPU.

use rialto_data::model::constraint::{architecture_32_bit, oci_architecture};
use rialto_data::model::shipped;

use super::ImageError;
use super::go_json::{Document, Value};

/// The platform of an index entry or of a configuration, with the usual spelling of each name.
pub(crate) struct Platform {
    pub os: String,
    pub architecture: Option<String>,
    variant: String,
}

/// How well an index entry suits this machine. The lowest value is the best, and each number ranks a CPU variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fit {
    Native(u8),
    /// The 32-bit architecture that this 64-bit machine also runs.
    Narrow(u8),
    /// The entry names no architecture, so it may be for any.
    Unknown,
}

impl Platform {
    /// Reads the fields that an index entry's platform and a configuration have in common.
    pub fn read(value: &Value<'_>) -> Result<Self, ImageError> {
        let os = value.field("os")?.text()?;
        let architecture = value.field("architecture")?.text()?;
        let variant = value.field("variant")?.text()?;
        Ok(Self::new(&os, &architecture, &variant))
    }

    /// Reads the platform of an image's configuration.
    pub fn of_config(bytes: &[u8]) -> Result<Self, ImageError> {
        let document = Document::parse("configuration", bytes)?;
        Self::read(&document.root())
    }

    fn new(os: &str, architecture: &str, variant: &str) -> Self {
        let os = if os.is_empty() { "linux".to_owned() } else { os.to_ascii_lowercase() };

        let architecture = match oci_architecture(&architecture.to_ascii_lowercase()) {
            "" | shipped::ARCHITECTURE => None,
            name => Some(name.to_owned()),
        };

        let mut variant = variant.to_ascii_lowercase();
        if variant.starts_with(|first: char| first.is_ascii_digit()) {
            variant.insert(0, 'v');
        }
        Self { os, architecture, variant }
    }

    /// Ranks an index entry. Returns `None` if this machine cannot run it.
    pub fn fit(&self) -> Option<Fit> {
        self.fit_on(architecture(), x86_level())
    }

    fn fit_on(&self, own: &str, x86_level: u8) -> Option<Fit> {
        if self.os != "linux" {
            return None;
        }

        let Some(listed) = self.architecture.as_deref() else { return Some(Fit::Unknown) };
        let rank = rank_on(listed, x86_level, &self.variant)?;
        if listed == own {
            return Some(Fit::Native(rank));
        }
        (architecture_32_bit(own) == Some(listed)).then_some(Fit::Narrow(rank))
    }
}

/// Fails if an image's configuration names a platform that this machine cannot run. Call it unless an index entry has
/// named the architecture.
pub(crate) fn check_config(bytes: &[u8]) -> Result<(), ImageError> {
    let platform = Platform::of_config(bytes)?;

    // Other names pass: some tools write the system that they ran on into an image for Linux.
    if platform.os == "windows" {
        return Err(ImageError::Invalid("the image is built for Windows, but this machine runs Linux".into()));
    }

    let own = architecture();
    match platform.architecture.as_deref() {
        Some(found) if found != own && architecture_32_bit(own) != Some(found) => {
            let found = found.escape_debug().take(64).collect::<String>();
            Err(ImageError::Invalid(format!("the image is built for {found}, but this machine is {own}")))
        }
        _ => Ok(()),
    }
}

/// Returns the OCI name of this machine's architecture.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

/// Ranks a CPU variant of this machine's architecture; the lowest rank is preferred. Returns `None` if the CPU cannot
/// run the variant.
pub fn rank(variant: Option<&str>) -> Option<u8> {
    rank_on(architecture(), x86_level(), variant.unwrap_or_default())
}

/// Prefers the baseline variant, so that machines with different CPUs run the same layers.
fn rank_on(architecture: &str, x86_level: u8, variant: &str) -> Option<u8> {
    match (architecture, variant) {
        (_, "") | ("arm64", "v8" | "v8.0") | ("arm", "v7") => Some(1),
        ("arm", "v6") => Some(2),
        ("arm", "v5") => Some(3),
        ("amd64", _) => variant.strip_prefix('v')?.parse().ok().filter(|level| (1..=x86_level).contains(level)),
        // Other variants cannot be detected. They are the last resort.
        _ => Some(u8::MAX),
    }
}

/// Returns the CPU's x86-64 microarchitecture level.
#[cfg(target_arch = "x86_64")]
fn x86_level() -> u8 {
    macro_rules! has {
        ($($feature:tt)+) => { $(std::arch::is_x86_feature_detected!($feature))&&+ };
    }
    let levels = [
        has!("cmpxchg16b" "popcnt" "sse3" "ssse3" "sse4.1" "sse4.2"),
        has!("avx" "avx2" "bmi1" "bmi2" "f16c" "fma" "lzcnt" "movbe"),
        has!("avx512f" "avx512bw" "avx512cd" "avx512dq" "avx512vl"),
    ];
    1 + levels.into_iter().take_while(|has| *has).count() as u8
}

#[cfg(not(target_arch = "x86_64"))]
fn x86_level() -> u8 {
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variant_above_the_cpus_level_is_excluded() {
        let ranks = ["", "v1", "v2", "v3", "v4", "x"].map(|variant| rank_on("amd64", 3, variant));
        assert_eq!(ranks, [Some(1), Some(1), Some(2), Some(3), None, None]);
        assert!(rank_on("arm64", 0, "v8") < rank_on("arm64", 0, "v9"));
    }

    #[test]
    fn a_64_bit_machine_falls_back_to_its_32_bit_architecture() {
        let fit = |own: &str, listed: &str, variant: &str| Platform::new("Linux", listed, variant).fit_on(own, 3);

        assert_eq!(fit("amd64", "X86_64", ""), Some(Fit::Native(1)));
        assert_eq!(fit("amd64", "i386", ""), Some(Fit::Narrow(1)));
        assert_eq!(fit("arm64", "aarch64", "8"), Some(Fit::Native(1)));
        assert_eq!(fit("arm64", "arm", "v7"), Some(Fit::Narrow(1)));
        assert_eq!(fit("arm64", "arm", "v6"), Some(Fit::Narrow(2)));
        assert_eq!([fit("amd64", "arm", "v7"), fit("386", "amd64", ""), fit("amd64", "unknown", "")], [None; 3]);
    }

    #[test]
    fn a_configuration_is_refused_only_for_a_platform_that_cannot_run() {
        let check = |os: &str, architecture: &str| {
            check_config(serde_json::json!({"os": os, "architecture": architecture}).to_string().as_bytes())
        };

        for name in ["", std::env::consts::ARCH, architecture_32_bit(architecture()).unwrap_or_default()] {
            check("linux", name).unwrap();
        }
        assert!(check("linux", "mips").unwrap_err().to_string().contains("built for mips"));
        assert!(check("windows", architecture()).unwrap_err().to_string().contains("Windows"));
    }
}
