//! Matches image platforms against this machine's architecture and CPU.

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
}
