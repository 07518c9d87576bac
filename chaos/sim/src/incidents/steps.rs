//! The operator's commands, and the second step of an incident.

use std::sync::Arc;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::{ClientRequest, Request, ServiceAction};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::{AppSpec, RolloutCommand};
use rialto_protocol::steward::drain::{DrainChange, Ending};
use rialto_protocol::view::TaskFilter;

use super::releases::{APP, Release, VERSION, WEB, one_of};
use super::results::Watched;
use super::stops::{Notice, planned};
use super::success::Goal;
use super::truth::{TICK_MS, Task};
use super::{IncidentBug, Trial};
use crate::invariants::RESULTS_END;
use crate::invariants::settles::{honest, look};

const AUTHOR: &str = "operator";
/// How long a client waits for a response, in ms.
const RESPONSE_MS: u64 = 3_000;
/// How long an obstacle must last before a daemon records that its drain has failed, in ms.
const OBSTACLE_MS: u64 = 2_000;

/// What an operator does after a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    RestartApp,
    RestartService,
    RestartTask,
    RollBackApp,
    RollBackService,
    Scale,
    PauseResume,
    StopStart,
    Drain,
    /// Another deploy at the same peer: a fix, another bad release, or a change of another service.
    Deploy,
    /// Such a deploy at another peer.
    DeployElsewhere,
    StewardDies,
}

impl Step {
    pub const ALL: [Step; 12] = [
        Step::RestartApp,
        Step::RestartService,
        Step::RestartTask,
        Step::RollBackApp,
        Step::RollBackService,
        Step::Scale,
        Step::PauseResume,
        Step::StopStart,
        Step::Drain,
        Step::Deploy,
        Step::DeployElsewhere,
        Step::StewardDies,
    ];
}

/// A command that changes the app.
enum Command {
    Deploy(AppSpec),
    /// Rolls the app back to the change with this ID.
    RollBack(String),
    /// Restarts one service, or all.
    Restart(Option<String>),
    Rollout(RolloutCommand),
    Scale(u32),
    Services(ServiceAction),
}

impl Command {
    fn request(&self, change: ChangeId) -> ClientRequest {
        let author = AUTHOR.to_string();
        let app = APP.to_string();
        let web = Some(WEB.to_string());

        let request = match self {
            Command::Deploy(spec) => Request::Deploy { change, author, app, spec: spec.clone() },
            Command::RollBack(to) => Request::Rollback { change, author, app, to: to.clone() },
            Command::Restart(service) => Request::Renew { change, author, app, service: service.clone() },
            Command::Rollout(word) => Request::Rollout { change, author, app, service: web, word: *word },
            Command::Scale(replicas) => Request::Scale { change, author, app, service: web, replicas: *replicas },
            Command::Services(action) => {
                let scope = Scope::administrator(AUTHOR);
                return ClientRequest::Services { scope, change, app, action: action.clone() };
            }
        };
        request.into()
    }

    /// What the command announces, given the app's definition before and after it.
    fn notices(&self, before: Option<&AppSpec>, after: &AppSpec) -> Vec<Notice> {
        match self {
            // The user sees the plan of the file, and not of what the peer makes of it.
            Command::Deploy(spec) => planned(before, spec),
            Command::Restart(Some(service)) => vec![Notice::Restart { service: service.clone() }],
            Command::Restart(None) => {
                after.services.keys().cloned().map(|service| Notice::Restart { service }).collect()
            }
            _ => planned(before, after),
        }
    }

    /// What the command's success means. A pause and a resume have no result.
    fn goal(&self, before: Option<Arc<AppSpec>>, after: Arc<AppSpec>) -> Option<Goal> {
        match self {
            Command::Deploy(_) | Command::RollBack(_) => Some(Goal::Definition { before, after, is_whole: true }),
            Command::Rollout(RolloutCommand::Back) => Some(Goal::Definition { before, after, is_whole: false }),
            Command::Rollout(_) => None,
            Command::Restart(_) => Some(Goal::Restart { before: before?, after }),
            Command::Scale(_) | Command::Services(_) => Some(Goal::Size { before: before?, after }),
        }
    }
}

impl Trial<'_> {
    /// Performs the second step. `at` is the peer that took the release. Returns whether the cluster accepted it.
    pub(super) fn take_step(&mut self, step: Step, release: Release, at: usize) -> bool {
        let peer = self.working_peer(None);
        match step {
            Step::RestartApp => self.give(peer, &Command::Restart(None)),
            Step::RestartService => self.give(peer, &Command::Restart(Some(WEB.into()))),
            Step::RestartTask => self.restart_task(),
            Step::RollBackApp => self.roll_back(peer),
            Step::RollBackService => self.give(peer, &Command::Rollout(RolloutCommand::Back)),
            Step::Scale => {
                let sizes = if self.state.policy.replicas == 1 { [2, 3, 3] } else { [1, 2, 4] };
                let replicas = one_of(&mut self.rng, sizes);
                self.give(peer, &Command::Scale(replicas))
            }
            Step::PauseResume => self.give_pair(
                peer,
                &Command::Rollout(RolloutCommand::Pause),
                &Command::Rollout(RolloutCommand::Resume),
            ),
            Step::StopStart => {
                let service = self.rng.chance(0.5).then(|| WEB.to_string());
                let stop = Command::Services(ServiceAction::Stop { service: service.clone() });
                self.give_pair(peer, &stop, &Command::Services(ServiceAction::Start { service }))
            }
            Step::Drain => self.drain_machine(),
            Step::Deploy => {
                let same = if self.world.machines[at].answers() { at } else { peer };
                self.deploy_again(same, release)
            }
            Step::DeployElsewhere => {
                let other = self.working_peer(Some(at));
                self.deploy_again(other, release)
            }
            Step::StewardDies => self.kill_steward(peer),
        }
    }

    /// A peer that answers, other than `except`. If there is none, the machines come back first.
    pub(super) fn working_peer(&mut self, except: Option<usize>) -> usize {
        loop {
            let peers: Vec<usize> = honest(self.world).filter(|at| Some(*at) != except).collect();
            if let Some(peer) = self.rng.pick(&peers) {
                return *peer;
            }
            self.end_faults();
        }
    }

    /// Deploys a release. Returns whether the peer accepted it.
    pub(super) fn deploy_release(&mut self, at: usize, release: Release, version: u32) -> bool {
        let mut spec = self.state.policy.app(release, version);
        if self.state.bug == Some(IncidentBug::RestartUnplanned) {
            spec.services.values_mut().for_each(|service| service.restarts = version);
        }
        self.give(at, &Command::Deploy(spec))
    }

    /// Rolls the app back to its first release.
    pub(super) fn roll_back(&mut self, at: usize) -> bool {
        let Some(first) = self.state.changes.first() else { return false };
        let command = Command::RollBack(first.id.clone());
        self.give(at, &command)
    }

    fn deploy_again(&mut self, at: usize, release: Release) -> bool {
        match self.rng.below(3) {
            0 => self.deploy_release(at, Release::Good, 3),
            1 => self.deploy_release(at, Release::Crashes, 3),
            _ => {
                let mut spec = self.state.policy.app(release, 2);
                if let Some(cache) = spec.services.get_mut("cache") {
                    cache.environment.insert(VERSION.into(), "3".into());
                }
                self.give(at, &Command::Deploy(spec))
            }
        }
    }

    /// Gives a command, and a while later the one that undoes it.
    fn give_pair(&mut self, at: usize, first: &Command, second: &Command) -> bool {
        if !self.give(at, first) {
            return false;
        }
        let pause_ms = self.rng.between(200, 10_000);
        self.watch_for(pause_ms);

        let peer = self.working_peer(None);
        self.give(peer, second)
    }

    /// Gives a command to a peer, and waits for its response. Returns `false` if the peer refuses it.
    fn give(&mut self, at: usize, command: &Command) -> bool {
        let change = ChangeId(self.rng.bytes());
        let asked_ms = self.world.now_ms();
        let definition = |trial: &Self| look(trial.world, at).and_then(|view| view.app_spec(APP));

        // A peer edits its document at once, so no other change can come between the two definitions.
        let before = definition(self);
        let ticket = self.submit_request(at, command.request(change));
        let Some(after) = definition(self) else { return false };

        // The command takes effect before its response arrives, so the observer must know of it by then.
        let notices = command.notices(before.as_deref(), &after);
        let notices_before = self.state.consent.notices.len();
        let changes_before = self.state.changes.len();
        let consent = &mut self.state.consent;
        consent.notices.extend(notices.into_iter().map(|notice| (asked_ms, notice)));
        consent.has_resumed |= matches!(command, Command::Rollout(RolloutCommand::Resume));
        consent.had_one_replica |= after.services.get(WEB).is_some_and(|web| web.replicas == 1);
        self.state.definitions.push((asked_ms, Arc::clone(&after)));
        let goal = command.goal(before, after);
        self.state.changes.extend(goal.map(|goal| Watched::new(change.hex(), goal, asked_ms)));

        let response = self.await_response(ticket);
        match &response {
            Some(Ok(Reply::Changed { changed: true, .. })) => {
                self.state.changes[changes_before..].iter_mut().for_each(|watched| watched.is_acknowledged = true);
            }
            // The command has changed nothing, so it has no result, and nothing may stop for it.
            Some(_) => {
                self.state.changes.truncate(changes_before);
                self.state.consent.notices.truncate(notices_before);
            }
            None => {}
        }
        !matches!(response, Some(Err(_)))
    }

    fn submit_request(&mut self, at: usize, request: ClientRequest) -> u64 {
        self.state.tickets += 1;
        self.world.trace.line(self.world.now_us, || format!("** the operator asks m{at}: {request:?}"));
        self.world.submit(at, self.state.tickets, request);
        self.state.tickets
    }

    /// Returns the reply or the refusal, or `None` if the peer does not respond in time.
    fn await_response(&mut self, ticket: u64) -> Option<Result<Reply, String>> {
        for _ in 0..RESPONSE_MS / TICK_MS {
            if let Some(position) = self.world.answers.iter().position(|answer| answer.ticket == ticket) {
                let answer = self.world.answers.remove(position)?;
                return Some(answer.reply.map_err(|refusal| refusal.to_string()));
            }
            self.watch_for(TICK_MS);
        }
        None
    }

    /// Draws a task of `web` whose daemon answers.
    fn any_server(&mut self) -> Option<Task> {
        let is_there = |task: &&Task| !task.is_gone && self.world.machines[task.machine].answers();
        let tasks: Vec<Task> = self.state.truth.tasks_of(WEB).filter(is_there).cloned().collect();
        self.rng.pick(&tasks).cloned()
    }

    fn restart_task(&mut self) -> bool {
        let Some(task) = self.any_server() else { return false };
        self.state.consent.notices.push((self.world.now_ms(), Notice::Task(task.claim)));

        let ticket = self.submit_request(task.machine, Request::Restart(task.claim).into());
        !matches!(self.await_response(ticket), Some(Err(_)))
    }

    /// Drains a machine, if possible one with a task of `web`.
    fn drain_machine(&mut self) -> bool {
        let machine = match self.any_server() {
            Some(task) => task.machine,
            None => self.working_peer(None),
        };
        let asked_ms = self.world.now_ms();
        let goal = self.drain_goal(machine);
        self.state.consent.notices.push((asked_ms, Notice::Drain(machine)));
        self.state.drained = Some(machine);

        let ticket = self.submit_request(machine, Request::Drain { on: true }.into());
        let response = self.await_response(ticket);

        let peer = self.world.machines[machine].id;
        let id = look(self.world, machine).and_then(|view| view.latest_drain(&peer));
        if let Some(id) = id {
            let mut watched = Watched::new(id, goal, asked_ms);
            watched.is_acknowledged = matches!(response, Some(Ok(_)));
            self.state.changes.push(watched);
        } else if matches!(response, Some(Ok(_))) && self.state.truth.is_calm_since(asked_ms) {
            self.violate(RESULTS_END, format!("the drain of m{machine} has no result"));
        }
        !matches!(response, Some(Err(_)))
    }

    /// What a drain that begins now must hand over.
    fn drain_goal(&self, machine: usize) -> Goal {
        let mut served = Vec::new();
        let Some(view) = look(self.world, machine) else { return Goal::Drain { machine, served } };
        let app = view.app_spec(APP).unwrap_or_default();

        // A task that is being stopped has left the load balancing a second before its container shows anything.
        let rows = view.tasks(&TaskFilter::default()).into_iter();
        let running: Vec<String> = rows.filter(|row| row.state == "running").filter_map(|row| row.claim).collect();

        for task in self.state.truth.tasks.iter().filter(|task| task.machine == machine && task.works()) {
            // A task that the release has removed needs no successor.
            if let Some(spec) = app.services.get(&task.id.service)
                && running.contains(&task.claim.hex())
            {
                served.push((task.id.clone(), spec.stable_after_ms()));
            }
        }
        Goal::Drain { machine, served }
    }

    /// Records the end of the drain once it has a verdict, as a worker of the drained machine's daemon does.
    pub(super) fn record_drain(&mut self) {
        let obstructed_ms = self.state.obstructed_ms.take();
        let Some(machine) = self.state.drained.filter(|at| self.world.machines[*at].answers()) else { return };
        let Some(drain) = look(self.world, machine).and_then(|view| view.open_drain()) else { return };
        let Some(end) = drain.verdict else { return };

        // An obstacle that blames no task may only show that the view lags.
        let now_ms = self.world.now_ms();
        let since_ms = obstructed_ms.unwrap_or(now_ms);
        if end.ending == Ending::Failed && end.blame.is_none() && now_ms < since_ms + OBSTACLE_MS {
            self.state.obstructed_ms = Some(since_ms);
            return;
        }
        self.submit_request(machine, ClientRequest::Drain(DrainChange::End { id: drain.id, end }));
    }

    /// Ends the drain, if there is one.
    pub(super) fn end_drain(&mut self) {
        if let Some(machine) = self.state.drained.take() {
            let ticket = self.submit_request(machine, Request::Drain { on: false }.into());
            self.await_response(ticket);
        }
    }

    /// Cuts the power of the machine that `at` takes for the app's steward.
    fn kill_steward(&mut self, at: usize) -> bool {
        let steward = look(self.world, at).and_then(|view| view.steward(APP));
        let Some(machine) = steward.and_then(|steward| self.world.machine_of(&steward)) else { return false };

        self.state.truth.has_faults = true;
        self.crash(machine, true);
        true
    }
}
