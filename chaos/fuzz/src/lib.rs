//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Fuzz targets for Rialto's own parsers. `scripts/fuzz` runs them under libFuzzer.
//!
//! Each module has the check for one parser and the valid inputs from which the fuzzer starts. A check panics if the
//! parser misbehaves. A finding becomes a unit test next to the parser.

mod compose;
mod dns;
mod etcd_json;
mod layer;
mod mirror;
mod probe;
mod proxy;
mod session;
mod token;
mod tunnel;
mod wire;

/// One parser under test.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Target {
    pub name: &'static str,
    /// Passes an input to the parser. Returns whether the parser accepted it.
    pub check: fn(&[u8]) -> bool,
    /// Returns valid inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub const TARGETS: [Target; 12] = [
    Target { name: "wire", check: wire::check, seeds: wire::seeds },
    Target { name: "session", check: session::check, seeds: session::seeds },
    Target { name: "token", check: token::check, seeds: token::seeds },
    Target { name: "dns", check: dns::check, seeds: dns::seeds },
    Target { name: "compose", check: compose::check_app, seeds: compose::app_seeds },
    Target { name: "dotenv", check: compose::check_env, seeds: compose::env_seeds },
    Target { name: "layer", check: layer::check, seeds: layer::seeds },
    Target { name: "etcd-json", check: etcd_json::check, seeds: etcd_json::seeds },
    Target { name: "tunnel", check: tunnel::check, seeds: tunnel::seeds },
    Target { name: "probe", check: probe::check, seeds: probe::seeds },
    Target { name: "mirror", check: mirror::check, seeds: mirror::seeds },
    Target { name: "proxy", check: proxy::check, seeds: proxy::seeds },
];

#[cfg(test)]
mod tests {
    use super::*;

    /// A seed that the parser rejects would keep the fuzzer from reaching the code behind it.
    #[test]
    fn every_target_accepts_its_seeds_and_survives_their_truncation() {
        for target in TARGETS {
            let seeds = (target.seeds)();
            assert!(!seeds.is_empty(), "{}", target.name);
            for seed in seeds {
                assert!((target.check)(&seed), "{}: {}", target.name, String::from_utf8_lossy(&seed));
                (target.check)(&seed[..seed.len() / 2]);
            }
        }
    }
}
