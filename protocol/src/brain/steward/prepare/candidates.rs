//! Chooses the machine that prepares a replacement, or describes why there is none.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Preparation;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::rules::{self, HOST_IMAGE};
use crate::brain::steward::Steward;
use crate::brain::steward::dormancy::unpreemptible;
use crate::brain::steward::sidecars::fixed_machines;
use crate::brain::volumes;
use crate::ledger::index::ClaimEntry;
use crate::market::auction::free_share;
use crate::market::reasons::FilterReason;
use crate::model::app::registry_of;
use crate::model::{Machine, Mode, Resources, ServiceSpec};
use crate::steward::readiness::Obstacle;
use crate::wire::PROTOCOL_SAFETY;
use crate::wire::market::DeclineReason;

/// Maximum number of distinct reasons in the description of an obstacle.
const REASONS_MAX: usize = 3;

/// A machine that the ledger shows as able to take a replacement.
pub(super) struct Candidate {
    pub machine: PeerId,
    /// Whether the replacement fits only after the old task has ended.
    pub in_place: bool,
    /// The claims of other services whose resources the replacement counts on.
    pub after: Vec<ClaimId>,
}

/// How a replacement fits on a machine, according to the ledger. Earlier variants are better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Free,
    ByPreemption,
    /// Only after tasks of the app's other services have been replaced.
    ByExchange,
}

/// How well a machine suits a replacement. Less is better, and earlier fields take precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    fit: Fit,
    lacks_data: bool,
    /// The service's task counts in the machine's failure domains and on the machine.
    spread: Vec<u32>,
    /// Whether this is a different machine than the old task's.
    is_elsewhere: bool,
    lacks_image: bool,
    free_share: Reverse<u64>,
}

impl Steward {
    /// The best machine that has not rejected a preparation in this round. The order is that of an auction without the
    /// old task, except that the old task's machine wins a tie. As a last resort, the `outgoing` tasks count as ended.
    pub(super) fn next_candidate(
        &self,
        env: &Env,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
        preparation: &Preparation,
        outgoing: &BTreeMap<PeerId, Vec<ClaimId>>,
    ) -> Result<Candidate, Obstacle> {
        let index = env.state.index();
        let task_counts = self.tasks_after_replacements(env, app, name, preparation);
        let spread = self.machine_order(env, (app, name, service), &task_counts);
        let required = self.required_machine(env, (app, name, service), &preparation.slot.slot);
        let holders = index.stored_image(&app.namespace, &service.image).map(|(_, holders)| holders);
        let is_obtainable = service.image == HOST_IMAGE || holders.is_some() || registry_of(&service.image).is_some();

        let old = old_task(env, preparation);
        let placed = self.preparations_of(app, name).filter(|other| other.target.is_some());
        let growing = placed.filter(|other| old_task(env, other).is_some()).count() as u32;
        if let Some(text) = self.replacement_hold(env, (app, name, service), old, growing) {
            return Err(Obstacle { text, is_failure: false });
        }

        let with_data = volumes::local_data_holders(env, app, name, &preparation.slot.slot);
        // The machines that lack nothing but capacity.
        let mut full = Vec::new();
        let mut reasons: BTreeMap<String, u32> = BTreeMap::new();
        let mut ranked = Vec::new();
        for peer in env.peers.members().live().filter(|peer| required.is_none_or(|required| required == *peer)) {
            let Some(machine) = index.machines.get(&peer) else { continue };
            let count = task_counts.get(&peer).copied().unwrap_or(0);
            let old_need = old.filter(|old| old.owner == peer).map(|old| &old.claim.need);

            let passed_over = rules::passed_over(env, app, &peer, machine, service, count);
            let fit = match (preparation.rejections.get(&peer), passed_over) {
                (Some(rejection), _) => Err(rejection.text.clone()),
                (None, Some(FilterReason::Unfit(reason))) => Err(reason.to_string()),
                (None, Some(_)) => Err("not available".into()),
                // An older peer cannot be asked.
                (None, None) if !is_obtainable && !env.state.supports(&peer, PROTOCOL_SAFETY) => {
                    Err(DeclineReason::NoImage(service.image.clone()).to_string())
                }
                (None, None) => fit_on(env, app, &peer, machine, service, old_need).or_else(|reason| {
                    full.push((peer, 1));
                    let freed = outgoing.get(&peer).map(|claims| freed_by_exchange(env, &peer, old_need, claims));
                    let fits =
                        freed.is_some_and(|freed| fit_on(env, app, &peer, machine, service, Some(&freed)).is_ok());
                    if fits { Ok(Fit::ByExchange) } else { Err(reason.to_string()) }
                }),
            };

            match fit {
                Err(reason) => *reasons.entry(reason).or_default() += 1,
                Ok(fit) => {
                    let limit = service.placement.max_per_machine;
                    let in_place = old_need.is_some()
                        && ((limit > 0 && count + 1 >= limit)
                            || fit_on(env, app, &peer, machine, service, None).is_err());
                    let preference = Preference {
                        fit,
                        lacks_data: !with_data.contains(&peer),
                        spread: spread.at(&peer, &machine.labels),
                        is_elsewhere: peer != preparation.owner,
                        lacks_image: holders.is_none_or(|holders| !holders.contains_key(&peer)),
                        free_share: Reverse(free_share(&machine.capacity, index.used(&peer))),
                    };
                    ranked.push((preference, peer, in_place));
                }
            }
        }

        if let Some((preference, machine, in_place)) = ranked.into_iter().min()
            && preparation.may_ask_another()
        {
            if preference.fit == Fit::ByExchange {
                let after = outgoing.get(&machine).cloned().unwrap_or_default();
                return Ok(Candidate { machine, in_place: true, after });
            }
            return Ok(Candidate { machine, in_place, after: Vec::new() });
        }

        // The namespace's guarantee or fair share may still entitle it to preempt on a full machine.
        let is_gang = false;
        let plan = self.preemptions(env, (app, name, service), (1, is_gang), &full, old.map(|old| &*old.claim));
        match plan.into_keys().next() {
            Some(machine) if preparation.may_ask_another() => {
                Ok(Candidate { machine, in_place: machine == preparation.owner, after: Vec::new() })
            }
            _ => Err(obstacle(env, preparation, reasons)),
        }
    }

    /// The replacements that are being prepared for a service.
    fn preparations_of<'a>(&'a self, app: &'a AppId, name: &'a str) -> impl Iterator<Item = &'a Preparation> {
        self.preparations(app, name).into_iter().flat_map(|preparations| preparations.slots.values())
    }

    /// The number of a service's tasks on each machine, once all prepared replacements have happened and the old task
    /// of `preparation` has ended.
    fn tasks_after_replacements(
        &self,
        env: &Env,
        app: &AppId,
        name: &str,
        preparation: &Preparation,
    ) -> BTreeMap<PeerId, u32> {
        let mut counts = self.tasks_by_machine(env, app, name);

        let placed = self.preparations_of(app, name).filter(|other| other.target.is_some());
        for replacement in placed.chain([preparation]) {
            if old_task(env, replacement).is_some() {
                counts.entry(replacement.owner).and_modify(|count| *count = count.saturating_sub(1));
            }
        }

        for target in self.preparations_of(app, name).filter_map(|other| other.target) {
            *counts.entry(target.machine).or_default() += 1;
        }
        counts
    }

    /// The only machine on which the replacement in a slot may run, if there is no choice.
    fn required_machine(
        &self,
        env: &Env,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        slot: &str,
    ) -> Option<PeerId> {
        let creates_volume =
            service.container.mounts.names(app).any(|(volume, _)| volumes::holder(env, &volume).is_none());
        let home = rules::replica_home(env, (app, name, service), slot);

        match service.mode {
            Mode::Global => rules::machine_slots(env, app, name, service).get(slot).copied(),
            Mode::Replicated if service.sidecar_of().is_some() => {
                fixed_machines(env, app, name, service).and_then(|machines| machines.get(slot).copied())
            }
            Mode::Replicated if home.is_some() => home,
            // All tasks follow the first one to its new volume.
            Mode::Replicated if creates_volume => {
                self.preparations_of(app, name).find_map(|other| other.target).map(|target| target.machine)
            }
            Mode::Replicated => None,
        }
    }
}

/// The claim that a preparation replaces, unless its task has ended.
fn old_task<'a>(env: &'a Env, preparation: &Preparation) -> Option<&'a ClaimEntry> {
    env.state.index().find(&preparation.owner, &preparation.replaces).filter(|old| !old.claim.state.has_ended())
}

/// The resources that a machine gets back when the old task and its `outgoing` tasks have ended.
fn freed_by_exchange(env: &Env, peer: &PeerId, old_need: Option<&Resources>, outgoing: &[ClaimId]) -> Resources {
    let mut freed = old_need.cloned().unwrap_or_default();
    for entry in outgoing.iter().filter_map(|id| env.state.index().find(peer, id)) {
        if !entry.claim.state.has_ended() {
            freed.add(&entry.claim.need);
        }
    }
    freed
}

/// Checks the ledger for capacity on a machine, not counting the resources `without`.
fn fit_on(
    env: &Env,
    app: &AppId,
    peer: &PeerId,
    machine: &Machine,
    service: &ServiceSpec,
    without: Option<&Resources>,
) -> Result<Fit, DeclineReason> {
    let need = service.need();
    if let Some(dimension) = machine.capacity.lacks(&Resources::default(), &need) {
        return Err(DeclineReason::TooSmall(dimension));
    }
    let mut used = env.state.index().used(peer).relevant_to(&need);
    without.into_iter().for_each(|old| used.sub(old));
    if machine.capacity.lacks(&used, &need).is_none() {
        return Ok(Fit::Free);
    }

    let used = unpreemptible(env, peer, used, &app.namespace, service.priority);
    machine.capacity.lacks(&used, &need).map_or(Ok(Fit::ByPreemption), |lacks| Err(DeclineReason::Full(lacks)))
}

/// Describes an unsuccessful round by its first executor failure, or else by the most frequent reasons.
fn obstacle(env: &Env, preparation: &Preparation, reasons: BTreeMap<String, u32>) -> Obstacle {
    if let Some((peer, failure)) = preparation.rejections.iter().find(|(_, rejection)| rejection.is_failure) {
        let text = format!("{} cannot prepare the new task: {}", env.state.machine_name(peer), failure.text);
        return Obstacle { text, is_failure: true };
    }
    let mut reasons: Vec<(String, u32)> = reasons.into_iter().collect();
    reasons.order_by_key(|(_, count)| Reverse(*count));
    let reasons = reasons.iter().take(REASONS_MAX).map(|(reason, count)| format!("{count} × {reason}"));
    let text = format!("no machine can take the new task: {}", reasons.collect::<Vec<_>>().join(", "));
    Obstacle { text, is_failure: false }
}
