//! The differences between image builders: their options, and the cures for their common errors.

const CACHE_FROM: &str = "--cache-from=";

/// The command line that a builder understands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Buildx,
    /// Docker without BuildKit.
    LegacyDocker,
    Podman,
    Buildah,
}

impl Dialect {
    /// Identifies a builder by its name and the output of its command `version`. podman may be installed as `docker`.
    pub fn of(name: &str, version: &str, has_buildx: impl FnOnce() -> bool) -> Self {
        let is_podman = version.lines().any(|line| line.starts_with("Client:") && line.contains("Podman"));
        match name {
            "buildah" => Self::Buildah,
            _ if name == "podman" || is_podman => Self::Podman,
            _ if has_buildx() => Self::Buildx,
            _ => Self::LegacyDocker,
        }
    }

    pub fn is_docker(self) -> bool {
        matches!(self, Self::Buildx | Self::LegacyDocker)
    }

    /// The options of every build.
    pub fn fixed_options(self) -> &'static [&'static str] {
        match self {
            // A builder that runs in a container would keep the image to itself.
            Self::Buildx => &["--load"],
            Self::LegacyDocker => &[],
            // The cache keeps the ID of unchanged sources, and only Docker's format has HEALTHCHECK.
            Self::Podman | Self::Buildah => &["--layers", "--format=docker"],
        }
    }

    /// Translates an option from Docker's syntax. Returns `None` for a cache source that the builder cannot use.
    pub fn option(self, option: &str) -> Option<String> {
        let Some(source) = option.strip_prefix(CACHE_FROM) else { return Some(option.into()) };
        let field = |name: &str| source.split(',').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='));
        let image = if source.contains('=') { field("ref") } else { Some(source) };
        let usable = match (self, field("type").unwrap_or("registry")) {
            (Self::Buildx, "registry") => image.and(Some(source)),
            (Self::Buildx, "local") => field("src").and(Some(source)),
            (Self::Buildx, _) => Some(source),
            // With any source, it ignores its local cache, and unchanged sources get a new ID.
            (Self::LegacyDocker, _) => None,
            // These two keep each cached layer under a tag of its own, so they take a whole repository.
            (Self::Podman | Self::Buildah, "registry") => image.filter(|image| is_repository(image)),
            _ => None,
        };
        usable.map(|source| format!("{CACHE_FROM}{source}"))
    }

    /// Advises on a failed build. `output` is the end of the builder's stderr, which buildx does not share. `foreign`
    /// is the build's architecture, if it is not the builder's own.
    pub fn cure(self, output: &str, foreign: Option<&str>) -> Option<String> {
        let needs_buildkit = ["unknown flag", "requires BuildKit"].iter().any(|text| output.contains(text));
        if !self.is_docker() && output.contains("short-name") {
            let cure = "name the registry in FROM, as in docker.io/library/nginx, or add `unqualified-search-registries \
                        = [\"docker.io\"]` to /etc/containers/registries.conf";
            Some(cure.into())
        } else if self == Self::LegacyDocker && needs_buildkit {
            Some("this build needs BuildKit, so install Docker's buildx plugin and unset DOCKER_BUILDKIT".into())
        } else {
            foreign.map(|other| format!("a RUN step for {other} needs an emulator, such as Debian's qemu-user-static"))
        }
    }
}

/// The architecture of a builder, from the output of its command `version`. An engine's line follows that of its client.
pub fn architecture(version: &str) -> &str {
    let reported = version.lines().rev().find_map(|line| line.trim().strip_prefix("OS/Arch:")?.split('/').nth(1));
    reported.map_or(if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }, str::trim)
}

/// Whether a name is that of a repository, without a tag or a digest.
fn is_repository(name: &str) -> bool {
    let is_path = |path: &str| {
        let is_part = |part: &str| part.starts_with(|first: char| first.is_ascii_alphanumeric());
        path.split('/').all(is_part)
            && path.chars().all(|one| matches!(one, 'a'..='z' | '0'..='9' | '.' | '_' | '-' | '/'))
    };
    is_path(name.split_once('/').map_or(name, |(_, path)| path))
}

#[cfg(test)]
mod tests {
    use super::Dialect::{Buildah, Buildx, LegacyDocker, Podman};
    use super::*;

    #[test]
    fn a_builder_gets_only_the_cache_sources_that_it_accepts() {
        let typed = "type=registry,ref=r.example/web";
        for (source, expected) in [
            ("localhost:5000/web", [Some("localhost:5000/web"), None, Some("localhost:5000/web")]),
            ("web:1", [Some("web:1"), None, None]),
            ("a/web@sha256:01", [Some("a/web@sha256:01"), None, None]),
            (typed, [Some(typed), None, Some("r.example/web")]),
            ("type=gha", [Some("type=gha"), None, None]),
            ("type=local,src=cache", [Some("type=local,src=cache"), None, None]),
            ("type=local", [None; 3]),
            ("type=registry", [None; 3]),
        ] {
            let found = [Buildx, LegacyDocker, Buildah].map(|dialect| dialect.option(&format!("{CACHE_FROM}{source}")));
            assert_eq!(found, expected.map(|one| one.map(|one| format!("{CACHE_FROM}{one}"))), "{source}");
        }
        assert_eq!(Podman.option("--target=a:b").unwrap(), "--target=a:b");
    }

    #[test]
    fn the_version_reveals_the_builder_and_the_architecture_of_its_engine() {
        let docker = "Client:\n OS/Arch:   darwin/arm64\n\nServer:\n Engine:\n  OS/Arch:  linux/riscv64\n";
        assert_eq!((Dialect::of("docker", docker, || true), architecture(docker)), (Buildx, "riscv64"));
        assert_eq!(Dialect::of("docker", docker, || false), LegacyDocker);
        assert_eq!(Dialect::of("docker", "Client:  Podman Engine\n", || true), Podman);
    }

    #[test]
    fn known_errors_have_a_cure() {
        let unresolved = "Error: creating build container: short-name \"redis:7\" did not resolve to an alias";
        assert!(Buildah.cure(unresolved, Some("arm64")).unwrap().contains("unqualified-search-registries"));
        assert!(LegacyDocker.cure("unknown flag: --secret", None).unwrap().contains("buildx"));
        assert!(Buildx.cure("", Some("arm64")).unwrap().contains("emulator"));
        assert_eq!(Podman.cure("no such file", None), None);
    }
}
