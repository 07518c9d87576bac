//! The users of basic authentication. The routes that name one secret share one list in the proxy's table.

use std::collections::BTreeMap;

use rialto_node_proxy::table::{Auth, Table};
use rialto_protocol::model::namespace::unqualify;

/// The maximum number of users in the secrets of one namespace's routes.
const NAMESPACE_USERS_MAX: usize = 65_536;

#[derive(Default)]
pub(super) struct Users {
    /// The key and the users of each secret, by its stored name.
    secrets: BTreeMap<String, (String, Auth)>,
    namespaces: BTreeMap<String, usize>,
}

impl Users {
    pub(super) fn knows(&self, secret: &str) -> bool {
        self.secrets.contains_key(secret)
    }

    /// A secret beyond its namespace's share admits nobody.
    pub(super) fn add(&mut self, secret: String, mut users: Auth) {
        let count = self.namespaces.entry(unqualify(&secret).0.to_string()).or_default();
        if *count + users.digests.len() > NAMESPACE_USERS_MAX {
            tracing::warn!(secret, "the routes of a namespace can have at most {NAMESPACE_USERS_MAX} users");
            users = Auth::default();
        }
        *count += users.digests.len();
        self.secrets.insert(secret, (users.key(), users));
    }

    /// Puts a secret's users into the table, and returns the guard that refers to them.
    pub(super) fn share(&self, secret: &str, table: &mut Table) -> Auth {
        let mut guard = Auth::default();
        if let Some((key, users)) = self.secrets.get(secret) {
            table.users.entry(key.clone()).or_insert_with(|| users.clone());
            guard.shared = Some(key.clone());
        }
        guard
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::namespace::qualify;

    use super::*;

    #[test]
    fn routes_share_a_list_and_a_namespace_has_a_limit() {
        let mut many = Auth::from_secret(b"ada:x");
        many.digests.resize(NAMESPACE_USERS_MAX, String::new());
        let secrets = [qualify("large", "a"), qualify("large", "b"), qualify("small", "b")];
        let mut users = Users::default();
        users.add(secrets[0].clone(), many);
        secrets[1..].iter().for_each(|secret| users.add(secret.clone(), Auth::from_secret(b"bob:y")));
        let mut table = Table::default();
        let guards = secrets.each_ref().map(|secret| users.share(secret, &mut table));
        let counts = guards.map(|guard| (guard.digests.len(), table.users[&guard.shared.unwrap()].digests.len()));
        assert_eq!(counts, [(0, NAMESPACE_USERS_MAX), (0, 0), (0, 1)]);
    }
}
