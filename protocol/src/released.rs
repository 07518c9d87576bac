//! Keeps the released interface of the brain working. This module only converts, and decides nothing.
//!
//! | Interface | Input | Output | Methods of [`Brain`] |
//! |---|---|---|---|
//! | Current | [`Trigger`] | [`Action`] | `boot`, `boot_beside`, `react`, `react_queued` |
//! | Second generation | [`Input`] | [`Output`] | `open`, `open_beside`, `step`, `step_queued` |
//! | First generation | [`Event`] | [`Effect`] | `new`, `beside`, `handle`, `handle_queued` |

use crate::action::Action;
use crate::base::time::Now;
use crate::brain::{Brain, Config, Restored};
use crate::effect::{ClientReply, Effect, Output};
use crate::event::{Event, Input};
use crate::trigger::Trigger;
use crate::wire::{PROTOCOL_SAFETY, PeerMessage};

impl Brain {
    /// Creates a brain from the contents of its store, for a driver that calls [`Brain::step`]. Also returns the first
    /// outputs to perform. The brain advertises [`PROTOCOL`](crate::wire::PROTOCOL).
    pub fn open(config: Config, restored: Restored, now: Now) -> (Self, Vec<Output>) {
        let (brain, first) = Self::boot(config, restored, now);
        (brain, outputs(first))
    }

    /// Like [`Brain::open`], for a driver that calls [`Brain::handle`]. Such a driver never sees the outputs of later
    /// protocol versions, so the brain advertises protocol 3.
    pub fn new(config: Config, restored: Restored, now: Now) -> (Self, Vec<Effect>) {
        let (brain, first) = Self::from_store(config, PROTOCOL_SAFETY, restored, now);
        (brain, Output::effects(first))
    }

    /// Like [`Brain::boot_beside`], for a driver that calls [`Brain::step`].
    pub fn open_beside(&self, config: Config, local: Vec<(String, Vec<u8>)>, now: Now) -> (Self, Vec<Output>) {
        let (brain, first) = self.boot_beside(config, local, now);
        (brain, outputs(first))
    }

    /// Like [`Brain::open_beside`], for a driver that calls [`Brain::handle`]. The new brain advertises protocol 3.
    pub fn beside(&self, config: Config, local: Vec<(String, Vec<u8>)>, now: Now) -> (Self, Vec<Effect>) {
        let (brain, first) = self.start_beside(config, PROTOCOL_SAFETY, local, now);
        (brain, Output::effects(first))
    }

    /// Handles one input, like [`Brain::react`]. The caller must perform the returned outputs in order.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        outputs(self.react(now, input.into()))
    }

    /// Like [`Brain::step`], but defers work as [`Brain::react_queued`] does.
    pub fn step_queued(&mut self, now: Now, input: Input) -> Vec<Output> {
        outputs(self.react_queued(now, input.into()))
    }

    /// Like [`Brain::step`], but drops the outputs that are newer than [`Effect`].
    pub fn handle(&mut self, now: Now, event: Event) -> Vec<Effect> {
        Output::effects(self.react(now, event.into()))
    }

    /// Like [`Brain::step_queued`], but drops the outputs that are newer than [`Effect`].
    pub fn handle_queued(&mut self, now: Now, event: Event) -> Vec<Effect> {
        Output::effects(self.react_queued(now, event.into()))
    }
}

fn outputs(actions: Vec<Action>) -> Vec<Output> {
    actions.into_iter().map(Output::from).collect()
}

impl From<Event> for Trigger {
    #[inline]
    fn from(event: Event) -> Self {
        match event {
            Event::Received { from, message, verified } => {
                Trigger::Received { from, message: message.into(), verified }
            }
            Event::Request { id, request } => Trigger::Request { id, request: request.into() },
            Event::Woke => Trigger::Woke,
            Event::Link { peer, up } => Trigger::Link { peer, up },
            Event::Committed { commit, signatures } => Trigger::Committed { commit, signatures },
            Event::Stored { token } => Trigger::Stored { token },
            Event::VitalsSigned { counter, signature } => Trigger::VitalsSigned { counter, signature },
            Event::Prepared { job, result } => Trigger::Prepared { job, result },
            Event::Task { claim, report } => Trigger::Task { claim, report },
            Event::Silent { claim } => Trigger::Silent { claim },
            Event::TasksFound => Trigger::TasksFound,
            Event::Lease { claim, word } => Trigger::Lease { claim, word },
            Event::Rights { namespace, result } => Trigger::Rights { namespace, result },
            Event::Permits { name, result } => Trigger::Permits { name, result },
            Event::Transfer { id, report } => Trigger::Transfer { id, report },
            Event::Measured { load_millis, images, disk_full } => Trigger::Measured { load_millis, images, disk_full },
            Event::CpuMeasured { tasks } => Trigger::CpuMeasured { tasks },
        }
    }
}

impl From<Input> for Trigger {
    #[inline]
    fn from(input: Input) -> Self {
        match input {
            Input::Event(event) => event.into(),
            Input::Peer { from, message, verified } => Trigger::Received { from, message, verified },
            Input::Request { id, request } => Trigger::Request { id, request },
            Input::Volumes(scan) => Trigger::Volumes(scan),
            Input::DiskMeasured { namespace, measured } => Trigger::DiskMeasured { namespace, measured },
            Input::Snapshots { volume, record } => Trigger::Snapshots { volume, record },
            Input::LinkProbed { peer, is_unacknowledged } => Trigger::LinkProbed { peer, is_unacknowledged },
            Input::RequestsEnded(claim) => Trigger::RequestsEnded(claim),
            Input::DiskFree(bytes) => Trigger::DiskFree(bytes),
            Input::VolumeDiskFree(bytes) => Trigger::VolumeDiskFree(bytes),
            Input::Copy { volume, report } => Trigger::Copy { volume, report },
            Input::CopySupport(support) => Trigger::CopySupport(support),
            Input::Tried { ability, result } => Trigger::Tried { ability, result },
            Input::SoleVoter(voter) => Trigger::SoleVoter(voter),
            Input::Place(fact) => Trigger::Place(fact),
            Input::Sample(sample) => Trigger::Sample(sample),
            Input::KilledForShortage(claim) => Trigger::KilledForShortage(claim),
            Input::Inject(bug) => Trigger::Inject(bug),
            Input::IgnoreHostOwners => Trigger::IgnoreHostOwners,
            Input::InjectSleepBug(bug) => Trigger::InjectSleepBug(bug),
            Input::InjectHoldBug(bug) => Trigger::InjectHoldBug(bug),
            Input::InjectResultBug(bug) => Trigger::InjectResultBug(bug),
            Input::InjectRetryBug(bug) => Trigger::InjectRetryBug(bug),
            Input::InjectOutageBug(bug) => Trigger::InjectOutageBug(bug),
            Input::ConfineRuns(bug) => Trigger::ConfineRuns(bug),
            Input::InjectSummaryBug(bug) => Trigger::InjectSummaryBug(bug),
            Input::InjectGangBug(bug) => Trigger::InjectGangBug(bug),
            Input::InjectSpareBug(bug) => Trigger::InjectSpareBug(bug),
            Input::InjectResizeBug(bug) => Trigger::InjectResizeBug(bug),
            Input::Traffic(samples) => Trigger::Traffic(samples),
            Input::Demand { app, service } => Trigger::Demand { app, service },
        }
    }
}

impl From<Effect> for Action {
    #[inline]
    fn from(effect: Effect) -> Self {
        match effect {
            Effect::Send { to, message } => Action::Send { to, message: message.into() },
            Effect::Commit { commit, drafts, local } => Action::Commit { commit, drafts, local },
            Effect::Store { ops, token } => Action::Store { ops, token },
            Effect::SignVitals { vitals } => Action::SignVitals { vitals },
            Effect::Links { peers } => Action::Links { peers },
            Effect::Members { peers } => Action::Members { peers },
            Effect::Prepare { job, spec } => Action::Prepare { job, spec },
            Effect::Discard { job } => Action::Discard { job },
            Effect::Start { claim, spec } => Action::Start { claim, spec },
            Effect::Stop { claim, grace_ms } => Action::Stop { claim, grace_ms },
            Effect::Acquire { claim, need } => Action::Acquire { claim, need },
            Effect::Release { claim } => Action::Release { claim },
            Effect::Rights { request } => Action::Rights { request },
            Effect::Permits { request } => Action::Permits { request },
            Effect::Transfer { id, transfer } => Action::Transfer { id, transfer },
            Effect::LockTraffic { allowed } => Action::LockTraffic { allowed },
            Effect::Forget { claim } => Action::Forget { claim },
            Effect::Reply { request, reply } => Action::Reply { request, reply },
            Effect::Report { peer, what } => Action::Report { peer, what },
            Effect::Changed { apps, machines } => Action::Changed { apps, machines },
            Effect::Note { note } => Action::Note { note },
            Effect::Retire { reason } => Action::Retire { reason },
        }
    }
}

impl From<Output> for Action {
    #[inline]
    fn from(output: Output) -> Self {
        match output {
            Output::Effect(effect) => effect.into(),
            Output::Peer { to, message } => Action::Send { to, message },
            Output::Reply { request, reply } => {
                Action::Reply { request, reply: reply.map(|ClientReply::Reply(reply)| reply) }
            }
            Output::AwaitRequests { claim, ports } => Action::AwaitRequests { claim, ports },
            Output::Resize { claim, cpu_millis, limits } => Action::Resize { claim, cpu_millis, limits },
            Output::Copy { volume, order } => Action::Copy { volume, order },
            Output::Meter { claim } => Action::Meter { claim },
            Output::ProbeLink { peer } => Action::ProbeLink { peer },
            Output::Prove { id, peer, address, is_older } => Action::Prove { id, peer, address, is_older },
        }
    }
}

impl From<Action> for Output {
    #[inline]
    fn from(action: Action) -> Self {
        match action {
            Action::Send { to, message } => Output::Peer { to, message },
            Action::Reply { request, reply } => Output::Reply { request, reply: reply.map(ClientReply::Reply) },
            Action::AwaitRequests { claim, ports } => Output::AwaitRequests { claim, ports },
            Action::Resize { claim, cpu_millis, limits } => Output::Resize { claim, cpu_millis, limits },
            Action::Copy { volume, order } => Output::Copy { volume, order },
            Action::Meter { claim } => Output::Meter { claim },
            Action::ProbeLink { peer } => Output::ProbeLink { peer },
            Action::Prove { id, peer, address, is_older } => Output::Prove { id, peer, address, is_older },
            Action::Commit { commit, drafts, local } => Output::Effect(Effect::Commit { commit, drafts, local }),
            Action::Store { ops, token } => Output::Effect(Effect::Store { ops, token }),
            Action::SignVitals { vitals } => Output::Effect(Effect::SignVitals { vitals }),
            Action::Links { peers } => Output::Effect(Effect::Links { peers }),
            Action::Members { peers } => Output::Effect(Effect::Members { peers }),
            Action::Prepare { job, spec } => Output::Effect(Effect::Prepare { job, spec }),
            Action::Discard { job } => Output::Effect(Effect::Discard { job }),
            Action::Start { claim, spec } => Output::Effect(Effect::Start { claim, spec }),
            Action::Stop { claim, grace_ms } => Output::Effect(Effect::Stop { claim, grace_ms }),
            Action::Acquire { claim, need } => Output::Effect(Effect::Acquire { claim, need }),
            Action::Release { claim } => Output::Effect(Effect::Release { claim }),
            Action::Rights { request } => Output::Effect(Effect::Rights { request }),
            Action::Permits { request } => Output::Effect(Effect::Permits { request }),
            Action::Transfer { id, transfer } => Output::Effect(Effect::Transfer { id, transfer }),
            Action::LockTraffic { allowed } => Output::Effect(Effect::LockTraffic { allowed }),
            Action::Forget { claim } => Output::Effect(Effect::Forget { claim }),
            Action::Report { peer, what } => Output::Effect(Effect::Report { peer, what }),
            Action::Changed { apps, machines } => Output::Effect(Effect::Changed { apps, machines }),
            Action::Note { note } => Output::Effect(Effect::Note { note }),
            Action::Retire { reason } => Output::Effect(Effect::Retire { reason }),
        }
    }
}

impl From<Event> for Input {
    fn from(event: Event) -> Self {
        Input::Event(event)
    }
}

impl Output {
    /// The equivalent effect.
    ///
    /// # Errors
    ///
    /// Returns the output itself if it is newer than [`Effect`].
    #[inline]
    pub fn into_effect(self) -> Result<Effect, Box<Output>> {
        match self {
            Output::Effect(effect) => Ok(effect),
            Output::Peer { to, message: PeerMessage::Message(message) } => Ok(Effect::Send { to, message }),
            Output::Reply { request, reply: Ok(ClientReply::Reply(reply)) } => {
                Ok(Effect::Reply { request, reply: Ok(reply) })
            }
            Output::Reply { request, reply: Err(error) } => Ok(Effect::Reply { request, reply: Err(error) }),
            other => Err(Box::new(other)),
        }
    }

    /// Converts actions to effects, and drops those that are newer than [`Effect`].
    pub(crate) fn effects(actions: Vec<Action>) -> Vec<Effect> {
        actions.into_iter().filter_map(|action| Output::from(action).into_effect().ok()).collect()
    }
}

impl From<Effect> for Output {
    #[inline]
    fn from(effect: Effect) -> Self {
        match effect {
            Effect::Send { to, message } => Output::Peer { to, message: message.into() },
            Effect::Reply { request, reply } => Output::Reply { request, reply: reply.map(ClientReply::Reply) },
            other => Output::Effect(other),
        }
    }
}
