//! What the backup of an app holds beside its volumes. It is the only file of a backup in the app's own repository.

use std::collections::BTreeMap;

use rialto_data::model::AppSpec;
use rialto_data::model::backup_target::Target;
use rialto_data::model::volume::{Content, Named, name_fault, whole_name_fault};
use serde::{Deserialize, Serialize};

use crate::api::VOLUMES_MAX;

/// The name of the file in a backup.
pub const FILE: &str = "app.json";
/// The maximum size of that file, in bytes.
pub const BYTES_MAX: usize = 32 << 20;
/// The last part of the repository's path. No volume can have this name.
pub const REPOSITORY: &str = rialto_data::model::backup_record::AppRepository::NAME_IN_APP;
const FORMAT: u32 = 1;
const REVISION_TAG: &str = "revision=";
const VOLUME_TAG: &str = "volume=";

/// An app at one moment. It has no `Debug`, which keeps its secrets out of logs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Manifest {
    format: u32,
    /// The ID of the revision in the app's history.
    pub revision: String,
    pub spec: AppSpec,
    /// The values of the app's own secrets in base64, by their names without the app.
    pub secrets: BTreeMap<String, String>,
    /// The ID of each volume's backup, by the volume's full name.
    pub volumes: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Versioned {
    format: u32,
}

impl Manifest {
    pub fn new(revision: String, spec: AppSpec) -> Self {
        Self { format: FORMAT, revision, spec, ..Self::default() }
    }

    /// The app's own secret that has written this backup to `target`, by its name without the app. The repository of an
    /// app uses the settings of its first volume.
    #[doc(hidden)]
    pub fn repository_secret(&self, app: &str, target: &Target) -> Option<&str> {
        let first = self.volumes.keys().next()?;
        let is_first = |named: &Named| {
            let name = named.of(app);
            name.split_once("{{").map_or(*first == name, |(stem, _)| first.starts_with(stem))
        };
        let mut volumes = self.spec.services.values().flat_map(|service| service.volumes_with_options());
        let (_, options) = volumes.find(|&(named, _)| is_first(named))?;

        let policy = options.backup.as_ref()?;
        let is_there = policy.to.is_empty() || Target::parse(&policy.to).is_ok_and(|to| to == *target);
        match &policy.secret {
            Some(Named::Own(name)) if is_there => Some(name),
            _ => None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        // The type has only string keys.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// # Errors
    ///
    /// Returns a message that quotes nothing of the file.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let damaged = || format!("its {FILE} is damaged");
        let Versioned { format } = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        if format != FORMAT {
            return Err(format!("it has format {format}, which needs a newer version of Rialto"));
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        let is_backup = |(name, id): (&String, &String)| whole_name_fault(name).is_none() && is_hex(id);
        let is_valid = manifest.volumes.len() <= VOLUMES_MAX
            && manifest.volumes.iter().all(is_backup)
            && manifest.secrets.keys().all(|name| name_fault(name).is_none())
            && is_hex(&manifest.revision);
        if is_valid { Ok(manifest) } else { Err(damaged()) }
    }

    /// The tags from which a listing learns the revision and the volumes, without reading the file.
    pub fn tags(&self) -> Vec<String> {
        let volumes = self.volumes.iter().map(|(name, id)| format!("{VOLUME_TAG}{name}={id}"));
        std::iter::once(format!("{REVISION_TAG}{}", self.revision)).chain(volumes).collect()
    }

    /// The inverse of [`Manifest::tags`]. The result has neither a spec nor secrets.
    pub fn from_tags(tags: &[String]) -> Self {
        let revision = tags.iter().find_map(|tag| tag.strip_prefix(REVISION_TAG)).filter(|id| is_hex(id));
        let pairs = tags.iter().filter_map(|tag| tag.strip_prefix(VOLUME_TAG)?.split_once('='));
        let valid = pairs.filter(|(name, id)| whole_name_fault(name).is_none() && is_hex(id)).take(VOLUMES_MAX);
        let volumes = valid.map(|(name, id)| (name.to_string(), id.to_string())).collect();
        Self { volumes, ..Self::new(revision.unwrap_or_default().into(), AppSpec::default()) }
    }
}

fn is_hex(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The names of the secrets that belong to an app, without the app's name.
pub fn own_secrets(spec: &AppSpec) -> Vec<String> {
    let mut names = Vec::new();
    for service in spec.services.values() {
        let mounted = service.container.mounts.files.iter().filter_map(|file| match &file.content {
            Content::Sealed(name) => Some(name),
            _ => None,
        });
        let own = mounted.chain(service.unmounted_secrets()).filter(|name| matches!(name, Named::Own(_)));
        names.extend(own.map(|name| name.name().to_string()));
    }
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A manifest of format 1, as it is stored.
    const FORMAT_1: &[u8] = include_bytes!("../fixtures/app-1.json");

    #[test]
    fn a_stored_manifest_of_format_1_opens() {
        let manifest = Manifest::decode(FORMAT_1).unwrap();
        assert_eq!(manifest.volumes["shop/pgdata"], "4f2a91c3");
        assert_eq!(manifest.spec.services["db"].image, "postgres");
        assert_eq!(own_secrets(&manifest.spec), ["backup", "password"]);
        assert!(Manifest::decode(&manifest.encode()).unwrap() == manifest);
        let listed = Manifest::from_tags(&manifest.tags());
        assert_eq!((listed.revision, listed.volumes), (manifest.revision, manifest.volumes));
    }

    #[test]
    fn only_the_target_of_the_settings_was_opened_with_their_secret() {
        let manifest = Manifest::decode(FORMAT_1).unwrap();
        assert_eq!(manifest.repository_secret("shop", &Target::parse("/mnt/nas").unwrap()), Some("backup"));
        assert_eq!(manifest.repository_secret("shop", &Target::parse("/mnt/copy").unwrap()), None);
    }

    #[test]
    fn a_damaged_or_newer_manifest_is_refused_without_quoting_it() {
        let text = str::from_utf8(FORMAT_1).unwrap();
        let error = |text: &str| Manifest::decode(text.as_bytes()).err().unwrap();
        assert_eq!(error(&text[..text.len() / 2]), "its app.json is damaged");
        assert_eq!(error(&text.replace("4f2a91c3", "latest")), "its app.json is damaged");
        assert_eq!(error(&text.replace("shop/pgdata", "../pgdata")), "its app.json is damaged");
        assert!(error(r#"{"format":2}"#).contains("newer version"));
    }
}
