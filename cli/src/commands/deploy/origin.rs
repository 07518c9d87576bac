//! Keeps a project from replacing another one whose directory has the same name.
//!
//! The change ID of a deploy holds a fingerprint of the Compose file's path. An app's history therefore shows which
//! files it came from, on peers of any version and without a change to its spec.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rialto_client::{Client, new_change};
use rialto_protocol::api::plan::{NAME_THE_APP, other_project};
use rialto_protocol::base::ids::ChangeId;
use sha2::{Digest, Sha256};

use super::deployed_spec;
use super::file::LoadedApp;
use crate::exit::{Exit, Failure};

/// The byte of a UUID that holds its version. Version 8 leaves the layout to the application (RFC 9562).
const VERSION_AT: usize = 6;
const VERSION: u8 = 0x80;

/// The place from which an app was loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    fingerprint: [u8; 3],
    /// Whether the app is named after its directory.
    gives_name: bool,
}

impl Origin {
    /// `file` is the absolute path of the first Compose file.
    pub fn new(file: &Path, gives_name: bool) -> Self {
        let hash = Sha256::digest(file.as_os_str().as_bytes());
        Self { fingerprint: [hash[0], hash[1], hash[2]], gives_name }
    }

    /// Generates the ID of a deploy. It keeps the time at its start, and the random bits at its end.
    pub fn new_change(self) -> ChangeId {
        let ChangeId(mut id) = new_change();
        (id[VERSION_AT], [id[7], id[9], id[10]]) = (VERSION, self.fingerprint);
        ChangeId(id)
    }
}

pub fn fingerprint_of(revision: &str) -> Option<[u8; 3]> {
    let ChangeId(id) = ChangeId::from_hex(revision)?;
    (id[VERSION_AT] == VERSION).then_some([id[7], id[9], id[10]])
}

/// Fails if the app is named after its directory, and the deployed app of that name appears to be another project.
pub async fn check(client: &Client, loaded: &LoadedApp) -> Result<(), Failure> {
    let LoadedApp { app, spec, origin, .. } = loaded;
    if !origin.gives_name {
        return Ok(());
    }
    let Some(deployed) = deployed_spec(client, app).await? else { return Ok(()) };
    if other_project(app, &deployed, spec, true).is_none() {
        return Ok(());
    }
    let revisions = client.history(app, false).await?.data.revisions;
    let origins: BTreeSet<[u8; 3]> = revisions.iter().filter_map(|row| fingerprint_of(&row.revision)).collect();
    // A project with several origins is deployed from changing checkouts, so one more is no sign of another project.
    match other_project(app, &deployed, spec, origins.len() == 1).filter(|_| !origins.contains(&origin.fingerprint)) {
        Some(message) => Err(Failure::new(Exit::Refused, message).hint(format!("pass --app NAME, or {NAME_THE_APP}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_id_of_a_deploy_names_its_origin() {
        let [shop, blog] =
            ["/shop/docker/c.yaml", "/blog/docker/c.yaml"].map(|path| Origin::new(Path::new(path), true));
        assert_ne!(shop, blog);
        assert_ne!(shop.new_change(), shop.new_change());
        assert_eq!(fingerprint_of(&shop.new_change().hex()), Some(shop.fingerprint));
        assert_eq!(fingerprint_of(&new_change().hex()), None);
    }
}
