//! Flags that record which derived state is out of date.
//!
//! Any component marks a flag when it changes an input. The component that depends on the input takes the flag in its
//! part of the tick, so the work is done once per tick.

use std::collections::BTreeSet;
use std::mem::take;

use crate::base::ids::AppId;
use crate::effect::Effect;

/// Work that is left for a later step of the tick.
#[derive(Debug)]
pub(super) struct Dirty {
    /// Apps that the steward must reconcile.
    touched: BTreeSet<AppId>,
    /// Apps to list in the next [`Effect::Changed`].
    changed: BTreeSet<AppId>,
    /// Whether the next [`Effect::Changed`] reports changed machines.
    machines_changed: bool,
    /// The mesh needs a new list of admitted peers.
    members: bool,
    /// The owners of subnets may have changed.
    subnets: bool,
    /// The holders of volumes may have changed.
    volumes: bool,
    /// Secrets or their keys have changed.
    secrets: bool,
    /// App specs have changed, and the agent must compare its claims with them.
    specs: bool,
}

impl Dirty {
    /// Starts with machines and members marked, so that the first tick reports both.
    pub(super) fn new() -> Self {
        Self {
            touched: BTreeSet::new(),
            changed: BTreeSet::new(),
            machines_changed: true,
            members: true,
            subnets: false,
            volumes: false,
            secrets: false,
            specs: false,
        }
    }

    /// Marks an app for both the steward and the watchers.
    pub(super) fn mark_app(&mut self, app: AppId) {
        self.changed.insert(app.clone());
        self.touched.insert(app);
    }

    /// Marks an app for the steward to reconcile.
    pub(super) fn touch(&mut self, app: AppId) {
        self.touched.insert(app);
    }

    /// The apps that the steward must reconcile.
    pub(super) fn touched(&self) -> &BTreeSet<AppId> {
        &self.touched
    }

    pub(super) fn take_touched(&mut self) -> BTreeSet<AppId> {
        take(&mut self.touched)
    }

    /// Notifies watchers of a change to an app.
    pub(super) fn notify_app(&mut self, app: AppId) {
        self.changed.insert(app);
    }

    /// Notifies watchers of a change to machines.
    pub(super) fn notify_machines(&mut self) {
        self.machines_changed = true;
    }

    /// Takes the notification for watchers, if anything changed.
    pub(super) fn take_notification(&mut self) -> Option<Effect> {
        (self.machines_changed || !self.changed.is_empty()).then(|| Effect::Changed {
            apps: take(&mut self.changed).into_iter().collect(),
            machines: take(&mut self.machines_changed),
        })
    }

    pub(super) fn mark_members(&mut self) {
        self.members = true;
    }

    pub(super) fn take_members(&mut self) -> bool {
        take(&mut self.members)
    }

    pub(super) fn mark_subnets(&mut self) {
        self.subnets = true;
    }

    pub(super) fn take_subnets(&mut self) -> bool {
        take(&mut self.subnets)
    }

    pub(super) fn mark_volumes(&mut self) {
        self.volumes = true;
    }

    pub(super) fn take_volumes(&mut self) -> bool {
        take(&mut self.volumes)
    }

    pub(super) fn mark_secrets(&mut self) {
        self.secrets = true;
    }

    pub(super) fn take_secrets(&mut self) -> bool {
        take(&mut self.secrets)
    }

    pub(super) fn mark_specs(&mut self) {
        self.specs = true;
    }

    pub(super) fn take_specs(&mut self) -> bool {
        take(&mut self.specs)
    }
}
