//! Flags that record which derived state is out of date.
//!
//! Any component marks a flag when it changes an input. The component that depends on the input takes the flag in its
//! part of the tick, so the work is done once per tick.

use std::collections::BTreeSet;
use std::mem::take;

use crate::action::Action;
use crate::base::ids::AppId;
use crate::brain::state::{Applied, State};
use crate::model::volume_move::VolumeMove;
use crate::model::{Mode, ServiceSpec};

/// Work that is left for a later step of the tick.
#[derive(Debug)]
pub(super) struct Dirty {
    /// Apps that the steward must reconcile.
    touched: BTreeSet<AppId>,
    /// Apps to list in the next [`Action::Changed`].
    changed: BTreeSet<AppId>,
    /// Whether the next [`Action::Changed`] reports changed machines.
    machines_changed: bool,
    /// The mesh needs a new list of admitted peers.
    members: bool,
    /// The owners of subnets may have changed.
    subnets: bool,
    /// The holders of volumes may have changed.
    volumes: bool,
    /// Secrets or their keys have changed.
    secrets: bool,
    /// Apps whose specs have changed. The agent must compare their claims with them.
    specs: BTreeSet<AppId>,
    /// Machines, images or volumes changed, so the steward's pending tasks may fit now.
    capacity: bool,
    /// The peers that need persistent connections, or their addresses, may have changed.
    links: bool,
    /// Admissions, revocations or removals have changed, so an admission may be void.
    admissions: bool,
}

impl Dirty {
    /// Starts with machines, members and admissions marked, so that the first tick reports or checks them.
    pub(super) fn new() -> Self {
        Self {
            touched: BTreeSet::new(),
            changed: BTreeSet::new(),
            machines_changed: true,
            members: true,
            subnets: false,
            volumes: false,
            secrets: false,
            specs: BTreeSet::new(),
            capacity: false,
            links: false,
            admissions: true,
        }
    }

    /// Marks what a record has made out of date.
    pub(super) fn observe(&mut self, state: &State, applied: &Applied) {
        for app in applied.claims().iter().filter_map(|change| change.app.as_ref()) {
            self.mark_app(app.clone());
        }
        match applied {
            Applied::Machine { has_new_addresses, .. } => {
                // The mesh gets the whole member list each time, so skip it for drains and refutations.
                self.members |= has_new_addresses;
                (self.machines_changed, self.subnets, self.links, self.capacity) = (true, true, true, true);
            }
            Applied::Hardware | Applied::Listeners | Applied::Snapshots => self.machines_changed = true,
            Applied::Place => self.machines_changed = true,
            Applied::Floating | Applied::Pool | Applied::Setting => self.machines_changed = true,
            Applied::Overflow => (self.machines_changed, self.subnets) = (true, true),
            Applied::Admission { is_new, .. } => {
                self.members |= is_new;
                (self.admissions, self.links) = (true, true);
            }
            Applied::Departure { .. } => {
                (self.machines_changed, self.members, self.admissions) = (true, true, true);
                (self.subnets, self.volumes) = (true, true);
            }
            Applied::Revocation => self.admissions = true,
            Applied::Namespace { name } => {
                self.touched.extend(state.documents().keys().filter(|app| app.namespace == *name).cloned());
                (self.machines_changed, self.capacity) = (true, true);
            }
            Applied::Document { app, concerns_claims: specs, .. } | Applied::Journal { app, has_new_spec: specs } => {
                if *specs {
                    self.mark_spec(app.clone());
                }
                self.mark_app(app.clone());
            }
            Applied::Evicted { runs } => runs.iter().for_each(|app| self.mark_app(app.clone())),
            Applied::Sleep { app } => self.mark_app(app.clone()),
            Applied::Status { app } => self.notify_app(app.clone()),
            Applied::Image { is_added } => {
                self.capacity |= is_added;
                self.machines_changed = true;
            }
            Applied::Volume { .. } | Applied::VolumeSize { .. } => self.mark_volumes(),
            Applied::Copy { is_turn: true, .. } => self.mark_volumes(),
            Applied::Copy { .. } | Applied::Conversion { .. } => self.machines_changed = true,
            Applied::CopySupport => (self.machines_changed, self.capacity) = (true, true),
            Applied::Fitness => {
                // The slots of a global service follow the machines that are fit for it.
                let is_global = |service: &ServiceSpec| service.mode == Mode::Global;
                let apps =
                    state.documents().iter().filter(|(_, document)| document.spec.services.values().any(is_global));
                apps.for_each(|(app, _)| self.mark_app(app.clone()));
                (self.machines_changed, self.capacity) = (true, true);
            }
            Applied::VolumeMove { record, .. } => {
                self.mark_tasks_of(record);
                self.mark_volumes();
            }
            Applied::Arrival { record, .. } => record.iter().for_each(|record| self.mark_tasks_of(record)),
            Applied::AwaitedVolume { name } => {
                self.mark_volumes();
                if !state.is_awaited(name) {
                    self.mark_users_of(state, name);
                }
            }
            Applied::Restore { app, .. } => {
                self.mark_volumes();
                if let Some(app) = app {
                    self.mark_app(app.clone());
                }
            }
            Applied::ClusterBackup => self.machines_changed = true,
            Applied::RouteSettings => self.machines_changed = true,
            Applied::Certificates => self.machines_changed = true,
            Applied::Secret | Applied::Seal => (self.machines_changed, self.secrets) = (true, true),
            Applied::Suspicion { .. }
            | Applied::TokenRevocationLost { .. }
            | Applied::Shortage { .. }
            | Applied::DiskUse
            | Applied::Claim(_)
            | Applied::Bundle(_)
            | Applied::Receipt { .. } => {}
        }
    }

    /// Has the stewards of a move's tasks try to place them again.
    fn mark_tasks_of(&mut self, record: &VolumeMove) {
        record.tasks.iter().for_each(|task| self.mark_app(task.app.clone()));
    }

    /// Marks the apps that mount a volume.
    fn mark_users_of(&mut self, state: &State, volume: &str) {
        for (app, document) in state.apps_naming_volume(volume).into_iter().filter(|(_, document)| !document.deleted) {
            let mut names = document.spec.services.values().flat_map(|service| service.container.mounts.names(app));
            if names.any(|(name, _)| name == volume) {
                self.mark_app(app.clone());
            }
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
    pub(super) fn take_notification(&mut self) -> Option<Action> {
        (self.machines_changed || !self.changed.is_empty()).then(|| Action::Changed {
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

    fn mark_volumes(&mut self) {
        (self.machines_changed, self.volumes, self.capacity) = (true, true, true);
    }

    pub(super) fn take_volumes(&mut self) -> bool {
        take(&mut self.volumes)
    }

    pub(super) fn take_secrets(&mut self) -> bool {
        take(&mut self.secrets)
    }

    pub(super) fn mark_spec(&mut self, app: AppId) {
        self.specs.insert(app);
    }

    pub(super) fn take_specs(&mut self) -> BTreeSet<AppId> {
        take(&mut self.specs)
    }

    pub(super) fn mark_capacity(&mut self) {
        self.capacity = true;
    }

    pub(super) fn take_capacity(&mut self) -> bool {
        take(&mut self.capacity)
    }

    pub(super) fn mark_links(&mut self) {
        self.links = true;
    }

    pub(super) fn take_links(&mut self) -> bool {
        take(&mut self.links)
    }

    pub(super) fn mark_admissions(&mut self) {
        self.admissions = true;
    }

    pub(super) fn take_admissions(&mut self) -> bool {
        take(&mut self.admissions)
    }
}
