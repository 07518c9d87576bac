//! A simulated framework. It submits named tasks and resizes groups, stores each result before it acknowledges it, and
//! changes its peer when that fails. Its stored jobs survive a restart of its process.

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_protocol::api::FrameworkEvent;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::framework::{Call, GroupRequest, NamedTask, Outcome, Refusal};
use rialto_protocol::model::ServiceSpec;

use crate::invariants::settles;
use crate::test_cluster::service;
use crate::{SimRng, World};

/// The framework's name.
pub(super) const NAME: &str = "jobs";
/// The tickets of its requests start here.
const TICKET_FIRST: u64 = 1 << 62;
/// The ticket of requests whose response is ignored.
const IGNORED: u64 = u64::MAX;
/// How long it waits for a response or for an unknown cursor, in ms.
const TIMEOUT_MS: u64 = 8_000;
/// The failover timeout, in ms. It outlasts every fault.
const FAILOVER_MS: u64 = 3_600_000;

/// A task that the framework has created.
#[derive(Debug, Default)]
pub(super) struct Job {
    /// The task to submit. `None` for a worker of a group.
    task: Option<NamedTask>,
    /// Whether the API has promised to run it.
    pub is_accepted: bool,
    /// The final events that it has had. The API may repeat one.
    pub ends: Vec<FrameworkEvent>,
}

/// The state that a restart of the process loses.
#[derive(Debug, Default)]
struct Process {
    /// Its peer, and the run of that peer's daemon.
    peer: Option<(usize, u64)>,
    epoch: Option<u64>,
    cursor: Option<String>,
    acknowledged: Option<String>,
    /// The calls without a response, each with the time at which it was sent in ms.
    calls: BTreeMap<u64, (Call, u64)>,
    /// The last time at which its peer knew its cursor, in ms.
    read_ms: u64,
}

/// A program that manages its own tasks.
#[derive(Debug)]
pub(crate) struct Driver {
    rng: SimRng,
    process: Process,
    pub(super) jobs: BTreeMap<String, Job>,
    next_ticket: u64,
    /// Whether the framework had disappeared at some point.
    pub(super) was_closed: bool,
}

fn template(command: &[&str]) -> Arc<ServiceSpec> {
    Arc::new(ServiceSpec { command: command.iter().map(|word| word.to_string()).collect(), ..service(0, 5) })
}

fn request(call: Call) -> Request {
    Request::Framework { name: NAME.into(), call }
}

impl Driver {
    pub(super) fn new(seed: u64) -> Self {
        let rng = SimRng::new(seed, "framework");
        Self { rng, process: Process::default(), jobs: BTreeMap::new(), next_ticket: TICKET_FIRST, was_closed: false }
    }

    /// Returns the framework of a seed of the random workload, if it has one.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        SimRng::new(seed, "has a framework").chance(0.15).then(|| Self::new(seed))
    }

    pub(super) fn peer(&self) -> Option<usize> {
        self.process.peer.map(|(machine, _)| machine)
    }

    /// Kills the process. Its successor takes the framework over.
    pub(super) fn restart(&mut self) {
        self.process = Process::default();
    }

    fn send(&mut self, world: &mut World, call: Call) {
        let Some(peer) = self.peer() else { return };
        self.next_ticket += 1;
        self.process.calls.insert(self.next_ticket, (call.clone(), world.now_ms()));
        world.ask(peer, self.next_ticket, request(call));
    }

    /// Handles responses and events, and repeats what has not succeeded.
    pub(crate) fn poll(&mut self, world: &mut World) {
        self.take_responses(world);
        let Some(peer) = self.connect(world) else { return };
        let Some(epoch) = self.process.epoch else {
            if self.process.calls.is_empty() {
                self.send(world, Call::Open { failover_ms: FAILOVER_MS, priority: None, epoch: None, driver: None });
            }
            return;
        };
        if !world.machines[peer].answers() {
            return;
        }
        world.ask(peer, IGNORED, request(Call::Touch));
        self.read_events(world, peer);
        // A task that is acknowledged while its submission is in transit would run again.
        if !self.process.calls.is_empty() {
            return;
        }
        let unsent = self.jobs.values().filter(|job| !job.is_accepted && job.ends.is_empty());
        let tasks: Vec<NamedTask> = unsent.filter_map(|job| job.task.clone()).take(100).collect();
        if !tasks.is_empty() {
            self.send(world, Call::Submit { epoch, tasks });
        } else if let Some(cursor) =
            self.process.cursor.clone().filter(|one| Some(one) != self.process.acknowledged.as_ref())
        {
            self.send(world, Call::Ack { epoch, cursor });
        }
    }

    /// Keeps its peer, or chooses another. A call that it abandons at a running peer may still take effect, so it
    /// begins a new epoch then.
    fn connect(&mut self, world: &World) -> Option<usize> {
        let is_late = self.process.calls.values().any(|(_, sent_ms)| sent_ms + TIMEOUT_MS < world.now_ms());
        if let Some((machine, process)) = self.process.peer {
            let is_up = world.machines[machine].is_up() && world.machines[machine].process == process;
            if is_up && !is_late {
                return Some(machine);
            }
            self.process.epoch = self.process.epoch.filter(|_| !is_up);
        }
        self.process.calls.clear();
        let up: Vec<usize> = settles::honest(world).collect();
        self.process.peer = self.rng.pick(&up).map(|machine| (*machine, world.machines[*machine].process));
        self.process.read_ms = world.now_ms();
        self.peer()
    }

    fn take_responses(&mut self, world: &mut World) {
        let is_own = |ticket: u64| (TICKET_FIRST..=self.next_ticket).contains(&ticket);
        let (own, others) = std::mem::take(&mut world.answers).into_iter().partition(|one| is_own(one.ticket));
        world.answers = others;
        world.answers.retain(|answer| answer.ticket != IGNORED);
        for answer in own {
            let (Some((call, _)), Ok(Reply::Framework(outcome))) =
                (self.process.calls.remove(&answer.ticket), answer.reply)
            else {
                continue;
            };
            match (call, outcome) {
                (Call::Open { .. }, Outcome::Accepted { epoch, .. }) => self.process.epoch = Some(epoch),
                (Call::Submit { tasks, .. }, Outcome::Accepted { .. }) => {
                    tasks.into_iter().for_each(|task| self.jobs.entry(task.id).or_default().is_accepted = true);
                }
                (Call::Group { .. }, Outcome::Accepted { workers, .. }) => {
                    workers.into_iter().for_each(|id| self.jobs.entry(id).or_default().is_accepted = true);
                }
                (Call::Ack { cursor, .. }, Outcome::Accepted { .. }) => self.process.acknowledged = Some(cursor),
                (Call::Kill { .. }, Outcome::Refused(Refusal::NotFound(_))) => {}
                (_, Outcome::Refused(Refusal::NotFound(_))) => (self.process.epoch, self.was_closed) = (None, true),
                (_, Outcome::Refused(Refusal::StaleEpoch { .. } | Refusal::TimedOut)) => self.process.epoch = None,
                _ => {}
            }
        }
    }

    fn read_events(&mut self, world: &World, peer: usize) {
        let Some(view) = settles::look(world, peer) else { return };
        let events = match view.framework_events(NAME, self.process.cursor.as_deref(), 500) {
            Ok(page) => {
                self.process.cursor = Some(page.cursor);
                page.events
            }
            Err(Refusal::CursorUnknown) if world.now_ms() < self.process.read_ms + TIMEOUT_MS => return,
            Err(_) => {
                let Ok(listing) = view.framework(NAME) else { return };
                self.process.cursor = Some(listing.summary.cursor);
                listing.tasks
            }
        };
        self.process.read_ms = world.now_ms();
        for event in events {
            let job = self.jobs.entry(event.id.clone()).or_default();
            job.is_accepted = true;
            job.ends.extend(event.finished.then_some(event));
        }
    }

    /// Adds random work, or ends some.
    pub(crate) fn act(&mut self, world: &mut World) {
        let (rng, epoch) = (&mut self.rng, self.process.epoch);
        match (rng.below(10), epoch) {
            (0..2, Some(epoch)) => {
                let mut request = GroupRequest::default();
                let is_gang = rng.chance(0.4);
                (request.epoch, request.want, request.gang) = (epoch, rng.below(5) as u32, Some(is_gang));
                request.template = Some(template(&["forever"]));
                self.send(world, Call::Group { name: if is_gang { "ranks" } else { "workers" }.into(), request });
            }
            (2, Some(_)) => {
                let unfinished = self.unfinished();
                if let Some(id) = self.rng.pick(&unfinished).cloned() {
                    self.send(world, Call::Kill { epoch, id, grace_ms: Some(200) });
                }
            }
            _ => {
                for _ in 0..rng.between(1, 8) {
                    let mut task = NamedTask::default();
                    (task.id, task.template) = (format!("t{}", self.jobs.len()), Some(template(&["true"])));
                    task.command = match rng.below(8) {
                        0 => vec!["fail".into(), "3".into()],
                        1 => vec!["forever".into()],
                        2..5 => vec!["sleep".into(), rng.exponential(2_000).to_string()],
                        _ => Vec::new(),
                    };
                    self.jobs.insert(task.id.clone(), Job { task: Some(task), ..Job::default() });
                }
            }
        }
        self.poll(world);
    }

    /// The ids of the tasks that have not ended.
    pub(super) fn unfinished(&self) -> Vec<String> {
        self.jobs.iter().filter(|(_, job)| job.ends.is_empty()).map(|(id, _)| id.clone()).collect()
    }

    /// Kills the tasks that never end by themselves.
    pub(super) fn kill_endless(&mut self, world: &mut World) {
        let is_endless = |job: &Job| job.task.as_ref().is_none_or(|task| task.command == ["forever"]);
        let ids = self.unfinished().into_iter().filter(|id| is_endless(&self.jobs[id]) && self.jobs[id].is_accepted);
        if let Some(epoch) = self.process.epoch.filter(|_| self.process.calls.is_empty()) {
            for id in ids.collect::<Vec<_>>() {
                self.send(world, Call::Kill { epoch: Some(epoch), id, grace_ms: None });
            }
        }
    }

    /// Closes the framework at a peer that shows it as open, as `rialto framework rm` does. Returns whether one does.
    pub(crate) fn close(&mut self, world: &mut World) -> bool {
        let shows_open = |at: &usize| settles::look(world, *at).is_some_and(|view| view.framework(NAME).is_ok());
        let open: Vec<usize> = settles::honest(world).filter(shows_open).collect();
        self.rng.pick(&open).into_iter().for_each(|at| world.ask(*at, IGNORED, request(Call::Close { epoch: None })));
        !open.is_empty()
    }
}
