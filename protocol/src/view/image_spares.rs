//! Decides which machines keep spare copies of pulled images, and finds the services that lack one.
//!
//! A registry can be down, or can have deleted a pinned digest. The image that a service runs therefore has two copies,
//! and its last good image has one. A spare copy comes only from another machine. Imported images have more copies,
//! which `image_builds` places.
//!
//! Only a machine itself knows whether it has room. The candidates for a copy therefore take turns, and each acts only
//! if the copy is still missing at its turn.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::findings::of_service;
use super::shipped::ring_of;
use super::{ImageBuild, ImageUses, Reach, View};
use crate::api::findings::Finding;
use crate::base::ids::{AppId, PeerId, rendezvous};
use crate::base::order::OrderBy;
use crate::brain::rules;
use crate::ledger::Document;
use crate::ledger::index::images::ImageCopy;
use crate::ledger::record::{Kind, RecordKey};
use crate::membership::State;
use crate::model::app::registry_of;
use crate::model::images::{tag_of, without_digest};
use crate::model::namespace::{cli_for, qualify};
use crate::model::{Executor, Machine, constraint};
use crate::wire::PROTOCOL_V6;

/// The number of copies of an image that a service runs.
const RUNNING_COPIES: usize = 2;
/// The most machines that take a turn at one copy.
const CANDIDATES_MAX: usize = 8;
/// A turn lasts this long, plus one second for each [`BYTES_PER_SECOND`] of the image.
const TURN: Duration = Duration::from_secs(20);
const BYTES_PER_SECOND: u64 = 4 << 20;

/// A copy of a pulled image that this machine must fetch, if it has room.
#[derive(Clone, Debug)]
pub struct SpareCopy {
    /// The name to store, the digest, and the machines to fetch it from.
    pub build: ImageBuild,
    /// The packed size.
    pub bytes: u64,
    /// How long the turns of the machines before this one last.
    pub wait: Duration,
    /// Whether a service runs it. Otherwise it is needed only if [`ImageUses::last_good_digests`] has it.
    pub is_running: bool,
}

/// This machine's part in the spare copies of one namespace.
#[derive(Clone, Debug, Default)]
pub struct Spares {
    /// The most urgent copy comes first.
    pub wanted: Vec<SpareCopy>,
    /// The digests of the running images that this machine keeps even if its disk is low on space.
    pub kept: BTreeSet<String>,
    /// The digests of the running images that this machine may give up, because another one keeps them.
    pub held: BTreeSet<String>,
}

/// An image that services run.
struct Running<'a> {
    name: String,
    services: Vec<(&'a Document, &'a str)>,
}

/// The running images of a namespace, by tag and digest.
type RunningImages<'a> = BTreeMap<(String, String), Running<'a>>;

/// An image that has too few copies.
struct Shortage<'a> {
    tag: &'a str,
    services: &'a [(&'a Document, &'a str)],
    /// The reachable machines that have it under this tag.
    holders: &'a [PeerId],
    /// The records of the reachable machines that can supply it.
    sources: &'a [ImageCopy<'a>],
    missing: usize,
}

fn turn_of(bytes: u64) -> Duration {
    // The size comes from another machine's record, and must not overflow a deadline.
    TURN + Duration::from_secs((bytes / BYTES_PER_SECOND).min(3_600))
}

fn peers_of(copies: &[ImageCopy<'_>]) -> Vec<PeerId> {
    let peers: BTreeSet<PeerId> = copies.iter().map(|copy| copy.peer).collect();
    Vec::from_iter(peers)
}

fn pinned_name(name: &str, digest: &str) -> String {
    format!("{}@{digest}", without_digest(name))
}

impl View<'_> {
    /// This machine's part in the namespace's spare copies. `builds` are the builds on all machines.
    pub(super) fn spare_images(&self, builds: &[ImageBuild]) -> Spares {
        let me = self.brain.me();
        let running = self.images_of_lasting_services();
        let by_digest = OnceCell::new();
        let mut spares = Spares::default();

        for ((tag, digest), image) in &running {
            let copies = self.reachable_copies(tag, digest);
            if self.is_imported_build(tag, &copies) {
                continue;
            }

            let holders = peers_of(&copies);
            let lasting = self.lasting(&holders);
            if holders.contains(&me) {
                if self.main_holder(tag, &lasting, &image.services).is_some_and(|main| main != me) {
                    spares.held.insert(digest.clone());
                } else {
                    spares.kept.insert(digest.clone());
                }
                continue;
            }
            if lasting.len() >= RUNNING_COPIES {
                continue;
            }

            // A machine that had the digest under another tag has started its task without recording this one.
            let sources: &[ImageCopy<'_>] = if copies.is_empty() {
                let all = by_digest.get_or_init(|| self.reachable_copies_by_digest());
                all.get(digest.as_str()).map(Vec::as_slice).unwrap_or_default()
            } else {
                &copies
            };
            let missing = RUNNING_COPIES - lasting.len();
            let shortage = Shortage { tag, services: &image.services, holders: &holders, sources, missing };
            if let Some(mut spare) = self.spare_copy(&shortage, pinned_name(&image.name, digest), digest) {
                // The copy takes the tag as a task's pull would, so that placement knows of it.
                if let Some(tagged) = copies.iter().find(|copy| copy.has_tag())
                    && self.may_move_tag(tag, &running)
                {
                    spare.build.name = tagged.name.into();
                }
                spares.wanted.push(spare);
            }
        }

        // A last good image keeps the copies from the time when it ran. It needs another only if they all drain.
        for build in builds.iter().filter(|build| !build.is_imported && !running.is_empty()) {
            let tag = tag_of(&build.name);
            if !self.lasting(&build.holders).is_empty() || running.contains_key(&(tag.to_owned(), build.digest.clone()))
            {
                continue;
            }

            let sources = self.reachable_copies(tag, &build.digest);
            let shortage = Shortage { tag, services: &[], holders: &build.holders, sources: &sources, missing: 1 };
            spares.wanted.extend(self.spare_copy(&shortage, pinned_name(&build.name, &build.digest), &build.digest));
        }

        // Two tags of one digest can have different main holders, which must not rely on each other.
        spares.held.retain(|digest| !spares.kept.contains(digest));
        // With a backlog, every turn has come. In one common order, all candidates would fetch the same image at once.
        spares.wanted.order_by_key(|spare| (!spare.is_running, spare.wait));
        spares
    }

    fn images_of_lasting_services(&self) -> RunningImages<'_> {
        let mut running = RunningImages::new();
        for (document, service) in self.services_within(Reach::Namespace) {
            for (name, digest) in self.images_for_failover(document, service) {
                let Some(digest) = digest else { continue };
                let key = (tag_of(&name).to_owned(), digest);
                let image = running.entry(key).or_insert_with(|| Running { name, services: Vec::new() });
                image.services.push((&**document, service.as_str()));
            }
        }
        running
    }

    /// The names and digests of the images that another machine needs to take over a service.
    fn images_for_failover(&self, document: &Document, service: &str) -> Vec<(String, Option<String>)> {
        let images = rules::images_to_run(&self.brain.env, &document.app, service, &document.spec.services[service]);
        if images.is_empty() || !self.must_outlast(document, service) {
            return Vec::new();
        }

        let resolve = |image: rules::NamedImage| {
            let newest = || self.brain.index().newest_build(&document.app.namespace, &image.name);
            let digest = image.digest.clone().or_else(|| newest().map(|copy| copy.image.digest.clone()));
            (image.name, digest)
        };
        images.into_iter().map(resolve).collect()
    }

    fn reachable_copies(&self, name: &str, digest: &str) -> Vec<ImageCopy<'_>> {
        let copies = self.brain.index().copies_of(self.namespace, name);
        copies.filter(|copy| copy.image.digest == digest && self.is_up_now(&copy.peer)).collect()
    }

    /// Whether a running image has all its copies. It stops at the last of them, because each of thousands of services
    /// can ask about an image that every machine has.
    fn has_running_copies(&self, name: &str, digest: &str) -> bool {
        let copies = self.brain.index().copies_of(self.namespace, name);
        let holders = copies.filter(|copy| copy.image.digest == digest).map(|copy| copy.peer);
        let lasting = holders.filter(|peer| self.is_up_now(peer) && !self.lasting(&[*peer]).is_empty());

        let mut seen = BTreeSet::new();
        lasting.filter(|peer| seen.insert(*peer)).take(RUNNING_COPIES).count() == RUNNING_COPIES
    }

    fn reachable_copies_by_digest(&self) -> BTreeMap<&str, Vec<ImageCopy<'_>>> {
        let mut all: BTreeMap<&str, Vec<ImageCopy<'_>>> = BTreeMap::new();
        for (name, holders) in self.brain.index().images_in(self.namespace) {
            for (peer, image) in holders.iter().filter(|(peer, _)| self.is_up_now(peer)) {
                all.entry(image.digest.as_str()).or_default().push(ImageCopy { name, peer: *peer, image });
            }
        }
        all
    }

    /// Whether `copies` belong to a build that may exist nowhere outside the cluster.
    fn is_imported_build(&self, name: &str, copies: &[ImageCopy<'_>]) -> bool {
        copies.iter().any(ImageCopy::is_imported)
            || (registry_of(name).is_none() && self.brain.index().newest_import(self.namespace, name).is_some())
    }

    /// Whether this machine's tag may go to another build. It stays with one that a user brought or a service runs.
    fn may_move_tag(&self, tag: &str, running: &RunningImages<'_>) -> bool {
        let index = self.brain.index();
        let mut own =
            index.copies_of(self.namespace, tag).filter(|copy| copy.peer == self.brain.me() && copy.has_tag());
        index.newest_import(self.namespace, tag).is_none()
            && own.all(|copy| copy.image.at == 0 && !running.contains_key(&(tag.to_owned(), copy.image.digest.clone())))
    }

    fn hosts_of_all(&self, services: &[(&Document, &str)]) -> BTreeSet<PeerId> {
        services.iter().flat_map(|(document, name)| self.hosts_of_service(&document.app, name)).collect()
    }

    /// The holder that keeps a running image even if its disk is low on space.
    fn main_holder(&self, tag: &str, holders: &[PeerId], services: &[(&Document, &str)]) -> Option<PeerId> {
        let hosts = self.hosts_of_all(services);
        let ring = ring_of(tag);
        holders.iter().copied().max_by_key(|peer| (hosts.contains(peer), rendezvous(ring, peer.ring()), *peer))
    }

    /// Whether a machine can fetch a spare copy. A machine stores only the layers of its own architecture.
    fn can_fetch_spare(&self, peer: &PeerId, machine: &Machine, sources: &[ImageCopy<'_>]) -> bool {
        machine.executor == Executor::Container
            && !machine.draining
            && self.brain.members().state(peer) == State::Alive
            && self.brain.state().supports(peer, PROTOCOL_V6)
            && !self.brain.index().vitals.get(peer).is_some_and(|report| report.signed.vitals.is_disk_full())
            && sources.iter().any(|source| self.shares_architecture(&source.peer, machine))
    }

    fn shares_architecture(&self, peer: &PeerId, machine: &Machine) -> bool {
        self.brain.index().machines.get(peer).is_some_and(|other| other.architecture() == machine.architecture())
    }

    /// The copy that this machine must fetch, if it has a turn.
    fn spare_copy(&self, shortage: &Shortage<'_>, name: String, digest: &str) -> Option<SpareCopy> {
        let me = self.brain.me();
        let index = self.brain.index();
        let is_candidate = |peer: &PeerId, machine: &Machine| {
            !shortage.holders.contains(peer) && self.can_fetch_spare(peer, machine, shortage.sources)
        };
        let own: &Machine = index.machines.get(&me)?;
        if !is_candidate(&me, own) {
            return None;
        }

        // A machine with a task needs the image anyway. All builds of a tag prefer the same machine, which then fetches
        // only the layers that have changed.
        let hosts = self.hosts_of_all(shortage.services);
        let ring = ring_of(shortage.tag);
        let rack_of = |peer: &PeerId| index.machines.get(peer).and_then(|machine| machine.labels.get("rack"));
        let score = |peer: &PeerId, machine: &Machine| {
            let specs = shortage.services.iter().map(|(document, name)| &document.spec.services[*name]);
            let allowed =
                specs.filter(|spec| constraint::unmet(&spec.constraints, &machine.name, &machine.labels).is_none());
            let is_permanent = !self.brain.state().is_pooled(peer);
            let adds_site = index.spreads_over_sites()
                && shortage.holders.iter().all(|holder| index.site_of(holder) != index.site_of(peer));
            let adds_rack = shortage.holders.iter().all(|holder| rack_of(holder) != rack_of(peer));
            let spread = (adds_site, adds_rack);
            (hosts.contains(peer), allowed.count(), is_permanent, spread, rendezvous(ring, peer.ring()), *peer)
        };

        // In a large cluster, most machines find enough better ones long before the end of the list.
        let own_score = score(&me, own);
        let mut better = 0_usize;
        for (peer, machine) in index.machines.iter() {
            if score(peer, machine) > own_score && is_candidate(peer, machine) {
                better += 1;
                if better == CANDIDATES_MAX {
                    return None;
                }
            }
        }

        let bytes = shortage.sources.first()?.image.bytes;
        let mut holders = peers_of(shortage.sources);
        holders.retain(|holder| self.shares_architecture(holder, own));
        let turns = better.saturating_sub(shortage.missing - 1) as u32;
        Some(SpareCopy {
            build: build!(ImageBuild { name, digest: digest.into(), holders, ..Default::default() }),
            bytes,
            wait: turn_of(bytes) * turns,
            is_running: !shortage.services.is_empty(),
        })
    }

    /// Whether an app of any namespace has a service that could need a registry after the loss of one machine.
    pub fn failover_needs_registry(&self, app: &AppId) -> bool {
        let Some(document) = self.brain.documents().get(app) else { return false };
        let view = self.in_namespace(&app.namespace);
        let mut images = document.spec.services.keys().flat_map(|name| view.images_for_failover(document, name));
        images.any(|(name, digest)| {
            if digest.as_ref().is_some_and(|digest| view.has_running_copies(&name, digest)) {
                return false;
            }

            let copies = digest.map(|digest| view.reachable_copies(&name, &digest)).unwrap_or_default();
            let is_pulled = registry_of(&name).is_some() || !copies.is_empty();
            is_pulled && !view.is_imported_build(&name, &copies)
        })
    }

    /// Warnings about the services of an app, of any namespace, whose running image lacks its second copy.
    pub fn image_copy_findings(&self, app: &AppId) -> Vec<Finding> {
        let Some(document) = self.brain.documents().get(app) else { return Vec::new() };
        let view = self.in_namespace(&app.namespace);
        let finding = |service: &String| {
            let mut images = view.images_for_failover(document, service).into_iter();
            images.find_map(|(name, digest)| view.image_copy_finding(document, service, &name, &digest?))
        };
        document.spec.services.keys().filter_map(finding).collect()
    }

    fn image_copy_finding(&self, document: &Document, service: &str, name: &str, digest: &str) -> Option<Finding> {
        // Another finding covers a cluster of one machine.
        if self.has_running_copies(name, digest) || !self.has_image_stores(RUNNING_COPIES) {
            return None;
        }

        // Other findings cover a lost import, and a task that cannot pull.
        let copies = self.reachable_copies(name, digest);
        let holders = peers_of(&copies);
        let known = self.brain.index().copies_of(self.namespace, name).find(|copy| copy.image.digest == digest);
        let is_covered = match known {
            Some(known) => copies.is_empty() && known.is_imported(),
            None => registry_of(name).is_none() || !self.hides_missing_image(document, service, digest),
        };
        if is_covered {
            return None;
        }

        // The first candidate gets its turn after a change to the app, and after a pull.
        let recorded_at = |copy: &ImageCopy<'_>| {
            let key = RecordKey { kind: Kind::IMAGE, id: qualify(self.namespace, copy.name).into() };
            self.brain.ledger().get(&copy.peer, &key).map(|stored| stored.record.stamp)
        };
        let changed_at = document.results().requests().next_back().map(|(_, request)| request.at);
        let since = copies.iter().filter_map(recorded_at).chain(changed_at).max().unwrap_or(0);
        let bytes = known.map_or(0, |known| known.image.bytes);
        if Duration::from_millis(self.cluster_time().saturating_sub(since)) < turn_of(bytes) {
            return None;
        }

        let who = match holders.len() {
            0 => "no reachable machine has".to_string(),
            1 => format!("only {} has", self.name_of(&holders[0])),
            _ => "fewer than two machines that are not draining have".to_string(),
        };
        let user = if holders.is_empty() { "its next task" } else { "a failover" };
        let text = |service: &str| format!("{who} the image {name} of {service}, so {user} may not find it");
        let finding = of_service(Finding::SINGLE_IMAGE_COPY, &document.app, service, text);
        Some(if holders.is_empty() { finding.cured_by(self.cure_by_pull(name, digest)) } else { finding })
    }

    /// Whether a service works although no machine has its image: its schedule is not due, or a rollout has yet to
    /// replace its tasks. A failover would start the new revision.
    fn hides_missing_image(&self, document: &Document, service: &str, digest: &str) -> bool {
        let slots = self.brain.index().slots(&document.app, service);
        let mut entries = slots.into_iter().flat_map(|slots| slots.values()).flatten();
        let runs_other_image = entries.any(|entry| {
            !entry.claim.state.has_ended() && entry.claim.image_digest.as_deref().is_some_and(|other| other != digest)
        });
        runs_other_image || document.spec.services[service].schedule.is_some()
    }

    /// Warnings about the services whose last good image no reachable machine has. `earlier` is of this namespace.
    pub fn rollback_image_findings(&self, earlier: &ImageUses) -> Vec<Finding> {
        if !self.has_image_stores(1) {
            return Vec::new();
        }

        let mut findings = Vec::new();
        for image in earlier.last_good() {
            let is_active = self.brain.documents().get(&image.app).is_some_and(|document| {
                document.spec.services.contains_key(&image.service) && self.must_outlast(document, &image.service)
            });
            let mut copies = self.brain.index().copies_of(self.namespace, &image.name);
            if !is_active || copies.any(|copy| copy.image.digest == image.digest && self.is_up_now(&copy.peer)) {
                continue;
            }

            let name = pinned_name(&image.name, &image.digest);
            let text = |service: &str| format!("no reachable machine has the last good image of {service}, {name}");
            let finding = of_service(Finding::NO_ROLLBACK_IMAGE, &image.app, &image.service, text);
            findings.push(finding.cured_by(self.cure_by_pull(&image.name, &image.digest)));
        }
        findings
    }

    fn cure_by_pull(&self, name: &str, digest: &str) -> String {
        match registry_of(name) {
            Some(_) => format!("run `{} image pull {}`", cli_for(self.namespace), pinned_name(name, digest)),
            None => "import the image again".into(),
        }
    }

    /// Whether at least `count` machines that store images are up.
    fn has_image_stores(&self, count: usize) -> bool {
        let machines = self.brain.index().machines.iter();
        let stores = machines.filter(|(peer, machine)| machine.executor == Executor::Container && self.is_up_now(peer));
        stores.take(count).count() == count
    }
}
