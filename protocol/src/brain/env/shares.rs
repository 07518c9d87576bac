//! Keeps the account of each namespace up to date with the claims, volumes, images, machines and quotas.
//!
//! The claims of machines that are down do not count. A cluster that has never had a namespace or a quota keeps no accounts.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::Env;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Context;
use crate::brain::state::{Applied, State};
use crate::ledger::index::{LedgerIndex, Pending, Queued};
use crate::membership::{self, Membership};
use crate::model::fitness::Ability;
use crate::model::namespace::quota_amounts;
use crate::model::{Executor, Machine, Resources};
use crate::placement::shares::Shares;

/// The accounts, and the machines that they include.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    shares: Shares,
    /// Each machine, with whether it can run containers.
    machines: BTreeMap<PeerId, (Arc<Machine>, bool)>,
    /// The membership epoch that `machines` reflects. `None` after a machine record has changed.
    epoch: Option<u64>,
    /// Whether the accounts reflect the volumes and the images.
    has_stored: bool,
}

impl Accounts {
    fn of(state: &State, members: &Membership) -> Self {
        let index = state.index();
        let mut accounts = Self::default();
        index.namespaces.iter().for_each(|one| accounts.shares.set_quota(&one.name, one.quota.clone()));
        accounts.follow_machines(state, members);
        accounts.follow_stored(index);
        accounts
    }

    fn follow_stored(&mut self, index: &LedgerIndex) {
        if !std::mem::replace(&mut self.has_stored, true) {
            let mut images = if index.has_disk_limits() { index.image_bytes(None) } else { BTreeMap::new() };
            images.retain(|namespace, _| index.disk_limit(namespace).is_some());
            self.shares.set_stored(&index.volume_bytes(), |namespace| images.get(namespace).copied().unwrap_or(0));
        }
    }

    fn follow_machines(&mut self, state: &State, members: &Membership) {
        let index = state.index();
        if self.epoch.replace(members.epoch()) == Some(members.epoch()) {
            return;
        }
        for (peer, machine) in index.machines.iter() {
            let now = Some(machine).filter(|_| members.state(peer) <= membership::State::Suspect);
            let now = now.map(|machine| (machine.clone(), state.lack(peer, Ability::Containers).is_none()));
            let identity = |(machine, is_fit): &(Arc<Machine>, bool)| (Arc::as_ptr(machine), *is_fit);
            if self.machines.get(peer).map(identity) == now.as_ref().map(identity) {
                continue;
            }
            let before = match &now {
                Some(entry) => self.machines.insert(*peer, entry.clone()),
                None => self.machines.remove(peer),
            };
            let [old, new] = [&before, &now]
                .map(|entry| entry.as_ref().map(|(machine, is_fit)| usable(machine, *is_fit)).unwrap_or_default());
            self.shares.update_capacity(old, new);
            if before.is_some() != now.is_some() {
                for claim in index.claims_of(peer).map(|claim| Some(&**claim)) {
                    self.shares.update(claim.filter(|_| before.is_some()), claim.filter(|_| now.is_some()));
                }
            }
        }
    }

    /// Accounts for changed claims, machines and quotas.
    pub(super) fn observe(&mut self, cx: &Context, state: &State, applied: &Applied) {
        for change in applied.claims().iter().filter(|change| self.machines.contains_key(&change.owner)) {
            self.shares.update(change.before.as_deref(), change.after.as_deref());
        }
        match applied {
            Applied::Machine { .. } | Applied::Fitness => self.recount_machines(),
            Applied::Volume { .. } | Applied::VolumeSize { .. } | Applied::Image { .. } | Applied::Departure { .. } => {
                self.has_stored = false;
            }
            Applied::Copy { is_turn, has_new_bytes, .. } => self.has_stored &= !(is_turn | has_new_bytes),
            Applied::Namespace { name } => {
                self.has_stored = false;
                let mut quota = state.index().namespaces.get(name).map(|one| one.quota.clone()).unwrap_or_default();
                if cx.has(InjectedBug::IgnoreGuarantees) {
                    quota.guaranteed = Resources::default();
                }
                self.shares.set_quota(name, quota);
            }
            _ => {}
        }
    }

    /// Has the next tick compare the machines with those that are accounted for.
    pub(super) fn recount_machines(&mut self) {
        self.epoch = None;
    }
}

/// The capacity that a machine contributes to the cluster.
fn usable(machine: &Machine, is_fit: bool) -> Resources {
    match !is_fit || machine.draining || matches!(machine.executor, Executor::None(_)) {
        true => Resources::default(),
        false => quota_amounts(&machine.capacity),
    }
}

impl Env {
    /// The accounts, if the cluster uses namespaces or quotas.
    pub(crate) fn shares(&self) -> Option<&Shares> {
        self.accounts.as_ref().map(|accounts| &accounts.shares)
    }

    /// The accounts, computed on demand if none are kept.
    pub(crate) fn current_shares(&self) -> Cow<'_, Shares> {
        let computed = || Cow::Owned(Accounts::of(&self.state, self.peers.members()).shares);
        self.shares().map_or_else(computed, Cow::Borrowed)
    }

    pub(in crate::brain) fn accounts_tick(&mut self) {
        let (index, members) = (self.state.index(), self.peers.members());
        match &mut self.accounts {
            Some(accounts) => {
                accounts.follow_machines(&self.state, members);
                accounts.follow_stored(index);
            }
            None if index.namespaces.is_single() => {}
            None => self.accounts = Some(Accounts::of(&self.state, members)),
        }
    }

    /// The pending services among the first `most` entries of a namespace's queue. Those of former stewards are skipped.
    pub(crate) fn pending_in(
        &self,
        namespace: &str,
        most: usize,
    ) -> impl Iterator<Item = (&Queued, &Pending)> + use<'_> {
        self.pending_among(namespace, self.queue_in_turn(namespace), most)
    }

    /// Like [`Env::pending_in`], without the turns of users, which leave out the end of a long queue.
    pub(crate) fn pending_by_rank(
        &self,
        namespace: &str,
        most: usize,
    ) -> impl Iterator<Item = (&Queued, &Pending)> + use<'_> {
        self.pending_among(namespace, None, most)
    }

    /// Like [`Env::pending_in`], in the order of `entries`, or without them in the order of the ranks.
    pub(super) fn pending_among<'a>(
        &'a self,
        namespace: &str,
        entries: Option<&'a [Queued]>,
        most: usize,
    ) -> impl Iterator<Item = (&'a Queued, &'a Pending)> + use<'a> {
        let index = self.state.index();
        let by_rank = index.queues.of(namespace).take(if entries.is_some() { 0 } else { most });
        entries.into_iter().flatten().take(most).chain(by_rank).filter_map(move |entry| {
            let (_, app, service, steward) = entry;
            // A record that its steward lost in a repair of its ledger can outlive the app.
            self.state.desired_service(app, service)?;
            let record =
                index.stewardships.get(app)?.get(steward).filter(|_| self.steward_of(app) == Some(*steward))?;
            Some((entry, record.pending.iter().find(|pending| pending.service == *service)?))
        })
    }
}
