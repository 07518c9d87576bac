//! Keeps room for the global services on a machine that has just joined, returned from a drain or got new labels.
//!
//! All stewards learn of such a machine at about the same time. Without this room, the pending tasks of other apps
//! could fill the machine before a global service asks for it, and that service can run nowhere else.
//!
//! # Invariants
//!
//! - The room is kept for at most [`KEPT_MS`] after a change of this machine's record, so a global service that waits
//!   for something else, such as its quota, does not leave the machine unused.

use std::collections::BTreeSet;

use super::Agent;
use super::holds::{keeps_room_here, without_ports};
use super::tied::has_volume_here;
use crate::base::ids::AppId;
use crate::base::injected_bug::OutageBug;
use crate::brain::env::Env;
use crate::model::{Mode, Resources, ServiceRef, ServiceSpec};
use crate::placement::preemption::PREEMPTS_BY;

/// How long the room is kept, in ms. That leaves time to replace a steward that has just failed.
const KEPT_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct GlobalRoom {
    /// The apps that have a global service, so that a bid need not read every document. It is empty after `until_ms`.
    apps: BTreeSet<AppId>,
    /// The monotonic time at which the room is released, in ms.
    until_ms: u64,
}

impl GlobalRoom {
    pub(super) fn deadline(&self) -> Option<u64> {
        (!self.apps.is_empty()).then_some(self.until_ms)
    }
}

impl Agent {
    /// Starts to keep room, because the new record of this machine may make it eligible for further services.
    pub(super) fn keep_global_room(&mut self, env: &Env) {
        if env.cx.outage_bug == Some(OutageBug::IgnoreTies) {
            return;
        }

        let all = env.state.documents().keys();
        let apps = all.filter(|app| global_services(env, app).next().is_some()).cloned().collect();
        self.global_room = GlobalRoom { apps, until_ms: env.cx.now().ms + KEPT_MS };
    }

    /// Follows a change of an app. A new machine may write its own record before it has received all documents.
    pub(super) fn follow_global_services(&mut self, env: &Env, app: &AppId) {
        if env.cx.now().ms >= self.global_room.until_ms {
            return;
        }

        // The service may be gone, or need less than before.
        self.capacity_freed |= self.global_room.apps.remove(app);
        if global_services(env, app).next().is_some() {
            self.global_room.apps.insert(app.clone());
        }
    }

    /// Releases the room when its time is over.
    pub(super) fn expire_global_room(&mut self, env: &Env) {
        if self.global_room.deadline().is_some_and(|until_ms| until_ms <= env.cx.now().ms) {
            self.global_room.apps.clear();
            self.capacity_freed = true;
        }
    }

    /// The resources that the global services without a task on this machine keep from another service.
    pub(super) fn kept_for_global_services(&self, env: &Env, app: &AppId, service: &str) -> Resources {
        let mut kept = Resources::default();
        if self.global_room.apps.is_empty() {
            return kept;
        }

        // Global services must not wait for each other, and a task that restarts was here first.
        let rival = env.state.desired_service(app, service);
        if rival.is_some_and(|rival| rival.mode == Mode::Global) || keeps_room_here(env, app, service) {
            return kept;
        }

        // A service that returns to its volume can run nowhere else either, so the queue decides between them.
        let own = ServiceRef { app: app.name.clone(), service: service.to_string() };
        let is_absent = self.bidder.tasks_of(&app.namespace, &own) == 0;
        if is_absent && rival.is_some_and(|rival| has_volume_here(env, app, service, rival)) {
            return kept;
        }

        let mut taken = self.bidder.used_for(&Resources::default());
        for owner in &self.global_room.apps {
            for (name, spec) in global_services(env, owner) {
                // The room of a global task that restarts is kept already.
                if keeps_room_here(env, owner, name) || !self.lacks_own(env, owner, name, spec) {
                    continue;
                }

                let need = without_ports(&spec.need().without_gpus());
                if self.bidder.capacity.copies(&taken, &need, 1) == 0 {
                    continue;
                }
                taken.add(&need);

                // A task that could preempt the global one would get its room anyway.
                let could_preempt = app.namespace == owner.namespace
                    && rival.is_some_and(|rival| rival.priority >= spec.priority.saturating_add(PREEMPTS_BY));
                if !could_preempt {
                    kept.add(&need);
                }
            }
        }
        kept
    }
}

/// An app's services that reserve room on every machine for as long as they exist.
fn global_services<'a>(env: &'a Env, app: &AppId) -> impl Iterator<Item = (&'a String, &'a ServiceSpec)> + use<'a> {
    let document = env.state.documents().get(app).filter(|document| !document.deleted);
    let services = document.into_iter().flat_map(|document| &document.spec.services);
    services.filter(|(_, spec)| spec.mode == Mode::Global && spec.replicas > 0 && !spec.is_batch() && !spec.is_spare())
}
