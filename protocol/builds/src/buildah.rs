//! The versions of buildah, and which of them read each feature of a Dockerfile as Docker does.
//!
//! Each row was tried with 1.28, 1.39 and 1.43. A version between those comes from buildah's changelog.

use std::fmt;

/// The commands that give a machine a current builder. `docs/apps/builds.md` has the same.
pub const RECIPE: &str = "micromamba create -y -p /usr/local/lib/buildah -c conda-forge buildah && \
                          ln -sf /usr/local/lib/buildah/bin/buildah /usr/local/bin/buildah";
/// The first version that was not tried.
const UNTRIED: Version = Version(1, 44);

/// The major and the minor version. The default is older than any buildah.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u32, u32);

impl Version {
    /// Parses a number such as `1.28.2` or `1.44.0-dev`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(['.', '-']).map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next()??))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// Something in a Dockerfile that not every buildah builds as Docker does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feature {
    HereDocument,
    SpacedHereDocument,
    ScriptHereDocument,
    StartInterval,
    Exclude,
    ExcludeBelowSource,
    Parents,
    Checksum,
    SymbolicMode,
    KeepGitDirectory,
    Unpack,
    Network,
    NoNetwork,
    Security,
    RelativeTarget,
    NoTarget,
    PrivateCache,
    TmpfsSize,
    BareRequired,
    SecretVariable,
    SecretWithoutId,
    PatternInVariable,
    ShortestPrefix,
    DefaultWithoutColon,
    /// A step after a volume that the builder knows. Only running it would show whether it writes there.
    StepWithVolume,
}

/// Which versions have a feature. A text says what to write instead.
enum Support {
    Since(Version),
    /// All versions that were tried fail. A newer one may try, because it would fail too.
    Refused(&'static str),
    /// The build succeeds with another result, so no version is trusted.
    Misread(&'static str),
}

impl Feature {
    /// Its name in messages, and the versions that have it.
    fn row(self) -> (&'static str, Support) {
        use Support::{Misread, Refused};
        let since = |minor| Support::Since(Version(1, minor));

        match self {
            // 1.33 reads them, but expands their variables wrongly, and its cache overlooks their changes.
            Self::HereDocument => ("a here-document", since(36)),
            Self::SpacedHereDocument => ("a here-document with a space after `<<`", since(43)),
            Self::ScriptHereDocument => (
                "a here-document that begins with `#!`",
                Refused("name the interpreter in the instruction, as in `RUN bash <<'EOF'`"),
            ),
            Self::StartInterval => ("`--start-interval`", since(37)),
            Self::Exclude => ("`--exclude`", since(38)),
            // buildah matches a pattern from the root of the context, and Docker from the source.
            Self::ExcludeBelowSource => (
                "`--exclude` with a source other than `.`",
                Misread("begin the pattern with `**/`, which matches at every depth"),
            ),
            Self::Parents => ("`--parents`", since(40)),
            Self::Checksum => ("`--checksum`", since(33)),
            Self::SymbolicMode => {
                ("`--chmod` with letters", Refused("write the mode as a number, as in `--chmod=755`"))
            }
            Self::KeepGitDirectory => ("`--keep-git-dir`", Refused("use `RUN git clone`")),
            Self::Unpack => ("`--unpack`", Refused("use `COPY` to keep an archive, or `RUN tar -xf` to unpack it")),
            Self::Network => ("`RUN --network`", since(30)),
            Self::NoNetwork => ("`RUN --network=none`", Misread("the step keeps the build's network")),
            Self::Security => ("`RUN --security`", Refused("remove it, because every step runs in the sandbox")),
            Self::RelativeTarget => ("a mount with a relative target", since(29)),
            Self::NoTarget => ("a mount without a target", Refused("add `target=.`, or an absolute path")),
            Self::PrivateCache => ("`sharing=private`", Refused("write `sharing=locked`")),
            Self::TmpfsSize => ("`size=` in a mount", Refused("write `tmpfs-size=`")),
            Self::BareRequired => ("`required` without a value", since(31)),
            Self::SecretVariable => {
                ("a secret with `env=`", Refused("begin the command with `export NAME=\"$(cat /run/secrets/ID)\" &&`"))
            }
            Self::SecretWithoutId => ("a secret without `id=`", Refused("add `id=` with the target's file name")),
            Self::PatternInVariable => ("a variable with `#`, `%`, `/` or `:?`", since(39)),
            Self::ShortestPrefix => {
                ("`${NAME#PATTERN}`", Misread("the prefix stays unless two characters follow it, but `##` works"))
            }
            Self::DefaultWithoutColon => {
                ("`${NAME-WORD}` or `${NAME+WORD}`", Refused("write `:-` or `:+`, which take an empty value as unset"))
            }
            Self::StepWithVolume => ("keeping what `RUN` writes to the VOLUME", since(37)),
        }
    }
}

/// The first use of a feature in a Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Need {
    pub(crate) line: usize,
    pub(crate) feature: Feature,
    /// The path of the volume that it concerns.
    pub(crate) volume: Option<String>,
}

impl Need {
    /// The oldest version that may build it, if any.
    pub fn oldest(&self) -> Option<Version> {
        match self.feature.row().1 {
            Support::Since(version) => Some(version),
            Support::Refused(_) => Some(UNTRIED),
            Support::Misread(_) => None,
        }
    }

    pub fn is_met_by(&self, version: Version) -> bool {
        self.oldest().is_some_and(|oldest| version >= oldest)
    }

    /// Whether a current builder meets it. Otherwise the Dockerfile must change.
    pub fn is_met_by_recipe(&self) -> bool {
        matches!(self.feature.row().1, Support::Since(_))
    }

    /// Whether the image is usually right without it. Such a build only warns.
    pub fn is_optional(&self) -> bool {
        matches!(self.feature, Feature::StepWithVolume | Feature::NoNetwork | Feature::ShortestPrefix)
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, support) = self.feature.row();
        write!(f, "line {} of the Dockerfile: ", self.line)?;

        match (support, &self.volume) {
            (Support::Since(version), Some(path)) => {
                let path = path.escape_debug();
                write!(f, "{name} {path} needs buildah {version}, and older versions discard it")
            }
            (Support::Since(version), None) => write!(f, "{name} needs buildah {version}"),
            (Support::Refused(instead), _) => write!(f, "buildah does not support {name} ({instead})"),
            (Support::Misread(instead), _) => write!(f, "buildah misreads {name} ({instead})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_as_numbers() {
        assert!(Version::parse("1.9.2").unwrap() < Version::parse("1.28.2").unwrap());
        assert_eq!(Version::parse("1.44-dev"), Some(UNTRIED));
        assert_eq!(Version::parse("none"), None);
    }

    #[test]
    fn an_untried_version_may_try_only_what_would_fail() {
        let is_met = |feature, minor| Need { line: 1, feature, volume: None }.is_met_by(Version(1, minor));
        assert!(!is_met(Feature::SymbolicMode, 43) && is_met(Feature::SymbolicMode, 44));
        assert!(!is_met(Feature::ExcludeBelowSource, 44));
    }

    #[test]
    fn the_manual_has_the_recipe() {
        let manual = include_str!("../../../docs/apps/builds.md");
        assert!(RECIPE.split(" && ").all(|command| manual.lines().any(|line| line == command)));
    }
}
