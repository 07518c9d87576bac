//! Chooses the machine that prepares a replacement, or describes why there is none.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Preparation;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::rules::{self, HOST_IMAGE};
use crate::brain::steward::Steward;
use crate::brain::steward::sidecars::fixed_machines;
use crate::brain::volumes;
use crate::market::auction::free_share;
use crate::market::reasons::FilterReason;
use crate::model::app::registry_of;
use crate::model::{Machine, Mode, Resources, ServiceSpec};
use crate::placement::preemption::outranks;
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

impl Steward {
    /// The best machine that has not rejected a preparation in this round. The order is that of an auction without the
    /// old task, except that the old task's machine wins a tie. As a last resort, the `outgoing` tasks count as ended.
    pub(super) fn next_candidate(
        &self,
        env: &Env,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
        one: &Preparation,
        outgoing: &BTreeMap<PeerId, Vec<ClaimId>>,
    ) -> Result<Candidate, Obstacle> {
        let index = env.state.index();
        let is_active =
            |one: &Preparation| index.find(&one.owner, &one.replaces).is_some_and(|old| !old.claim.state.has_ended());
        let others = || self.preparations(app, name).into_iter().flat_map(|all| all.slots.values());
        // The tasks on each machine once all prepared replacements have happened.
        let mut has = self.tasks_by_machine(env, app, name);
        for other in others().filter(|other| other.target.is_some()).chain([one]).filter(|one| is_active(one)) {
            has.entry(other.owner).and_modify(|count| *count = count.saturating_sub(1));
        }
        others().filter_map(|other| other.target).for_each(|target| *has.entry(target.machine).or_default() += 1);
        let crowd = self.machine_order(env, (app, name, service), &has);

        let creates_volume =
            service.container.mounts.names(app).any(|(volume, _)| volumes::holder(env, &volume).is_none());
        let home = rules::replica_home(env, (app, name, service), &one.slot.slot);
        let only = match service.mode {
            Mode::Global => rules::machine_slots(env, app, name, service).get(&one.slot.slot).copied(),
            Mode::Replicated if service.sidecar_of().is_some() => {
                fixed_machines(env, app, name, service).and_then(|machines| machines.get(&one.slot.slot).copied())
            }
            Mode::Replicated if home.is_some() => home,
            // All tasks follow the first one to its new volume.
            Mode::Replicated if creates_volume => others().find_map(|other| other.target).map(|target| target.machine),
            Mode::Replicated => None,
        };
        let holders = index.stored_image(&app.namespace, &service.image).map(|(_, holders)| holders);
        let is_obtainable = service.image == HOST_IMAGE || holders.is_some() || registry_of(&service.image).is_some();
        let old = index.find(&one.owner, &one.replaces).filter(|_| is_active(one));
        let growing = others().filter(|other| other.target.is_some() && is_active(other)).count() as u32;
        if let Some(text) = self.replacement_hold(env, (app, name, service), old, growing) {
            return Err(Obstacle { text, is_failure: false });
        }
        let with_data = volumes::local_data_holders(env, app, name, &one.slot.slot);
        // The machines that lack nothing but capacity.
        let mut full = Vec::new();
        let mut reasons: BTreeMap<String, u32> = BTreeMap::new();
        let mut ranked = Vec::new();
        for peer in env.peers.members().live().filter(|peer| only.is_none_or(|only| only == *peer)) {
            let Some(machine) = index.machines.get(&peer) else { continue };
            let count = has.get(&peer).copied().unwrap_or(0);
            let old = old.filter(|old| old.owner == peer).map(|old| &old.claim.need);
            let fit = match (one.rejections.get(&peer), rules::passed_over(env, app, &peer, machine, service, count)) {
                (Some(rejection), _) => Err(rejection.text.clone()),
                (None, Some(FilterReason::Unfit(reason))) => Err(reason.to_string()),
                (None, Some(_)) => Err("not available".into()),
                // An older peer cannot be asked.
                (None, None) if !is_obtainable && !env.state.supports(&peer, PROTOCOL_SAFETY) => {
                    Err(DeclineReason::NoImage(service.image.clone()).to_string())
                }
                (None, None) => fit_on(env, app, &peer, machine, service, old).or_else(|reason| {
                    full.push((peer, 1));
                    let Some(ids) = outgoing.get(&peer) else { return Err(reason.to_string()) };
                    let mut freed = old.cloned().unwrap_or_default();
                    let entries = ids.iter().filter_map(|id| index.find(&peer, id));
                    entries
                        .filter(|entry| !entry.claim.state.has_ended())
                        .for_each(|entry| freed.add(&entry.claim.need));
                    let fit = fit_on(env, app, &peer, machine, service, Some(&freed));
                    fit.map(|_| Fit::ByExchange).map_err(|_| reason.to_string())
                }),
            };
            match fit {
                Err(reason) => *reasons.entry(reason).or_default() += 1,
                Ok(fit) => {
                    let has_image = holders.is_some_and(|holders| holders.contains_key(&peer));
                    let free = Reverse(free_share(&machine.capacity, index.used(&peer)));
                    let most = service.placement.max_per_machine;
                    let in_place = old.is_some()
                        && (most > 0 && count + 1 >= most || fit_on(env, app, &peer, machine, service, None).is_err());
                    let lacks_data = !with_data.contains(&peer);
                    let rank = (fit, lacks_data, crowd.at(&peer, &machine.labels), peer != one.owner, !has_image, free);
                    ranked.push((rank, peer, in_place));
                }
            }
        }
        match ranked.into_iter().min().filter(|_| one.may_ask_another()) {
            Some(((Fit::ByExchange, ..), machine, _)) => {
                Ok(Candidate { machine, in_place: true, after: outgoing.get(&machine).cloned().unwrap_or_default() })
            }
            Some((_, machine, in_place)) => Ok(Candidate { machine, in_place, after: Vec::new() }),
            None => {
                let plan = self.preemptions(env, (app, name, service), (1, false), &full, old.map(|old| &*old.claim));
                let machine = plan.into_keys().next().filter(|_| one.may_ask_another());
                let candidate = |machine| Candidate { machine, in_place: machine == one.owner, after: Vec::new() };
                machine.map(candidate).ok_or_else(|| obstacle(env, one, reasons))
            }
        }
    }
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
    let mut used = env.state.index().used(peer).clone();
    without.into_iter().for_each(|old| used.sub(old));
    if machine.capacity.lacks(&used, &need).is_none() {
        return Ok(Fit::Free);
    }
    let claims = env.state.index().claims_of(peer);
    let victims = claims.filter(|claim| !claim.state.has_ended() && outranks(&app.namespace, service.priority, claim));
    victims.for_each(|victim| used.sub(&victim.need));
    machine.capacity.lacks(&used, &need).map_or(Ok(Fit::ByPreemption), |lacks| Err(DeclineReason::Full(lacks)))
}

/// Describes an unsuccessful round by its first executor failure, or else by the most frequent reasons.
fn obstacle(env: &Env, one: &Preparation, reasons: BTreeMap<String, u32>) -> Obstacle {
    if let Some((peer, failure)) = one.rejections.iter().find(|(_, rejection)| rejection.is_failure) {
        let text = format!("{} cannot prepare the new task: {}", env.state.machine_name(peer), failure.text);
        return Obstacle { text, is_failure: true };
    }
    let mut reasons: Vec<(String, u32)> = reasons.into_iter().collect();
    reasons.order_by_key(|(_, count)| Reverse(*count));
    let reasons = reasons.iter().take(REASONS_MAX).map(|(reason, count)| format!("{count} × {reason}"));
    let text = format!("no machine can take the new task: {}", reasons.collect::<Vec<_>>().join(", "));
    Obstacle { text, is_failure: false }
}
