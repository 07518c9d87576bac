//! Keeps the account of each namespace up to date with the claims, the machines and the quotas.
//!
//! Machines that are down do not count. A cluster that has never had a namespace or a quota keeps no accounts.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::Brain;
use crate::ledger::index::{ClaimEntry, LedgerIndex, Pending, Queued};
use crate::membership::{Membership, State};
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, Executor, Machine, Resources};
use crate::placement::shares::Shares;

/// The accounts, and the machines that they include.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    shares: Shares,
    machines: BTreeMap<PeerId, Arc<Machine>>,
    /// The membership epoch that `machines` reflects. `None` after a machine record has changed.
    epoch: Option<u64>,
}

impl Accounts {
    fn of(index: &LedgerIndex, members: &Membership) -> Self {
        let mut accounts = Self::default();
        index.namespaces.iter().for_each(|one| accounts.shares.set_quota(&one.name, one.quota.clone()));
        accounts.follow_machines(index, members);
        accounts
    }

    fn follow_machines(&mut self, index: &LedgerIndex, members: &Membership) {
        if self.epoch.replace(members.epoch()) == Some(members.epoch()) {
            return;
        }
        for (peer, machine) in index.machines.iter() {
            let now = Some(machine).filter(|_| members.state(peer) <= State::Suspect);
            if self.machines.get(peer).map(Arc::as_ptr) == now.map(Arc::as_ptr) {
                continue;
            }
            let before = match now {
                Some(machine) => self.machines.insert(*peer, machine.clone()),
                None => self.machines.remove(peer),
            };
            before.iter().for_each(|machine| self.shares.capacity.sub(&usable(machine)));
            now.iter().for_each(|machine| self.shares.capacity.add(&usable(machine)));
            if before.is_some() != now.is_some() {
                for claim in index.claims_of(peer).map(|claim| Some(&**claim)) {
                    self.shares.update(claim.filter(|_| before.is_some()), claim.filter(|_| now.is_some()));
                }
            }
        }
    }
}

/// The capacity that a machine contributes to the cluster.
fn usable(machine: &Machine) -> Resources {
    match machine.draining || matches!(machine.executor, Executor::None(_)) {
        true => Resources::default(),
        false => quota_amounts(&machine.capacity),
    }
}

impl Brain {
    /// The accounts, if the cluster uses namespaces or quotas.
    pub(crate) fn shares(&self) -> Option<&Shares> {
        self.accounts.as_ref().map(|accounts| &accounts.shares)
    }

    /// The accounts, computed on demand if none are kept.
    pub(crate) fn current_shares(&self) -> Cow<'_, Shares> {
        let computed = || Cow::Owned(Accounts::of(self.state.index(), self.cluster.members()).shares);
        self.shares().map_or_else(computed, Cow::Borrowed)
    }

    pub(super) fn accounts_tick(&mut self) {
        let (index, members) = (self.state.index(), self.cluster.members());
        match &mut self.accounts {
            Some(accounts) => accounts.follow_machines(index, members),
            None if index.namespaces.is_single() => {}
            None => self.accounts = Some(Accounts::of(index, members)),
        }
    }

    /// Accounts for a new version of a claim. It must be called before the index is updated.
    pub(super) fn account_for(&mut self, owner: &PeerId, id: &ClaimId, claim: Option<&Claim>) {
        if let Some(accounts) = self.accounts.as_mut().filter(|accounts| accounts.machines.contains_key(owner)) {
            accounts.shares.update(self.state.index().find(owner, id).map(|entry| &*entry.claim), claim);
        }
    }

    /// Records that a machine's record or state has changed.
    pub(super) fn recount_machines(&mut self) {
        self.accounts.iter_mut().for_each(|accounts| accounts.epoch = None);
    }

    /// Applies the current quota of a namespace.
    pub(super) fn follow_quota(&mut self, name: &str) {
        let quota = self.state.index().namespaces.get(name).map(|namespace| namespace.quota.clone());
        if let Some(accounts) = &mut self.accounts {
            accounts.shares.set_quota(name, quota.unwrap_or_default());
        }
    }

    /// The claims in a namespace's account.
    pub(crate) fn accounted_claims(&self, namespace: &str) -> Vec<&ClaimEntry> {
        let first = AppId { namespace: namespace.into(), ..AppId::default() };
        let apps = self.state.index().claims.range(first..).take_while(|(app, _)| app.namespace == namespace);
        let entries = apps.flat_map(|(_, services)| services.values()).flat_map(|slots| slots.values()).flatten();
        let is_up = |entry: &ClaimEntry| self.cluster.members().state(&entry.owner) <= State::Suspect;
        entries.filter(|entry| !entry.claim.state.has_ended() && is_up(entry)).collect()
    }

    /// The pending services among the first `most` entries of a namespace's queue. Those of former stewards are skipped.
    pub(crate) fn pending_in(
        &self,
        namespace: &str,
        most: usize,
    ) -> impl Iterator<Item = (&Queued, &Pending)> + use<'_> {
        let index = self.state.index();
        index.queues.of(namespace).take(most).filter_map(move |entry| {
            let (_, app, service, steward) = entry;
            let record =
                index.stewardships.get(app)?.get(steward).filter(|_| self.steward_of(app) == Some(*steward))?;
            Some((entry, record.pending.iter().find(|pending| pending.service == *service)?))
        })
    }
}
