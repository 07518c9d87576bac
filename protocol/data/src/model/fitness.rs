//! The abilities that a machine tries out. It has one record for each that it lacks, so a fit machine has none.

use super::Claim;

/// The start of the reason of a claim that its machine gave up for a lack. It is stored in claims, so it must not change.
pub const GIVEN_UP: &str = "given up because its machine ";

/// Whether a claim's machine gave it up, because it lacks an ability that the task needs to start.
pub fn was_given_up(claim: &Claim) -> bool {
    claim.reason.as_deref().is_some_and(|reason| reason.starts_with(GIVEN_UP))
}

/// Something that a machine must be able to do for some tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Ability {
    /// Any task, also one of the image `host`.
    Containers,
    /// A container from an image's layers on the data directory.
    Layers,
    /// The bridge of the task network, and its rules.
    TaskNetwork,
    /// The rules that separate namespaces, including the bridge table.
    Separation,
    /// A remapped container from layers, which every build needs.
    UserNamespaces,
}

impl Ability {
    /// Every ability, the most basic first.
    pub const ALL: [Ability; 5] =
        [Ability::Containers, Ability::Layers, Ability::TaskNetwork, Ability::Separation, Ability::UserNamespaces];

    /// The key of the ability's record.
    pub fn key(self) -> &'static str {
        match self {
            Ability::Containers => "containers",
            Ability::Layers => "layers",
            Ability::TaskNetwork => "task-network",
            Ability::Separation => "separation",
            Ability::UserNamespaces => "user-namespaces",
        }
    }

    /// The ability with a key. `None` for one from a later version.
    pub fn with_key(key: &str) -> Option<Ability> {
        Ability::ALL.into_iter().find(|ability| ability.key() == key)
    }

    /// What the ability lets a machine do, as the words after "cannot".
    pub fn action(self) -> &'static str {
        match self {
            Ability::Containers => "run containers",
            Ability::Layers => "run containers from images",
            Ability::TaskNetwork => "set up the task network",
            Ability::Separation => "separate namespaces",
            Ability::UserNamespaces => "use user namespaces",
        }
    }
}
