//! Queries about the builds of images: which machines must store them, under which names, and which ones may go.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::of_service;
use super::shipped::ring_of;
use super::{ImageUses, Reach, Spares, View};
use crate::api::findings::Finding;
use crate::api::listed;
use crate::base::ids::PeerId;
use crate::brain::rules;
use crate::ledger::index::images::ImageCopy;
use crate::model::PullPolicy;
use crate::model::app::registry_of;
pub use crate::model::images::ImageBuild;
use crate::model::images::{built_repository, digest_of, tag_of, without_digest};
use crate::model::shipped::{COPIES, is_shipped};
use crate::wire::PROTOCOL_POOL;

/// This machine's part in storing the images of one namespace.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ImageSurvey {
    /// The builds that this machine has or must fetch.
    pub builds: Vec<ImageBuild>,
    /// The images that apps name now.
    pub deployed: ImageUses,
    /// Earlier builds that apps name and no machine has recorded. Peers of protocol 3 left them without a name.
    pub unrecorded: Vec<ImageBuild>,
    /// The latest [`ImageBuild::brought_at`] on any machine.
    pub latest_import: u64,
    /// The spare copies of pulled images.
    pub spares: Spares,
}

impl View<'_> {
    /// By namespace, the packed size of the imported, built and shipped images on one machine, or else in the whole
    /// cluster. An image counts once, whatever the number of its names and copies.
    pub fn image_bytes(&self, machine: Option<&PeerId>) -> BTreeMap<String, u64> {
        self.brain.index().image_bytes(machine)
    }

    /// The builds of an image's tag.
    pub fn image_builds(&self, image: &str) -> Vec<ImageBuild> {
        let index = self.brain.index();
        let newest = index.newest_build(self.namespace, image);
        let mut by_digest: BTreeMap<&str, Vec<ImageCopy<'_>>> = BTreeMap::new();
        let mut recorded_here = Vec::new();
        for copy in index.copies_of(self.namespace, image) {
            by_digest.entry(copy.image.digest.as_str()).or_default().push(copy);
            if copy.peer == self.brain.me() && copy.has_tag() && copy.image.at > 0 {
                recorded_here.push(copy.image.digest.clone());
            }
        }
        let build = |copies: Vec<ImageCopy<'_>>| {
            build!(ImageBuild { recorded_here: recorded_here.clone(), ..self.image_build(&copies, newest) })
        };
        by_digest.into_values().map(build).collect()
    }

    /// Describes the build of which `copies` are all copies.
    fn image_build(&self, copies: &[ImageCopy<'_>], newest: Option<ImageCopy<'_>>) -> ImageBuild {
        let (me, first) = (self.brain.me(), copies[0]);
        let digest = first.image.digest.clone();
        let own_tag = newest.filter(|newest| newest.image.digest == digest);
        let import = newest.filter(ImageCopy::is_imported);
        let is_imported =
            copies.iter().any(ImageCopy::is_imported) || (import.is_some() && registry_of(first.name).is_none());
        let reachable = copies.iter().map(|copy| copy.peer).filter(|peer| rules::is_reachable(&self.brain.env, peer));
        let holders = Vec::from_iter(reachable.collect::<BTreeSet<PeerId>>());
        // All builds of a repository prefer the same machines, which then fetch only the layers that have changed.
        let ring = ring_of(built_repository(first.name).unwrap_or(tag_of(first.name)));
        let architecture = |peer: &PeerId| self.brain.index().machines.get(peer).and_then(|one| one.architecture());
        let keeps_images = |peer: &PeerId| self.brain.state().supports(peer, PROTOCOL_POOL);
        let can_store =
            |peer: &PeerId| keeps_images(peer) && holders.iter().any(|one| architecture(one) == architecture(peer));
        let is_misnamed = |peer: &&PeerId| {
            let has_tag = copies.iter().any(|copy| copy.peer == **peer && copy.has_tag());
            import.is_some_and(|import| import.image.at > 0) && has_tag != own_tag.is_some() && keeps_images(peer)
        };
        let lasting = self.lasting(&holders);
        let is_kept_here = holders.contains(&me)
            && (lasting.len() < COPIES || self.machines_for_copies(&[], lasting, ring, COPIES).contains(&me));
        let is_brought_by_digest = copies.iter().any(|copy| !copy.has_tag() && copy.image.at > 0);
        build!(ImageBuild {
            name: own_tag.map_or_else(|| format!("{}@{digest}", without_digest(first.name)), |tag| tag.name.into()),
            is_newest: own_tag.is_some(),
            is_imported,
            brought_at: copies.iter().map(|copy| copy.image.at).max().unwrap_or(0),
            is_superseded: newest.is_some() && own_tag.is_none() && !is_brought_by_digest,
            wanted_on: if is_imported { self.copy_targets(&holders, ring, can_store) } else { Vec::new() },
            misnamed_on: holders.iter().filter(is_misnamed).copied().collect(),
            is_kept_here,
            local_names: copies.iter().filter(|copy| copy.peer == me).map(|copy| copy.name.into()).collect(),
            recorded_here: Vec::new(),
            digest,
            holders,
        })
    }

    /// This machine's part in storing the namespace's images. `None` if the namespace has none.
    pub fn image_survey(&self) -> Option<ImageSurvey> {
        let (me, index) = (self.brain.me(), self.brain.index());
        let names = index.images_in(self.namespace).map(|(name, _)| name).filter(|name| !is_shipped(name));
        let tags: BTreeSet<&str> = names.map(tag_of).collect();
        if tags.is_empty() {
            return None;
        }
        let deployed = self.deployed_images();
        let mut builds: Vec<ImageBuild> = tags.into_iter().flat_map(|tag| self.image_builds(tag)).collect();
        self.supersede_built(&mut builds, &deployed);
        let latest_import = builds.iter().map(|build| build.brought_at).max().unwrap_or(0);
        let spares = self.spare_images(&builds);
        builds.retain(|build| !build.local_names.is_empty() || build.wanted_on.contains(&me));
        let mut unrecorded = Vec::new();
        for image in deployed.images().filter(|image| index.newest_import(self.namespace, &image.name).is_some()) {
            if let Some(digest) = &image.digest
                && image.copies(&self.brain.env, self.namespace).is_empty()
            {
                let (name, digest) = (format!("{}@{digest}", without_digest(&image.name)), digest.clone());
                unrecorded.push(build!(ImageBuild {
                    name,
                    digest,
                    is_imported: true,
                    is_kept_here: true,
                    ..Default::default()
                }));
            }
        }
        Some(ImageSurvey { builds, deployed, unrecorded, latest_import, spares })
    }

    /// Each image that a deploy builds has a tag of its own. It is superseded once a later one is deployed. A user's
    /// import can have such a name too, so neither the name nor the age is enough: the later image must be deployed as
    /// a build is, with the pull policy `never`.
    fn supersede_built(&self, builds: &mut [ImageBuild], deployed: &ImageUses) {
        let mut latest: BTreeMap<String, u64> = BTreeMap::new();
        let services = self.services_within(Reach::Namespace).map(|(document, name)| &document.spec.services[name]);
        let never_pulled: BTreeSet<&str> = services
            .filter(|service| service.pull == PullPolicy::Never)
            .map(|service| service.image.as_str())
            .collect();
        for build in
            builds.iter().filter(|build| never_pulled.contains(build.name.as_str()) && deployed.contains(build))
        {
            if let Some(repository) = built_repository(&build.name) {
                let at = latest.entry(repository.into()).or_default();
                *at = build.brought_at.max(*at);
            }
        }
        for build in builds.iter_mut().filter(|build| build.is_imported) {
            let Some(repository) = built_repository(&build.name) else { continue };
            build.is_superseded = latest.get(repository).is_some_and(|at| *at > build.brought_at);
        }
    }

    /// The copies that the removal of an image deletes. An imported tag takes its earlier builds with it.
    pub(super) fn removed_copies(&self, image: &str) -> Vec<ImageCopy<'_>> {
        let index = self.brain.index();
        let is_imported = index.newest_import(self.namespace, image).is_some();
        let is_removed = |copy: &ImageCopy<'_>| match digest_of(image) {
            Some(digest) => digest_of(copy.name) == Some(digest),
            None => copy.has_tag() || is_imported,
        };
        index.copies_of(self.namespace, image).filter(is_removed).collect()
    }

    /// The names that the removal of an image deletes, each with the reachable machines that have it.
    pub fn names_to_remove(&self, image: &str) -> BTreeMap<String, Vec<PeerId>> {
        let mut names: BTreeMap<String, Vec<PeerId>> = BTreeMap::new();
        for copy in self.removed_copies(image).iter().filter(|copy| rules::is_reachable(&self.brain.env, &copy.peer)) {
            names.entry(copy.name.into()).or_default().push(copy.peer);
        }
        names
    }

    /// Warnings about the removal of an imported image. `earlier` are the images of the recent revisions.
    pub fn image_removal_warnings(&self, image: &str, earlier: &ImageUses) -> Vec<String> {
        let (copies, mut builds) = (self.removed_copies(image), self.image_builds(image));
        builds.retain(|build| build.is_imported && copies.iter().any(|copy| copy.image.digest == build.digest));
        let apps: BTreeSet<&str> = builds.iter().flat_map(|build| earlier.apps_with(build)).collect();
        let down = copies.iter().map(|copy| copy.peer).filter(|peer| !rules::is_reachable(&self.brain.env, peer));
        let down = Vec::from_iter(down.collect::<BTreeSet<PeerId>>());
        let mut warnings = Vec::new();
        if !apps.is_empty() {
            let apps = listed(apps.into_iter().map(String::from));
            warnings.push(format!("recent revisions of {apps} name the image {image}; a rollback to them needs it"));
        }
        if !down.is_empty() && !builds.is_empty() {
            let machines = self.brain.state().machine_names(&down);
            warnings
                .push(format!("the image {image} stays on unreachable machines, and returns with them: {machines}"));
        }
        warnings
    }

    /// Warnings about the services that cannot start a task, because only unreachable machines have their image.
    pub(super) fn image_findings(&self, reach: Reach) -> Vec<Finding> {
        let env = &self.brain.env;
        if self.brain.index().images.values().flat_map(BTreeMap::keys).all(|peer| rules::is_reachable(env, peer)) {
            return Vec::new();
        }
        let remarks = self.services_within(reach).filter_map(|(document, name)| {
            let stranded = self.is_active(document, name).then(|| rules::stranded_image(env, &document.app, name));
            let (image, holders) = stranded.flatten()?;
            let (what, remedy) = match is_shipped(&image) {
                true => ("its shipped files".into(), "deploy the app again"),
                false => (format!("its image {image}"), "import the image again"),
            };
            let machines = self.brain.state().machine_names(&holders);
            let text = |service: &str| {
                format!("{service} cannot start tasks: only unreachable machines have {what} ({machines})")
            };
            let mut finding = of_service(Finding::TASK_BLOCKED, &document.app, name, text);
            finding.cause = self.lost_machine(holders.into_iter());
            Some(finding.cured_by(format!("bring one back, or {remedy}")))
        });
        remarks.collect()
    }

    /// Whether a task of this machine builds an image.
    pub fn is_build_task(&self, claim: &crate::base::ids::ClaimId) -> bool {
        let spec = self.brain.bidder().claims.get(claim).and_then(|mine| mine.spec.as_ref());
        spec.is_some_and(|spec| spec.container.options().build)
    }

    /// The namespaces and names of the apps with a service that follows its image. `None` if no app can have one yet.
    pub fn apps_following_images(&self) -> Option<Vec<(String, String)>> {
        self.brain.state().floor().filter(|floor| floor.protocol >= crate::wire::PROTOCOL_TRUST)?;
        let following = self.apps_within(Reach::Cluster).filter(|(_, document)| {
            let mut services = document.spec.services.values();
            super::findings::is_lasting(document) && services.any(|one| one.options().follow_image_ms.is_some())
        });
        Some(following.map(|(app, _)| (app.namespace.clone(), app.name.clone())).collect())
    }
}
