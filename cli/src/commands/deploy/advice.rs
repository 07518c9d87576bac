//! Keeps a deploy from repeating advice, so that its warnings get read. `rialto plan` always shows everything.
//!
//! The CLI stores nothing, so colleagues and CI see the same. A note counts as given if the deployed definition earns
//! it too. An ignored key leaves no trace in a definition, so the change ID of a deploy holds a digest of the parser's
//! warnings instead.

use std::collections::BTreeSet;

use rialto_client::Client;
use rialto_protocol::api::{RouteRow, plan};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::compose::Problem;
use rialto_protocol::model::{AppSpec, PullPolicy};
use sha2::{Digest, Sha256};

use super::{file, origin};
use crate::exit::Failure;
use crate::output::{one_line, report};

/// The bytes of a change ID that hold the digest. The first keeps the two bits of a UUID's variant.
const DIGEST_AT: [usize; 2] = [8, 11];
const VARIANT: u8 = 0x80;
/// The words of the peer's note on a volume that an image declares.
const IMAGE_VOLUME: &str = ", as its image declares: ";

/// Identifies the parser's warnings, whatever their lines are.
#[derive(Clone, Copy)]
pub struct WarningsDigest([u8; 2]);

impl WarningsDigest {
    fn of(warnings: &[Problem]) -> Self {
        let lasting = warnings.iter().filter(|warning| !is_about_this_run(warning));
        let texts: BTreeSet<String> = lasting.map(|warning| format!("{} {}\n", warning.key, warning.message)).collect();
        let hash = Sha256::digest(String::from_iter(texts));
        Self([VARIANT | (hash[0] >> 2), hash[1]])
    }

    /// Puts the digest into the ID of a deploy.
    pub fn stamp(self, ChangeId(mut id): ChangeId) -> ChangeId {
        for (at, byte) in DIGEST_AT.into_iter().zip(self.0) {
            id[at] = byte;
        }
        ChangeId(id)
    }

    /// Only the newest deploy of a CLI counts. Among a thousand revisions, one would often match by chance.
    fn is_in_newest<'a>(self, revisions: impl Iterator<Item = &'a str>) -> bool {
        // An ID starts with its time.
        let newest = revisions.filter(|revision| origin::fingerprint_of(revision).is_some()).max();
        newest.and_then(ChangeId::from_hex).is_some_and(|id| self.stamp(id) == id)
    }
}

/// A variable may be missing from this shell only, and then changes what is deployed.
fn is_about_this_run(warning: &Problem) -> bool {
    warning.message.starts_with("the variable ")
}

/// Prints the parser's warnings, unless the previous deploy of the app has had the same ones.
pub async fn warn_once(client: &Client, app: &str, is_deployed: bool, warnings: &[Problem]) -> WarningsDigest {
    let digest = WarningsDigest::of(warnings);
    let mut shown = warnings.to_vec();

    // Without a history, it is safe to show them all.
    if is_deployed
        && !warnings.is_empty()
        && let Ok(history) = client.history(app, false).await
        && digest.is_in_newest(history.data.revisions.iter().map(|row| row.revision.as_str()))
    {
        shown.retain(is_about_this_run);
    }
    file::warn(&shown);
    digest
}

/// The advice that the deployed definition has earned.
#[derive(Default)]
pub struct Given {
    notes: BTreeSet<String>,
    hosts: BTreeSet<String>,
    /// Each service with its image.
    images: BTreeSet<(String, String)>,
}

impl Given {
    pub async fn of(client: &Client, app: &str, deployed: Option<&AppSpec>) -> Result<Self, Failure> {
        let mut given = Self::default();
        let Some(spec) = deployed else { return Ok(given) };

        // The plan of no change has no note about a change.
        given.notes.extend(plan::plan(app, Some(spec), spec).notes);
        given.notes.extend(plan::survival_notes(app, spec, None));
        given.notes.extend(image_volume_notes(client, app, spec).await);
        for (name, service) in &spec.services {
            given.notes.extend(service.container.mounts.docker_notice().map(|notice| format!("{name}: {notice}")));
            given.hosts.extend(service.options().routes.iter().map(|route| route.host.clone()));
            given.images.insert((name.clone(), service.image.clone()));
        }

        if spec.services.values().any(|service| service.container.mounts.has_named()) {
            let listed = client.volume_list().await?;
            given.notes.extend(plan::survival_notes(app, spec, Some((&listed.data.volumes, listed.members_seen))));
            given.notes.extend(plan::site_notes(app, spec, &listed.data));

            // A volume that is down or missing holds up this deploy, so its note must not count as given.
            let mut rows = listed.data.rows();
            rows.retain(|row| row.state == "here");
            given.notes.extend(plan::volume_notes(app, spec, Some(&rows)));
        }
        Ok(given)
    }

    /// Removes the notes that were given. The others count as given from now on.
    pub fn keep_new(&mut self, notes: &mut Vec<String>) {
        notes.retain(|note| self.notes.insert(note.clone()));
    }

    /// Whether users know already that they must trust the cluster's authority for this route.
    pub fn knows_certificate(&self, route: &RouteRow) -> bool {
        self.hosts.contains(&route.host) && route.certificate.as_ref().is_some_and(|own| own.source == "cluster")
    }

    /// Prints the notes on the new images of `spec`, which runs now. The peer knows an image's volumes only after a
    /// machine has pulled it, and the next deploy would take those notes for given.
    pub async fn report_pulled_images(&mut self, client: &Client, app: &str, spec: &AppSpec) {
        if spec.services.iter().all(|(name, service)| self.images.contains(&(name.clone(), service.image.clone()))) {
            return;
        }
        let mut notes = image_volume_notes(client, app, spec).await;
        self.keep_new(&mut notes);
        for note in notes {
            report(format!("note: {}", one_line(&note)));
        }
    }
}

/// The notes on the volumes that the images declare. They are only advice, so a failure yields none.
async fn image_volume_notes(client: &Client, app: &str, spec: &AppSpec) -> Vec<String> {
    if spec.services.values().all(|service| service.image == "host") {
        return Vec::new();
    }

    // The peer must not contact a registry for this.
    let mut spec = spec.clone();
    for service in spec.services.values_mut() {
        service.pull = PullPolicy::Never;
    }

    let Ok(answer) = client.image_digests(app, spec, false).await else { return Vec::new() };
    answer.data.remarks.into_iter().filter(|remark| remark.contains(IMAGE_VOLUME)).collect()
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::ServiceSpec;

    use super::*;

    #[test]
    fn only_the_newest_deploy_silences_warnings() {
        let [old, new] = [1, 2].map(|byte| WarningsDigest([VARIANT, byte]));
        let deploy = |digest: WarningsDigest, time: u8| {
            let ChangeId(mut id) = origin::Origin::default().new_change();
            id[0] = time;
            digest.stamp(ChangeId(id)).hex()
        };
        let other_change = ChangeId([3; 16]).hex();
        let revisions = [deploy(old, 1), deploy(new, 2), other_change];

        assert!(new.is_in_newest(revisions.iter().map(String::as_str)));
        assert!(!old.is_in_newest(revisions.iter().map(String::as_str)));
    }

    #[test]
    fn the_note_on_the_volume_of_an_image_is_recognized() {
        let note = plan::image_volume_note("db", &ServiceSpec::default(), &["/data".into()]).unwrap();
        assert!(note.contains(IMAGE_VOLUME), "{note}");
    }
}
