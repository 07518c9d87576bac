//! Explains why each machine does not accept a service's task, and groups machines by reason.

use std::collections::BTreeMap;

use super::NAMES_MAX;
use super::format::{amount, dimension, of, time};
use crate::api::MachineReason;
use crate::base::ids::{AppId, PeerId};
use crate::base::order::OrderBy;
use crate::brain::rules::holds::Holds;
use crate::brain::{PlacementAttempts, rules};
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::resources::{GPU_PREFIX, PORT_PREFIX, SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};
use crate::model::{Machine, Mode, Resources, ServiceSpec};
use crate::view::View;
use crate::view::holds::describe_hold;
use crate::wire::market::{DeclineReason, full};

/// The machines that share one reason.
#[derive(Debug, Default)]
struct Group {
    peers: Vec<PeerId>,
    /// The largest free amount of the missing resource among them.
    most: u64,
}

/// A reason. The variants are ordered by how actionable they are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Why {
    Full(String),
    Reserved(String),
    TooSmall(String),
    Port { port: String, taker: String },
    Declined { code: &'static str, text: String },
    TooFew { room: u32, of: u32 },
    Fits,
    Bid,
    Silent,
    Away { code: &'static str, text: String },
}

impl View<'_> {
    pub(super) fn explain_machines(
        &self,
        app: &AppId,
        service: &str,
        spec: &ServiceSpec,
        attempts: &PlacementAttempts<'_>,
    ) -> Vec<MachineReason> {
        let need = spec.need();
        let (holds, rank) = (Holds::of(&self.brain.env), attempts.waiting.map(|waiting| waiting.rank));
        let mut groups: BTreeMap<Why, Group> = BTreeMap::new();
        for (peer, machine) in self.brain.index().machines.iter() {
            if self.brain.members().state(peer) == State::Left {
                continue;
            }
            let has = attempts.has.get(peer).copied().unwrap_or(0);
            if spec.mode == Mode::Global && has > 0 {
                // This machine already has its task.
                continue;
            }
            let why = match rules::passed_over(&self.brain.env, app, peer, machine, spec, has) {
                Some(passed_over) => self.passed_over_words(peer, passed_over),
                None => match &attempts.quota {
                    Some(text) => declined(DeclineReason::Quota(text.clone())),
                    None => self.answer_words(app, peer, machine, &need, attempts),
                },
            };
            let free_of = |dimension: &str| machine.capacity.free(self.brain.index().used(peer), dimension);
            let is_contended =
                matches!(why, Why::Full(_) | Why::Fits | Why::Declined { code: "queued" | "reserved", .. });
            let why = match holds.against(&self.brain.env, peer, (app, service, spec), rank) {
                Some(held) if is_contended && !spec.is_spare() => {
                    Why::Declined { code: "held", text: describe_hold(held, &app.namespace) }
                }
                _ => why,
            };
            let why = match why {
                Why::Full(dimension) if free_of(&dimension) >= need.get(&dimension) => Why::Reserved(dimension),
                Why::Bid if attempts.plan.together => {
                    let room = attempts.answers.and_then(|answers| answers.bids.get(peer)).copied();
                    Why::TooFew { room: room.unwrap_or(0), of: spec.replicas }
                }
                why => why,
            };
            let free = match &why {
                Why::Full(dimension) => free_of(dimension),
                Why::TooSmall(dimension) => machine.capacity.free(&Resources::default(), dimension),
                _ => 0,
            };
            let group = groups.entry(why).or_default();
            group.peers.push(*peer);
            group.most = group.most.max(free);
        }
        let mut rows: Vec<MachineReason> =
            groups.into_iter().map(|(why, group)| self.reason_row(why, group, &need)).collect();
        // The sort is stable, so equal counts keep the order of the reasons.
        rows.order_by_key(|row| std::cmp::Reverse(row.count));
        rows
    }

    fn passed_over_words(&self, peer: &PeerId, passed_over: FilterReason) -> Why {
        let since_ms = self.brain.members().since(peer).map_or(0, |since| self.now.ms.saturating_sub(since));
        let away = |code, text| Why::Away { code, text };
        match passed_over {
            FilterReason::Down => away("down", format!("down for {}", time(since_ms))),
            FilterReason::Suspect => away("suspect", "not responding; it may soon be marked down".into()),
            FilterReason::Restarting => away("restarting", "restarting".into()),
            FilterReason::Unfit(reason) => declined(reason),
        }
    }

    /// The reason from the machine's response in the last auction, or from the ledger if it was not contacted.
    fn answer_words(
        &self,
        app: &AppId,
        peer: &PeerId,
        machine: &Machine,
        need: &Resources,
        attempts: &PlacementAttempts<'_>,
    ) -> Why {
        let short = machine.capacity.lacks(self.brain.index().used(peer), need);
        let too_small = machine.capacity.lacks(&Resources::default(), need);
        let why = match attempts.answers.and_then(|answers| answers.declines.get(peer)) {
            Some(reason) => declined(reason.clone()),
            None if attempts.answers.is_some_and(|answers| answers.silent.contains(peer)) => Why::Silent,
            None => match (too_small, short) {
                (Some(dimension), _) => Why::TooSmall(dimension),
                (None, Some(dimension)) => Why::Full(dimension),
                (None, None) if attempts.answers.is_some_and(|answers| answers.bids.contains_key(peer)) => Why::Bid,
                (None, None) if need.is_spare() => {
                    Why::Declined { code: "fits", text: "not contacted yet; only it knows its spare capacity".into() }
                }
                (None, None) => Why::Fits,
            },
        };
        match why {
            Why::Full(dimension) if dimension.starts_with(PORT_PREFIX) => {
                let taker = self.taker(app, peer, &dimension).unwrap_or_else(|| "a task".into());
                Why::Port { port: dimension.trim_start_matches(PORT_PREFIX).into(), taker }
            }
            other => other,
        }
    }

    /// The service whose task holds an exclusive resource of a machine, such as a host port.
    fn taker(&self, app: &AppId, peer: &PeerId, dimension: &str) -> Option<String> {
        let mut claims = self.brain.index().claims_of(peer);
        let task = &claims.find(|claim| !claim.state.has_ended() && claim.need.get(dimension) > 0)?.task;
        if task.app.namespace != app.namespace {
            return Some("another namespace".into());
        }
        let own = if task.app == *app { "this app's " } else { "" };
        Some(format!("{own}{}/{}", task.app.name, task.service))
    }

    fn reason_row(&self, why: Why, group: Group, need: &Resources) -> MachineReason {
        let short = |name: &str| amount(name, need.get(name));
        let (code, text) = match why {
            Why::Reserved(name) => ("reserved", format!("{} is currently reserved for other tasks", dimension(&name))),
            Why::Full(name) => {
                let free = amount(&name, group.most);
                ("full", format!("not enough {}: needs {}, at most {free} free", dimension(&name), short(&name)))
            }
            Why::TooSmall(name) => {
                let has = amount(&name, group.most);
                ("too-small", format!("too small: needs {}, has at most {has}", of(&name, need.get(&name))))
            }
            Why::Port { port, taker } => ("port", format!("port {port} is in use by {taker}")),
            Why::Declined { code, text } | Why::Away { code, text } => (code, text),
            // The machine bid, but a gang is awarded only when all its tasks fit.
            Why::TooFew { room, of } => ("bid", format!("fits {room} of {of} tasks, which must start together")),
            Why::Fits => ("fits", "has capacity; not contacted yet".into()),
            Why::Bid => ("bid", "bid and received other tasks of this service; it will be contacted again".into()),
            Why::Silent => ("silent", "did not respond in time".into()),
        };
        let mut machines: Vec<String> = group.peers.iter().map(|peer| self.brain.state().machine_name(peer)).collect();
        let count = machines.len() as u32;
        machines.sort();
        machines.truncate(NAMES_MAX);
        MachineReason { code: code.into(), text, count, machines }
    }
}

/// Whether these machines could run the task if others gave way.
pub(super) fn is_contended(reason: &MachineReason) -> bool {
    matches!(reason.code.as_str(), "full" | "reserved" | "queued" | "held")
}

/// Converts a machine's decline reason. Resource shortages get their amounts later.
fn declined(reason: DeclineReason) -> Why {
    let say = |code, text: String| Why::Declined { code, text };
    match reason {
        DeclineReason::Full(dimension) if dimension == full::RESERVED => say("reserved", dimension),
        DeclineReason::Full(dimension) if dimension == full::DISK => say("disk-full", "its disk is nearly full".into()),
        DeclineReason::Full(dimension) if dimension == full::ADDRESSES => {
            say("full", "all its task addresses are in use".into())
        }
        DeclineReason::Full(dimension) if dimension == full::START_RATE => {
            say("start-rate", "it limits the rate at which tasks start".into())
        }
        DeclineReason::Full(dimension) if dimension == full::MEMORY_IN_USE => {
            say("full", "its unreserved memory is in use, by tasks beyond their reservations or by the host".into())
        }
        DeclineReason::Full(dimension) if dimension == full::AFTER_EVICTION => {
            say("full", "it has just evicted spare tasks for lack of memory".into())
        }
        DeclineReason::Full(name) if [SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES].contains(&name.as_str()) => {
            say("full", format!("not enough {}: other tasks use it, or have not been measured yet", dimension(&name)))
        }
        DeclineReason::Full(dimension) => match dimension.strip_prefix(GPU_PREFIX) {
            Some(number) => say("full", format!("its GPU {number} is in use")),
            None => Why::Full(dimension),
        },
        DeclineReason::TooSmall(dimension) => Why::TooSmall(dimension),
        DeclineReason::Constraint(constraint) => say("constraint", format!("the constraint {constraint} is not met")),
        DeclineReason::Draining => Why::Away { code: "draining", text: "draining".into() },
        DeclineReason::NoExecutor(_) => Why::Away { code: "no-executor", text: reason.to_string() },
        DeclineReason::Crowded(_) => say("crowded", reason.to_string()),
        DeclineReason::Apart(other) => say("apart", format!("runs a task of {other}, which apart_from excludes")),
        DeclineReason::Volume { .. } => say("volume", reason.to_string()),
        DeclineReason::Queued => say("queued", reason.to_string()),
        DeclineReason::Quota(text) => say("quota", text),
        DeclineReason::Rights(shortfall) => {
            let (code, text) = super::rights::describe(&shortfall);
            say(code, text)
        }
        DeclineReason::Isolated => say("isolated", reason.to_string()),
        DeclineReason::Forbidden(ask) => {
            let text = format!("does not allow {ask}; add it to 'allow' in the machine's rialtod.toml");
            say("forbidden", text)
        }
        DeclineReason::Policy(text) => say("forbidden", text),
        DeclineReason::NoImage(_) => say("no-image", reason.to_string()),
        other => say("declined", other.to_string()),
    }
}
