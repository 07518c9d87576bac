//! The controller of one pool: its jobs, their results and their retries. `slots` decides the changes to the register.
//!
//! Every job follows from a state in the register, so another controller can take over at any moment. Several may also
//! run at once, because only a compare-and-swap changes a state.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::codec::{decode, encode};
use rialto_protocol::base::ids::ClusterId;
use rialto_protocol::model::machine_pool::{PoolChange, PoolReport};

use crate::job::{Action, Job, Outcome};
use crate::register::{Register, Slot, State};
use crate::survey::Survey;
use crate::timers::{Retry, Sustained, Waste};

/// The maximum number of concurrent creations, and of other jobs that concern one machine each.
pub(crate) const CALLS_MAX: usize = 8;
/// The interval between lists while machines come or go, and otherwise, in ms.
const BUSY_LIST_MS: u64 = 30_000;
const SETTLED_LIST_MS: u64 = 600_000;
/// The same while a machine has just gone down, in ms. The provider may still list a machine that it has reclaimed.
const DOWN_LIST_MS: u64 = 15_000;
/// A drain starts or ends only on a state that was read this recently, in ms.
const FRESH_MS: u64 = 10_000;
/// The delay before a failed operation on the register, or a drain that has not shown, is repeated, in ms.
const AGAIN_MS: u64 = 5_000;

/// A bug that only the simulator injects, to prove that an invariant catches it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoolBug {
    /// A slot is freed as soon as its creation has failed.
    TrustFailures,
    /// A slot is freed without deleting its machine, and lists are not compared with the slots.
    ForgetMachines,
    /// Every listed machine is deleted unless it has a slot.
    DeleteStrangers,
    /// Volumes do not keep a machine that is down.
    IgnoreVolumes,
}

/// What this controller has seen of a slot. All times are on its own monotonic clock, in ms.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    pub slot: Slot,
    /// When it first saw the present state, and the present window.
    pub state_ms: u64,
    pub window_ms: u64,
    /// Since when the machine has been down, and since when it has been drained and empty.
    pub down_ms: Option<u64>,
    pub vacated_ms: Option<u64>,
    /// Since when it has had no work, and whether it ever had any.
    idle_ms: Option<u64>,
    pub has_worked: bool,
    /// Whether its own call to create the machine succeeded.
    pub is_created: Option<bool>,
    /// Whether that call is known to have created nothing.
    pub is_refused: bool,
    /// When the provider last confirmed the deletion.
    deleted_ms: Option<u64>,
    /// When a drain, a removal or a deletion may be requested again.
    again_ms: u64,
    retry: Retry,
}

/// The provider's latest list.
#[derive(Clone, Debug)]
pub(crate) struct Listing {
    pub began_ms: u64,
    pub names: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Running {
    Register,
    List,
    Change,
    Create(String),
    Delete(String),
    /// A drain or a removal.
    Member(String),
}

/// Decides for one pool.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Controller {
    random: u64,
    pub(crate) bug: Option<PoolBug>,
    cluster: ClusterId,
    /// The version of the definition in the last survey.
    definition: u64,
    last_id: u64,
    /// Each job with its start.
    running: BTreeMap<u64, (Running, u64)>,
    /// The register as stored and as decoded, and the start of the operation that returned it.
    stored: Option<Vec<u8>>,
    register: Register,
    read_ms: Option<u64>,
    /// After a failed operation on the register: its message, and the time of the next attempt.
    register_failure: Option<(String, u64)>,
    change_ms: u64,
    pub(crate) watches: BTreeMap<String, Watch>,
    pub(crate) listing: Option<Listing>,
    list_retry: Retry,
    /// The names that this controller has proposed and not yet created, each with the time by which it must.
    pub(crate) proposed: BTreeMap<String, u64>,
    pub(crate) create_retry: Retry,
    pub(crate) waste: Waste,
    pub(crate) deficit: Sustained,
    pub(crate) surplus: Sustained,
    /// After a drain was undone: the reason, and the time before which no other begins.
    pub(crate) undone: Option<(String, u64)>,
}

impl Controller {
    /// Creates a controller. The seed must be random, because the names of machines are drawn from it.
    pub fn new(seed: u64) -> Self {
        Self { random: seed, ..Self::default() }
    }

    #[doc(hidden)]
    pub fn inject(&mut self, bug: Option<PoolBug>) {
        self.bug = bug;
    }

    /// Returns the jobs that are due. `now_ms` is a monotonic time that keeps counting while the process is paused.
    pub fn step(&mut self, now_ms: u64, survey: &Survey) -> Vec<Job> {
        let mut jobs = Vec::new();
        if std::mem::replace(&mut self.definition, survey.pool.version) != survey.pool.version {
            // The administrator may have corrected the provider.
            (self.create_retry, self.list_retry, self.undone, self.waste) = Default::default();
            self.watches.values_mut().for_each(|watch| watch.retry = Retry::default());
        }
        self.cluster = survey.cluster;
        if survey.pool.spec.paused {
            (self.deficit, self.surplus) = Default::default();
            self.watches.values_mut().for_each(|watch| (watch.down_ms, watch.vacated_ms) = (None, None));
            return jobs;
        }
        let has_ended = self.register.is_closed && survey.pool.version <= self.register.definition;
        if has_ended {
            self.change(now_ms, PoolChange::End { version: self.register.definition }, &mut jobs);
            return jobs;
        }
        let is_current = self.read_ms.is_some() && survey.pool.version >= self.register.definition;
        let mut needs_read = self.read_ms.is_none_or(|read_ms| now_ms >= read_ms + SETTLED_LIST_MS);
        if is_current {
            self.watch_members(now_ms, survey);
            self.create_machines(now_ms, survey, &mut jobs);
            needs_read |= self.follow_slots(now_ms, survey, &mut jobs);
            self.list(now_ms, survey, &mut jobs);
        }
        let may_retry = self.register_failure.as_ref().is_none_or(|(_, again_ms)| now_ms >= *again_ms);
        if may_retry && !self.is_running(&Running::Register) {
            let is_known = is_current && self.register_failure.is_none();
            let next = is_known.then(|| self.next_register(now_ms, survey, self.register.clone()));
            if let Some(next) = next.filter(|next| *next != self.register) {
                let next = encode(&Register { version: next.version + 1, ..next });
                jobs.push(self.start(now_ms, Running::Register, Action::Swap { expected: self.stored.clone(), next }));
            } else if needs_read || self.register_failure.is_some() {
                jobs.push(self.start(now_ms, Running::Register, Action::Read));
            }
        }
        let report = self.report(now_ms, survey);
        if survey.report.as_ref() != Some(&report) {
            self.change(now_ms, PoolChange::Report(report), &mut jobs);
        }
        jobs
    }

    /// Takes the result of a job.
    pub fn done(&mut self, now_ms: u64, id: u64, outcome: Outcome) {
        let Some((job, began_ms)) = self.running.remove(&id) else { return };
        let is_refused = matches!(outcome, Outcome::Refused(_));
        let error = match (&job, outcome) {
            (Running::Register, Outcome::Register(stored)) => self.take_register(now_ms, began_ms, stored).err(),
            (Running::List, Outcome::Machines(names)) => {
                self.listing = Some(Listing { began_ms, names: names.into_iter().collect() });
                self.list_retry = Retry::default();
                None
            }
            (_, Outcome::Failed(error) | Outcome::Refused(error)) => Some(error),
            (Running::Register | Running::List, _) => Some("the response has the wrong type".into()),
            _ => None,
        };
        match (job, error) {
            (Running::Register, error) => self.register_failure = error.map(|error| (error, now_ms + AGAIN_MS)),
            (Running::List, Some(error)) => self.list_retry.fail(now_ms, format!("cannot list its machines: {error}")),
            (Running::Change, Some(_)) => self.change_ms = now_ms + AGAIN_MS,
            (Running::List | Running::Change, None) => {}
            (Running::Create(name), error) => {
                if let Some(watch) = self.watches.get_mut(&name) {
                    watch.is_created = Some(error.is_none());
                    watch.is_refused = is_refused;
                }
                if let Some(error) = error {
                    self.create_retry.fail(now_ms, format!("cannot create a machine: {error}"));
                }
            }
            (Running::Delete(name) | Running::Member(name), Some(error)) => {
                let error = format!("cannot drain or delete {name}: {error}");
                self.watches.entry(name).and_modify(|watch| watch.retry.fail(now_ms, error));
            }
            (Running::Delete(name), None) => {
                let update = |watch: &mut Watch| (watch.deleted_ms, watch.retry) = (Some(now_ms), Retry::default());
                self.watches.entry(name).and_modify(update);
            }
            (Running::Member(name), None) => {
                self.watches.entry(name).and_modify(|watch| watch.retry = Retry::default());
            }
        }
    }

    fn take_register(&mut self, now_ms: u64, began_ms: u64, stored: Option<Vec<u8>>) -> Result<(), String> {
        let register = stored.as_deref().map(decode::<Register>).transpose();
        let register = register.map_err(|_| "its value is unreadable; a newer rialtod may have written it")?;
        let own = register.filter(|register| register.cluster == self.cluster);
        self.register = own.unwrap_or(Register { cluster: self.cluster, ..Register::default() });
        (self.stored, self.read_ms) = (stored, Some(began_ms));
        // A swap that failed may still take effect. Its slots are then freed like those of a controller that crashed.
        self.proposed.retain(|name, _| self.register.slots.contains_key(name));
        self.watches.retain(|name, _| self.register.slots.contains_key(name));
        for (name, slot) in &self.register.slots {
            let watch = self.watches.entry(name.clone()).or_insert_with(|| Watch {
                slot: *slot,
                state_ms: now_ms,
                window_ms: now_ms,
                down_ms: None,
                vacated_ms: None,
                idle_ms: None,
                has_worked: false,
                is_created: None,
                is_refused: false,
                deleted_ms: None,
                again_ms: 0,
                retry: Retry::default(),
            });
            if watch.slot.state != slot.state {
                (watch.state_ms, watch.again_ms, watch.retry) = (now_ms, 0, Retry::default());
            }
            if watch.slot.window_ms != slot.window_ms {
                watch.window_ms = now_ms;
            }
            watch.slot = *slot;
        }
        Ok(())
    }

    fn watch_members(&mut self, now_ms: u64, survey: &Survey) {
        for (name, watch) in &mut self.watches {
            let Some(member) = survey.members.get(name) else { continue };
            watch.down_ms = (member.has_joined && !member.is_up).then(|| watch.down_ms.unwrap_or(now_ms));
            watch.vacated_ms = member.is_vacated().then(|| watch.vacated_ms.unwrap_or(now_ms));
            watch.idle_ms = (member.is_up && !member.has_work).then(|| watch.idle_ms.unwrap_or(now_ms));
            if member.has_work && !std::mem::replace(&mut watch.has_worked, true) {
                self.waste = Waste::default();
            }
        }
    }

    /// Calls the provider, once, for each proposed slot that the register now has.
    fn create_machines(&mut self, now_ms: u64, survey: &Survey, jobs: &mut Vec<Job>) {
        let spec = &survey.pool.spec;
        for machine in self.register.names_in(State::Starting) {
            let Some((start_by_ms, invitation)) = self.proposed.remove(&machine).zip(spec.invitation_for(&machine))
            else {
                continue;
            };
            let (job, ttl_ms) = (Running::Create(machine.clone()), spec.join_timeout_ms);
            jobs.push(self.start(now_ms, job, Action::Create { machine, invitation, ttl_ms, start_by_ms }));
        }
    }

    /// Starts the jobs that the states of the slots call for. Returns whether one waits for a fresh read.
    fn follow_slots(&mut self, now_ms: u64, survey: &Survey, jobs: &mut Vec<Job>) -> bool {
        let is_fresh = self.read_ms.is_some_and(|read_ms| now_ms < read_ms + FRESH_MS);
        let (mut due, mut needs_read) = (Vec::new(), false);
        for (name, watch) in self.watches.iter().filter(|(_, watch)| watch.retry.is_due(now_ms)) {
            let member = survey.members.get(name).filter(|member| !member.has_departed);
            let action = match (watch.slot.state, member) {
                (state @ (State::Draining | State::Resuming), Some(member)) => {
                    let on = state == State::Draining;
                    let is_due = member.is_up && member.is_draining != on;
                    needs_read |= is_due && !is_fresh;
                    (is_due && is_fresh).then_some(Action::Drain { peer: member.peer, on })
                }
                // A machine that was down may have come back with a volume that the ledger lacked.
                (State::Deleting, Some(member)) => {
                    (!self.is_kept(member) && !member.is_controller).then_some(Action::Remove { peer: member.peer })
                }
                (State::Deleting, None) => {
                    // After a deletion, only a later list is a reason for another.
                    let is_left = |deleted_ms: u64| {
                        let list = self.listing.as_ref();
                        list.is_some_and(|list| list.began_ms >= deleted_ms + BUSY_LIST_MS && list.names.contains(name))
                    };
                    watch.deleted_ms.is_none_or(is_left).then(|| Action::Delete { machine: name.clone() })
                }
                _ => None,
            };
            let is_busy = [Running::Delete, Running::Member].iter().any(|job| self.is_running(&job(name.clone())));
            let is_due = |action: &Action| matches!(action, Action::Delete { .. }) || now_ms >= watch.again_ms;
            due.extend(action.filter(|action| !is_busy && is_due(action)).map(|action| (name.clone(), action)));
        }
        let busy = self.running.values().filter(|(job, _)| matches!(job, Running::Delete(_) | Running::Member(_)));
        for (name, action) in due.into_iter().take(CALLS_MAX.saturating_sub(busy.count())) {
            self.watches.entry(name.clone()).and_modify(|watch| watch.again_ms = now_ms + AGAIN_MS);
            let job =
                if matches!(action, Action::Delete { .. }) { Running::Delete(name) } else { Running::Member(name) };
            jobs.push(self.start(now_ms, job, action));
        }
        needs_read
    }

    /// Lists the machines regularly, and whenever the list could free a slot.
    fn list(&mut self, now_ms: u64, survey: &Survey, jobs: &mut Vec<Job>) {
        let is_due = self.listing.as_ref().is_none_or(|listing| {
            let is_missed = |at_ms: u64| listing.began_ms < at_ms && at_ms <= now_ms;
            let has_news = self.watches.values().any(|watch| {
                let is_open = matches!(watch.slot.state, State::Starting | State::Doubtful | State::Deleting);
                let window_end_ms = Some(watch.window_ms + watch.slot.window_ms).filter(|_| is_open);
                [watch.deleted_ms, watch.down_ms, window_end_ms].into_iter().flatten().any(is_missed)
            });
            let is_busy = self.watches.values().any(|watch| match watch.slot.state {
                State::Deleting => watch.deleted_ms.is_some(),
                _ => watch.is_created == Some(true) && watch.slot.window_ms > 0,
            });
            let is_lately_down = |down_ms: u64| now_ms < down_ms + survey.pool.spec.join_timeout_ms;
            let has_down = self.watches.values().any(|watch| watch.down_ms.is_some_and(is_lately_down));
            let interval_ms = match () {
                () if has_news || survey.pool.is_being_removed() && self.watches.is_empty() => AGAIN_MS,
                () if has_down => DOWN_LIST_MS,
                () if is_busy => BUSY_LIST_MS,
                () => SETTLED_LIST_MS,
            };
            now_ms >= listing.began_ms + interval_ms
        });
        if is_due && self.list_retry.is_due(now_ms) && !self.is_running(&Running::List) {
            jobs.push(self.start(now_ms, Running::List, Action::List));
        }
    }

    fn report(&self, now_ms: u64, survey: &Survey) -> PoolReport {
        let (register, mut report) = (&self.register, PoolReport::default());
        let is_member = |name: &String| survey.members.get(name).is_some_and(|one| one.has_joined && !one.has_departed);
        let outside = register.slots.keys().filter(|name| !is_member(name));
        let (starting, deleting): (Vec<_>, Vec<_>) =
            outside.partition(|name| register.state(name) == Some(State::Starting));
        (report.starting, report.deleting) = (starting.len() as u32, deleting.len() as u32);
        let is_full = register.slots.len() as u32 >= survey.pool.bounds().1;
        let is_failing =
            !self.create_retry.is_due(now_ms) || self.waste.pauses(now_ms) || self.list_retry.error.is_some();
        report.is_exhausted = is_failing || is_full && starting.is_empty();
        if let Some((error, _)) = &self.register_failure {
            report.add_problem(&format!("it cannot change its size without the lock group: {error}"));
        }
        report.misfits.clone_from(&survey.misfits);
        if self.waste.pauses(now_ms) {
            report.add_problem(
                "it rents nothing for six hours, because its last machines never ran a task; correct the provider, \
                 and run `rialto pool update`",
            );
        }
        if survey.pool.version < register.definition {
            report.add_problem("it waits for its newest definition; if that was lost, run `rialto pool update`");
        }
        let retries =
            [&self.create_retry, &self.list_retry].into_iter().chain(self.watches.values().map(|one| &one.retry));
        let undone = self.undone.iter().filter(|(_, until_ms)| now_ms < *until_ms).map(|(why, _)| why);
        let errors = retries.filter_map(|retry| retry.error.as_ref()).chain(&survey.mismatch).chain(undone);
        errors.for_each(|error| report.add_problem(error));
        let is_over = register.slots.len() as u32 > survey.pool.bounds().1;
        for (name, member) in survey.members.iter().filter(|(_, member)| !member.has_departed) {
            let idle_ms = self.watches.get(name).and_then(|watch| watch.idle_ms);
            let is_idle = idle_ms.is_some_and(|since_ms| now_ms >= since_ms + survey.pool.spec.idle_ms);
            let is_unneeded = is_idle && register.slots.len() as u32 > survey.pool.bounds().0;
            if let Some(volume) = &member.volume
                && (is_over || is_unneeded || !member.is_up || register.state(name) == Some(State::Deleting))
            {
                report.add_problem(&format!(
                    "{name} is not deleted, because {volume}; move or release a named volume, or drain the machine to \
                     give up an anonymous one"
                ));
            }
        }
        report
    }

    fn change(&mut self, now_ms: u64, change: PoolChange, jobs: &mut Vec<Job>) {
        if now_ms >= self.change_ms && !self.is_running(&Running::Change) {
            jobs.push(self.start(now_ms, Running::Change, Action::Change(change)));
        }
    }

    fn start(&mut self, now_ms: u64, job: Running, action: Action) -> Job {
        self.last_id += 1;
        self.running.insert(self.last_id, (job, now_ms));
        Job { id: self.last_id, action }
    }

    fn is_running(&self, job: &Running) -> bool {
        self.running.values().any(|(running, _)| running == job)
    }

    pub(crate) fn creations(&self) -> usize {
        self.running.values().filter(|(job, _)| matches!(job, Running::Create(_))).count()
    }

    /// Draws the number of a machine with SplitMix64.
    pub(crate) fn draw(&mut self) -> u32 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 32) as u32
    }
}
