//! The async task that drives a replica: it passes jobs, ticks and disk acknowledgements in, and performs the outputs.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use rialto_locks::consensus::TICK_MS;
use rialto_locks::kv::{Applied, RequestError};
use rialto_locks::replica::Integrity;
use rialto_locks::{Config, Input, KeySpace, Output, Replica};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::log::{Log, LogCommand, LogError, set_aside};
use crate::spaces::OpenSpaces;
use crate::{Group, GroupStatus, INBOX_MAX, Job, Settings, Transport};

/// The maximum number of jobs that the replica handles between two flushes.
const ROUND_MAX: usize = 512;
/// The delay between attempts to reopen a log that could not be written.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

type Reply = oneshot::Sender<Result<Applied, RequestError>>;

/// Opens the log and starts this node's replica. The replica stops when `closing` is cancelled.
pub fn start(settings: Settings, carry: Arc<dyn Transport>, closing: CancellationToken) -> Result<Group, LogError> {
    let (replica, commands, written) = restore(&settings)?;
    let (jobs, inbox) = mpsc::channel(INBOX_MAX);
    let (publish, told) = watch::channel(GroupStatus::default());
    let (space, mut spaces) = (KeySpace::default(), OpenSpaces::new());
    let (revisions, slots) = spaces.open(space.clone(), replica.store());
    let (report, integrity) = watch::channel(Integrity::default());
    let group = Group { jobs, told, space, revisions, slots, is_client: false, integrity, carry: carry.clone() };
    let mut driver = Driver {
        settings,
        replica,
        commands,
        carry,
        publish,
        spaces,
        report,
        waiting: HashMap::new(),
        last_ticket: 0,
        began: Instant::now(),
        lost: Vec::new(),
    };
    driver.publish();
    tokio::spawn(driver.live(inbox, written, closing));
    Ok(group)
}

/// Acknowledgements from the log thread: the epoch and the number of the last write that is on disk.
type Written = mpsc::UnboundedReceiver<(u64, u64)>;

/// Restores the replica from its log and starts the log thread.
fn restore(settings: &Settings) -> Result<(Replica, Sender<LogCommand>, Written), LogError> {
    let (log, epoch, saved) = Log::open(&settings.folder)?;
    let config = Config { node: settings.node, epoch, seed: settings.seed };
    let damaged = |error: rialto_locks::consensus::Damaged| LogError::Damaged(error.to_string());
    let replica = Replica::restore(config, &saved).map_err(damaged)?;
    let (commands, to_write) = std::sync::mpsc::channel();
    let (done, written) = mpsc::unbounded_channel();
    log.start(to_write, done);
    Ok((replica, commands, written))
}

/// Restores the replica after a failed write. A damaged log is set aside if another replica has a copy.
fn reopen(settings: &Settings, has_copy: bool) -> Result<(Replica, Sender<LogCommand>, Written), LogError> {
    match Log::check_writable(&settings.folder) {
        Err(error @ LogError::Damaged(_)) if has_copy => {
            let kept = set_aside(&settings.folder)?;
            tracing::warn!("{error}; it is kept as {}, and the leader supplies its content again", kept.display());
        }
        other => other?,
    }
    restore(settings)
}

struct Driver {
    settings: Settings,
    replica: Replica,
    commands: Sender<LogCommand>,
    carry: Arc<dyn Transport>,
    publish: watch::Sender<GroupStatus>,
    spaces: OpenSpaces,
    report: watch::Sender<Integrity>,
    /// The response channels of pending requests, by ticket.
    waiting: HashMap<u64, Reply>,
    last_ticket: u64,
    began: Instant,
    /// Nodes for which the transport dropped a message.
    lost: Vec<u64>,
}

impl Driver {
    async fn live(mut self, mut inbox: mpsc::Receiver<Job>, mut written: Written, closing: CancellationToken) {
        loop {
            tokio::select! {
                () = self.run(&mut inbox, &mut written) => {}
                () = closing.cancelled() => return,
            }
            tokio::select! {
                again = self.recover(&mut inbox) => written = again,
                () = closing.cancelled() => return,
            }
        }
    }

    /// Runs until a write to the log fails.
    async fn run(&mut self, inbox: &mut mpsc::Receiver<Job>, written: &mut Written) {
        let mut ticks = interval(Duration::from_millis(TICK_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut jobs = Vec::with_capacity(ROUND_MAX);
        let mut rests_until_ms = None;
        loop {
            tokio::select! {
                number = written.recv() => match number {
                    Some((epoch, number)) => self.input(Input::Persisted { epoch, number }),
                    None => return,
                },
                _ = inbox.recv_many(&mut jobs, ROUND_MAX), if !inbox.is_closed() => {
                    jobs.drain(..).for_each(|job| self.perform(job));
                }
                // A node outside the group with no pending request needs no ticks.
                _ = ticks.tick(), if self.takes_part() => self.input(Input::Tick),
            }
            self.flush();
            if std::mem::replace(&mut rests_until_ms, self.replica.rests_until_ms()) != rests_until_ms {
                match rests_until_ms {
                    Some(until_ms) => ticks.reset_at((self.began + Duration::from_millis(until_ms)).into()),
                    None => ticks.reset(),
                }
            }
        }
    }

    /// Waits until the log is writable again, then restores the replica from it, as after a crash. Meanwhile the node
    /// reports that it is not in the group, so that clients use other nodes.
    async fn recover(&mut self, inbox: &mut mpsc::Receiver<Job>) -> Written {
        self.publish.send_replace(GroupStatus::default());
        self.waiting.clear();
        let group = self.replica.group();
        let has_copy = group.voters.union(&group.learners).any(|node| *node != self.settings.node);
        loop {
            let pause = sleep(REOPEN_DELAY);
            tokio::pin!(pause);
            // Requests fail at once with `NoLeader`.
            loop {
                match tokio::select! { () = &mut pause => break, Some(job) = inbox.recv() => job } {
                    Job::Ask(_, answer) | Job::Read(.., answer) => drop(answer.send(Err(RequestError::NoLeader))),
                    open @ Job::Open(..) => self.perform(open),
                    Job::Input(_) | Job::Look(_) => {}
                }
            }
            self.settings.seed = self.settings.seed.wrapping_add(1);
            let settings = self.settings.clone();
            let restored = move || reopen(&settings, has_copy);
            let restored = tokio::task::spawn_blocking(restored).await;
            if let Ok(Ok((replica, commands, written))) = restored {
                (self.replica, self.commands) = (replica, commands);
                self.publish();
                tracing::info!("the lock group's log is writable again");
                return written;
            }
        }
    }

    fn takes_part(&self) -> bool {
        !self.publish.borrow().voters.is_empty() || !self.waiting.is_empty()
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn input(&mut self, input: Input) {
        let now_ms = self.now_ms();
        self.replica.set_round_trip_ms(self.carry.round_trip_ms());
        self.replica.handle(now_ms, input);
    }

    fn perform(&mut self, job: Job) {
        match job {
            Job::Input(input) => self.input(input),
            Job::Ask(ask, answer) => {
                let ticket = self.ticket(answer);
                self.input(Input::Ask { ticket, ask });
            }
            Job::Read(space, range, answer) => {
                let ticket = self.ticket(answer);
                self.input(Input::ReadIn { ticket, space, range });
            }
            Job::Open(space, reply) => drop(reply.send(self.spaces.open(space, self.replica.store()))),
            // Dropping the function fails the request.
            Job::Look(_) if self.replica.has_diverged() => {}
            Job::Look(look) => look(&self.replica),
        }
    }

    fn ticket(&mut self, answer: Reply) -> u64 {
        self.last_ticket += 1;
        self.waiting.insert(self.last_ticket, answer);
        self.last_ticket
    }

    fn flush(&mut self) {
        let mut answers = Vec::new();
        loop {
            let now_ms = self.now_ms();
            for output in self.replica.flush(now_ms) {
                match output {
                    Output::Send { to, bytes } => {
                        if !self.carry.carry(to, bytes) {
                            self.lost.push(to);
                        }
                    }
                    // If the log thread has exited, `run` notices through the closed acknowledgement channel.
                    Output::Write(writes) => drop(self.commands.send(LogCommand::Write(writes))),
                    Output::Replace { epoch, saved } => drop(self.commands.send(LogCommand::Replace(epoch, saved))),
                    Output::Answer { ticket, answer } => {
                        answers.extend(self.waiting.remove(&ticket).map(|waiting| (waiting, answer)));
                    }
                }
            }
            if self.lost.is_empty() {
                break;
            }
            self.lost.sort_unstable();
            self.lost.dedup();
            for node in std::mem::take(&mut self.lost) {
                self.input(Input::Unreachable(node));
            }
        }
        // A client that has its response must not see an earlier revision in its next request.
        self.publish();
        for (waiting, answer) in answers {
            let _ = waiting.send(answer);
        }
    }

    /// Publishes the integrity, the revisions and the group status, if they changed.
    fn publish(&mut self) {
        let integrity = self.replica.integrity();
        self.report.send_if_modified(|known| std::mem::replace(known, integrity) != integrity);
        self.spaces.publish(self.replica.store());
        let group = self.replica.group();
        let told = GroupStatus {
            cluster: self.settings.cluster,
            node: self.settings.node,
            epoch: self.replica.epoch(),
            term: group.term,
            leader: group.leader,
            voters: group.voters.into_iter().collect(),
            learners: group.learners.into_iter().collect(),
            revision: self.replica.store().revision(),
        };
        self.publish.send_if_modified(|known| {
            let is_new = *known != told;
            *known = told;
            is_new
        });
    }
}
