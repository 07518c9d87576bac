//! Keeps the account of each namespace up to date with the claims, the machines and the quotas.
//!
//! Machines that are down do not count. A cluster that has never had a namespace or a quota keeps no accounts.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::ledger::index::{ClaimEntry, LedgerIndex, Pending, Queued};
use crate::membership::{Membership, State};
use crate::model::format::{dimension, quota_amount};
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, ClaimState, Executor, Machine, Resources};
use crate::placement::reclaim::{self, Host, Request, Step};
use crate::placement::shares::{Headroom, Shares};

/// A quota that can keep a task from being placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    /// The limit of its namespace.
    Limit,
    /// The guarantees of other namespaces, because the task could not be preempted.
    Guarantees,
}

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
        let mut quota = self.state.index().namespaces.get(name).map(|one| one.quota.clone()).unwrap_or_default();
        if self.cx.has(InjectedBug::IgnoreGuarantees) {
            quota.guaranteed = Resources::default();
        }
        if let Some(accounts) = &mut self.accounts {
            accounts.shares.set_quota(name, quota);
        }
        self.agent.offer_capacity_again();
    }

    /// The claims that determine a namespace's share.
    pub(super) fn active_claims(&self, namespace: &str) -> Vec<&Claim> {
        let first = AppId { namespace: namespace.into(), ..AppId::default() };
        let apps = self.state.index().claims.range(first..).take_while(|(app, _)| app.namespace == namespace);
        let entries = apps.flat_map(|(_, services)| services.values()).flat_map(|slots| slots.values()).flatten();
        let is_up = |entry: &ClaimEntry| self.cluster.members().state(&entry.owner) <= State::Suspect;
        let active = entries.filter(|entry| entry.claim.state < ClaimState::Stopping && is_up(entry));
        active.map(|entry| &*entry.claim).collect()
    }

    /// Applies [`reclaim::plan`] to the accounts and the ledger.
    pub(super) fn plan_preemption<'a>(
        &'a self,
        request: &Request<'_>,
        hosts: impl FnOnce() -> Vec<Host<'a>>,
        preference: impl Fn(&Claim) -> Option<u8>,
    ) -> Vec<Step<'a>> {
        let Some(shares) = self.shares() else { return Vec::new() };
        let has_waited = request.has_waited && !self.cx.has(InjectedBug::IgnoreShares);
        let claims_in = |namespace: &str| self.active_claims(namespace);
        let preference = |claim: &Claim| preference(claim).filter(|_| !self.is_protected(claim));
        reclaim::plan(shares, &Request { has_waited, ..request.clone() }, claims_in, hosts, preference)
    }

    /// Describes why `amounts` do not fit into the `bound` of a hold. `None` if they do.
    pub(super) fn describe_hold(
        &self,
        hold: Hold,
        namespace: &str,
        bound: &Headroom,
        amounts: &Resources,
        subject: &str,
    ) -> Option<String> {
        let (name, _) = bound.scarcest(amounts).filter(|(_, copies)| *copies == 0)?;
        let (account, left) = (self.shares()?.account(namespace), bound.left(name)?);
        let show = |amount| quota_amount(name, amount);
        let (resource, need) = (dimension(name), show(amounts.get(name)));
        Some(match hold {
            Hold::Limit => {
                let (limit, held) = (account.quota.limit.get(name), account.held.get(name));
                let promised = match limit.saturating_sub(held).saturating_sub(left) {
                    0 => String::new(),
                    amount => format!(" and {} reserved for other tasks", show(amount)),
                };
                let (limit, held) = (show(limit), show(held));
                format!(
                    "quota: namespace {namespace} has a {resource} limit of {limit}, with {held} allocated{promised}; \
                     {subject} needs {need}"
                )
            }
            Hold::Guarantees => format!(
                "quota: a task that cannot be preempted may not borrow guaranteed {resource}; {subject} needs {need}, \
                 and namespace {namespace} can get {} without borrowing; allow retries or raise the guarantee",
                show(left)
            ),
        })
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
            // A record that its steward lost in a repair of its ledger can outlive the app.
            self.state.documents().get(app).filter(|document| !document.deleted)?.spec.services.get(service)?;
            let record =
                index.stewardships.get(app)?.get(steward).filter(|_| self.steward_of(app) == Some(*steward))?;
            Some((entry, record.pending.iter().find(|pending| pending.service == *service)?))
        })
    }
}
