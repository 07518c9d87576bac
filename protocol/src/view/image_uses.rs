//! Finds the images that apps and their recent revisions name.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::findings::is_lasting;
use super::{ImageBuild, Reach, View};
use crate::base::ids::AppId;
use crate::base::order::OrderBy;
use crate::brain::edits;
use crate::brain::rules::{self, NamedImage};
use crate::ledger::Document;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::record::Stored;
use crate::model::change::ChangeKind;
use crate::model::images::tag_of;
use crate::model::{AppSpec, ServiceSpec};

/// The number of an app's deploys and rollbacks whose images are kept: the current one and ten earlier ones.
const REVISIONS_MAX: usize = 11;

/// The images that the apps of one namespace name.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ImageUses {
    by_tag: BTreeMap<String, BTreeSet<Use>>,
    /// The digests of the running tasks. During a rollout they can be older than every recent revision.
    running: BTreeSet<String>,
    last_good: Vec<LastGood>,
}

/// The latest image with which a service has worked, other than its present one.
#[derive(Clone, Debug)]
pub(super) struct LastGood {
    pub app: AppId,
    pub service: String,
    pub name: String,
    pub digest: String,
}

/// The images of one revision of an app.
#[derive(Debug)]
struct Revision {
    images: Vec<NamedImage>,
    /// For each service that has tasks, its revision and its own image.
    services: BTreeMap<String, (u64, NamedImage)>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Use {
    image: NamedImage,
    app: String,
    is_removed: bool,
}

impl ImageUses {
    fn add(&mut self, document: &Document, images: impl IntoIterator<Item = NamedImage>) {
        for image in images {
            let uses = self.by_tag.entry(tag_of(&image.name).into()).or_default();
            uses.insert(Use { image, app: document.app.name.clone(), is_removed: document.deleted });
        }
    }

    /// Finds the last good image of each service. `revisions` start with the latest.
    fn add_last_good(&mut self, document: &Document, revisions: &[&Revision]) {
        if document.deleted || !is_lasting(document) {
            return;
        }

        let results = document.results();
        for (service, spec) in &document.spec.services {
            let present = own_image(spec).and_then(|image| image.digest);
            let mut earlier = revisions.iter().filter_map(|revision| revision.services.get(service));
            let found = earlier.find_map(|(revision, image)| {
                let digest = image.digest.as_ref().filter(|digest| Some(*digest) != present.as_ref())?;
                // Older peers record no results. A rollback takes their revisions for good ones too.
                let is_good = results.proven_at(service, Some(*revision)).is_some()
                    || !results.was_tried(service, Some(*revision));
                is_good.then(|| LastGood {
                    app: document.app.clone(),
                    service: service.clone(),
                    name: image.name.clone(),
                    digest: digest.clone(),
                })
            });
            self.last_good.extend(found);
        }
    }

    pub(super) fn last_good(&self) -> &[LastGood] {
        &self.last_good
    }

    /// The digests of the services' last good images. Only the images of recent revisions have any.
    pub fn last_good_digests(&self) -> BTreeSet<String> {
        self.last_good.iter().map(|image| image.digest.clone()).collect()
    }

    /// Whether a build is among these images.
    pub fn contains(&self, build: &ImageBuild) -> bool {
        self.running.contains(&build.digest) || self.apps_with(build).next().is_some()
    }

    /// The apps that name a build. A removed app counts only for an imported one.
    pub(super) fn apps_with<'a>(&'a self, build: &'a ImageBuild) -> impl Iterator<Item = &'a str> {
        let uses = self.by_tag.get(tag_of(&build.name)).into_iter().flatten();
        let is_build = |one: &&Use| one.image.digest.as_ref().map_or(build.is_newest, |digest| *digest == build.digest);
        uses.filter(is_build).filter(|one| build.is_imported || !one.is_removed).map(|one| one.app.as_str())
    }

    pub(super) fn images(&self) -> impl Iterator<Item = &NamedImage> {
        self.by_tag.values().flatten().map(|one| &one.image)
    }
}

/// The histories of a namespace's apps. Another thread can read them.
#[non_exhaustive]
pub struct Histories {
    apps: Vec<(Arc<Document>, Vec<Arc<Stored>>)>,
    running: BTreeSet<String>,
}

/// The images of the revisions that were read before, by app and change.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RevisionImages(BTreeMap<(AppId, Arc<str>), Revision>);

impl Histories {
    /// The images of the recent revisions. It replays each document that has a revision which `known` lacks, and that
    /// is slow for a long history.
    pub fn images(self, known: &mut RevisionImages) -> ImageUses {
        let mut uses = ImageUses { running: self.running, ..ImageUses::default() };
        let mut before = std::mem::take(&mut known.0);
        for (document, records) in &self.apps {
            let key = |id: &Arc<str>| (document.app.clone(), id.clone());
            let recent = recent_changes(records);
            let unread: Vec<&(Arc<str>, Vec<u8>)> =
                recent.iter().filter(|(id, _)| !before.contains_key(&key(id))).collect();
            let changes: Vec<&[u8]> = unread.iter().map(|(_, bytes)| bytes.as_slice()).collect();
            for ((id, _), spec) in unread.into_iter().zip(document.specs_after(&changes)) {
                before.extend(spec.map(|spec| (key(id), images_in(&spec))));
            }
            let revisions: Vec<&Revision> = recent.iter().filter_map(|(id, _)| before.get(&key(id))).collect();
            uses.add_last_good(document, &revisions);
            for (key, revision) in recent.iter().filter_map(|(id, _)| before.remove_entry(&key(id))) {
                uses.add(document, revision.images.iter().cloned());
                known.0.insert(key, revision);
            }
        }
        uses
    }
}

/// The IDs and bytes of the latest changes that can name another image.
fn recent_changes(records: &[Arc<Stored>]) -> Vec<(Arc<str>, Vec<u8>)> {
    let read = |stored: &Arc<Stored>| {
        let change = ClassifiedChange::decode(stored.record.value.as_deref()?)?;
        let kinds = [ChangeKind::Deploy, ChangeKind::Rollback, ChangeKind::ServiceRollback, ChangeKind::Unknown];
        kinds.contains(&change.class.kind).then(|| (stored.record.key.id.clone(), change.value.bytes))
    };
    let mut changes: Vec<(Arc<str>, Vec<u8>)> = records.iter().filter_map(read).collect();
    changes.order_by_cached_key(|(id, bytes)| Reverse((Document::place(bytes), id.clone())));
    changes.truncate(REVISIONS_MAX);
    changes
}

fn images_in(spec: &AppSpec) -> Revision {
    let images = spec.services.values().flat_map(|service| NamedImage::all_of(service, service.image_digest.clone()));
    let active = spec.services.iter().filter(|(_, service)| service.replicas > 0);
    let services = active.filter_map(|(name, service)| Some((name.clone(), (service.revision(), own_image(service)?))));
    Revision { images: images.collect(), services: services.collect() }
}

/// The image of a service's tasks, without those of its steps. `None` for the host's file system.
fn own_image(service: &ServiceSpec) -> Option<NamedImage> {
    NamedImage::all_of(service, service.image_digest.clone()).into_iter().find(|image| image.name == service.image)
}

impl View<'_> {
    /// The images that the namespace's apps, unfinished runs and frameworks name now. Stopped services count.
    pub(super) fn deployed_images(&self) -> ImageUses {
        let mut uses = ImageUses::default();
        for (document, name) in self.services_within(Reach::Namespace) {
            if !document.spec.single_run || self.is_active(document, name) {
                let service = &document.spec.services[name];
                uses.add(document, rules::images_to_run(&self.brain.env, &document.app, name, service));
            }
        }
        uses
    }

    /// The histories of the namespace's apps, including removed ones.
    pub fn histories(&self) -> Histories {
        let env = &self.brain.env;
        let first = AppId { namespace: self.namespace.into(), ..AppId::default() };
        let documents = self.brain.documents().range(first..).take_while(|(app, _)| app.namespace == self.namespace);
        let documents =
            documents.filter(|(app, _)| !app.is_drawn() && !app.is_framework() && !edits::is_inherited(env, app));
        let apps = documents.map(|(_, document)| self.with_change_records(document));
        let live = self.claims_within(Reach::Namespace).filter(|entry| !entry.claim.state.has_ended());
        let live = live.filter(|entry| rules::is_reachable(env, &entry.owner));
        Histories { apps: apps.collect(), running: live.filter_map(|entry| entry.claim.image_digest.clone()).collect() }
    }

    /// The history of one app of the namespace, without the digests of its running tasks.
    pub fn history_of_images(&self, name: &str) -> Histories {
        let apps = self.apps_within(Reach::Namespace).filter(|(app, _)| app.name == name);
        let apps = apps.map(|(_, document)| self.with_change_records(document));
        Histories { apps: apps.collect(), running: BTreeSet::new() }
    }

    /// The namespaces with a lasting app that runs an image and has changed, and so may have a last good image.
    pub fn namespaces_with_earlier_releases(&self) -> BTreeSet<String> {
        let apps = self.living().filter(|(_, document)| {
            is_lasting(document)
                && document.results().requests().nth(1).is_some()
                && document.spec.services.values().any(|service| own_image(service).is_some())
        });
        apps.map(|(app, _)| app.namespace.clone()).collect()
    }

    fn with_change_records(&self, document: &Arc<Document>) -> (Arc<Document>, Vec<Arc<Stored>>) {
        let changes = self.brain.index().changes_of(&document.app);
        let records = changes.filter_map(|(owner, key)| self.brain.ledger().get(owner, key));
        (Arc::clone(document), records.cloned().collect())
    }
}
