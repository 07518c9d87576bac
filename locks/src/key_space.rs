//! The names of the independent stores that one lock group replicates.

use serde::{Deserialize, Serialize};

/// The name of [`KeySpace::internal`]. No namespace can have it.
const INTERNAL: &str = "_rialto";

/// Names a store with its own keys, leases, revisions and history.
///
/// The default value names the store of the namespace `default`, which is the only one that release 0a461c7 knows. No
/// other key space may be used while the cluster has a peer of that release.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeySpace {
    name: String,
    incarnation: u64,
}

impl KeySpace {
    /// The key space of a namespace. A namespace that is removed and created again has a higher incarnation.
    pub fn of(namespace: &str, incarnation: u64) -> Self {
        if namespace == "default" { Self::default() } else { Self { name: namespace.to_owned(), incarnation } }
    }

    /// The key space for state that belongs to the whole cluster. No client can reach it.
    pub fn internal() -> Self {
        Self::of(INTERNAL, 0)
    }

    pub fn is_default(&self) -> bool {
        self.name.is_empty()
    }

    /// The name and incarnation of the namespace, unless this is the default or the internal key space.
    pub fn tenant(&self) -> Option<(&str, u64)> {
        (!self.is_default() && self.name != INTERNAL).then_some((self.name.as_str(), self.incarnation))
    }
}
