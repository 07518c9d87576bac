//! Migrates a running task. The replacement starts on the target machine, and the old task ends only when the
//! replacement is ready. The number of running tasks never drops below the desired count. If the replacement does not
//! fit or does not start, nothing changes.
//!
//! A migration exists only in the steward's memory. While it does, two claims for the task are expected, and the older
//! one gives way. If the steward dies or abandons the migration, the older claim stays, as with any duplicate.
//!
//! A migration never changes a task's revision. An outdated task is left to its rollout, which may be paused or waiting for
//! the promotion of its canaries.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Steward;
use super::auctions::new_auction;
use super::plan::former_of;
use super::replicas::solicit_for_slot;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::env::Env;
use crate::brain::rules;
use crate::brain::state::State;
use crate::event::Relocation;
use crate::market::auction::Auction;
use crate::model::{AppSpec, ClaimState, Machine, ServiceSpec};
use crate::wire::Message;
use crate::wire::market::{Slot, Solicit};

/// Maximum number of queued migrations per app.
const MIGRATIONS_MAX: usize = 128;

/// A requested migration of one task.
#[derive(Clone, Debug)]
pub(super) struct Migration {
    claim: ClaimId,
    to: PeerId,
    /// The monotonic time at which the migration is abandoned, in ms. Set when the target machine is solicited.
    until_ms: Option<u64>,
}

impl Steward {
    /// Whether a claim must end once its replacement is ready.
    pub(super) fn is_moving(&self, app: &AppId, claim: &ClaimId) -> bool {
        let migrations = self.stewarded.get(app).map(|stewarded| &stewarded.migrations);
        migrations.and_then(|migrations| migrations.front()).is_some_and(|migration| migration.claim == *claim)
    }

    fn migration_status(&self, state: &State, app: &AppId, migration: &Migration) -> MigrationStatus {
        let claims = state.index().services(app).into_iter().flat_map(|services| services.values());
        let mut slots = claims.flat_map(|slots| slots.values());
        let Some(entries) = slots.find(|entries| entries.iter().any(|entry| entry.claim.id == migration.claim)) else {
            return MigrationStatus::Gone;
        };
        let old = entries.iter().find(|entry| entry.claim.id == migration.claim && !entry.claim.state.has_ended());
        let Some(old) = old else { return MigrationStatus::Gone };
        let task = &old.claim.task;
        let begun = entries.iter().any(|one| one.claim.id != migration.claim && !one.claim.state.has_ended());
        let asked = self.auctions.values().any(|auction| {
            auction.app == *app && auction.service == task.service && auction.slots.iter().any(|s| s.slot == task.slot)
        });
        let awarded = self.outstanding.values().any(|out| {
            out.app == *app && out.service == task.service && out.award.slots.iter().any(|s| s.slot == task.slot)
        });
        if begun || asked || awarded || old.claim.state != ClaimState::Running {
            return MigrationStatus::InProgress;
        }
        let attempt = entries.iter().map(|entry| entry.claim.attempt).max().unwrap_or(0).saturating_add(1);
        MigrationStatus::NotStarted {
            service: task.service.clone(),
            slot: Slot { slot: task.slot.clone(), attempt, of: old.claim.of },
            revision: old.claim.revision,
        }
    }

    pub(in crate::brain) fn handle_move(&mut self, env: &mut Env, app: AppId, claim: ClaimId, to: PeerId) {
        let Some(stewarded) = self.stewarded.get_mut(&app) else { return };
        if stewarded.migrations.len() < MIGRATIONS_MAX
            && !stewarded.migrations.iter().any(|migration| migration.claim == claim)
        {
            stewarded.migrations.push_back(Migration { claim, to, until_ms: None });
            env.dirty.touch(app);
        }
    }

    /// Advances an app's first migration. Only one task migrates at a time.
    pub(super) fn advance_migration(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec) {
        let now = env.cx.now().ms;
        while let Some(migration) = self.stewarded.get(app).and_then(|stewarded| stewarded.migrations.front()).cloned()
        {
            match self.migration_status(&env.state, app, &migration) {
                MigrationStatus::InProgress if migration.until_ms.is_none_or(|until| now < until) => {
                    migration.until_ms.into_iter().for_each(|until| self.timers.schedule(app, until));
                    return;
                }
                MigrationStatus::NotStarted { service, slot, revision } if migration.until_ms.is_none() => {
                    let deadline_ms = spec.services.get(&service).map_or(0, ServiceSpec::start_deadline_ms);
                    let until = now.saturating_add(deadline_ms);
                    let is_current = spec.services.get(&service).is_some_and(|wanted| wanted.revision() == revision);
                    if is_current && self.ask_one(env, app, spec, &service, slot, migration.to) {
                        if let Some(first) = self.stewarded.get_mut(app).and_then(|t| t.migrations.front_mut()) {
                            first.until_ms = Some(until);
                        }
                        return self.timers.schedule(app, until);
                    }
                }
                // The target had no capacity, the replacement did not start, or the old task is gone.
                MigrationStatus::InProgress | MigrationStatus::NotStarted { .. } | MigrationStatus::Gone => {}
            }
            if let Some(stewarded) = self.stewarded.get_mut(app) {
                stewarded.migrations.pop_front();
                self.timers.schedule(app, now);
            }
        }
    }

    /// Solicits a bid from one machine. Returns `false` if the machine is not eligible.
    fn ask_one(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec, name: &str, slot: Slot, to: PeerId) -> bool {
        let Some(service) = spec.services.get(name) else { return false };
        let has = self.tasks_by_machine(env, app, name).get(&to).copied().unwrap_or(0);
        let fit = |machine: &Arc<Machine>| rules::passed_over(env, app, &to, machine, service, has).is_none();
        if !env.state.index().machines.get(&to).is_some_and(fit) {
            return false;
        }
        // A migration never preempts.
        self.ask_alone(env, (app, name, service), slot, to, Purpose::Move);
        true
    }

    /// Solicits one machine for each slot.
    pub(super) fn ask_machines(
        &mut self,
        env: &mut Env,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
        slots: Vec<Slot>,
        machines: &BTreeMap<String, PeerId>,
    ) {
        let targets = slots.iter().filter_map(|slot| machines.get(&slot.slot)).copied();
        let mut preemptions = self.preemptions_on(env, (app, name, service), targets, None);
        if let Some(hold) = self.quota_hold(env, (app, name, service), None, 1).filter(|_| preemptions.is_empty()) {
            let rank = self.rank_of(env, app, name, service.priority, &slots);
            return self.mark_held(env, app, name, slots.len(), rank, hold);
        }
        for slot in slots {
            if let Some(to) = machines.get(&slot.slot) {
                let (_, victims) = preemptions.remove(to).unwrap_or_default();
                self.ask_alone(env, (app, name, service), slot, *to, Purpose::Place(victims));
            }
        }
    }

    pub(super) fn ask_alone(
        &mut self,
        env: &mut Env,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        slot: Slot,
        to: PeerId,
        purpose: Purpose,
    ) {
        let id = self.next_auction(&mut env.cx);
        let asked = solicit_for_slot(env, id, (app, name, service), &slot.slot, &to);
        let (solicit, moves) = match purpose {
            Purpose::Place(victims) => (Arc::new(Solicit { victims, ..asked }), false),
            Purpose::Move => (Arc::new(Solicit { priority: i32::MIN, ..asked }), true),
        };
        env.cx.send(to, Message::Solicit(solicit.clone()));
        let revision = service.revision();
        let auction = Auction {
            former: former_of(env, app, name, service, revision),
            alone: true,
            moves,
            ..new_auction(env.cx.now().ms, solicit, revision, vec![slot], [to].into())
        };
        self.auctions.insert(id, auction);
    }
}

/// Forwards a user's migration requests to each app's steward.
pub(in crate::brain) fn relocate(env: &mut Env, all: Vec<Relocation>) {
    for Relocation { app, claim, to } in all {
        if let Some(steward) = env.steward_of(&app) {
            env.cx.send(steward, Message::Move { app, claim, to });
        }
    }
}

/// The reason why a single machine is solicited.
pub(super) enum Purpose {
    /// To place a task, for which a plan may name victims.
    Place(Vec<ClaimId>),
    Move,
}

/// The progress of a migration.
enum MigrationStatus {
    /// The task runs on its old machine, and no machine has been solicited.
    NotStarted { service: String, slot: Slot, revision: u64 },
    /// An auction, an award or a replacement is in progress.
    InProgress,
    /// The old claim has ended.
    Gone,
}
