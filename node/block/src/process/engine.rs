//! Steps the copy's state machine, and carries out its outputs.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_data::base::ids::PeerId;
use rialto_data::base::time::Now;
use rialto_data::model::copies::{CopyOrder, CopyReport, Fault, Intent, Role};
use rialto_data::model::register::RegisterRequest;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_mirror::store::{Handle, Store};
use rialto_node_mirror::{Failure, Input, LinkId, Mirror, Output, Reply, Request, SyncJob};

use super::link::Link;
use super::memory::Memory;
use super::{Driver, exit};
use crate::control::Notice;
use crate::disk::FileDisk;
use crate::frontend::{Done, ReadDone};
use crate::lock;

/// How long a failed copy waits before a new process tries its disk again.
const RETRY_AFTER: Duration = Duration::from_secs(20);

/// Who gets the answer to a request.
pub(super) enum Waiter {
    Read(ReadDone),
    Change(Done),
    Thread(SyncSender<Result<Reply, Failure>>),
}

impl Waiter {
    /// Dropping the front end's answer fails its request.
    fn answer(self, result: Result<Reply, Failure>) {
        match (self, result) {
            (Self::Read(done), Ok(Reply::Data(data))) => done.ok(&data),
            (Self::Change(done), Ok(_)) => done.ok(),
            (Self::Thread(sender), result) => drop(sender.send(result)),
            _ => {}
        }
    }
}

pub(super) struct Engine {
    state: Mutex<State>,
    began: Instant,
    has_stepped: AtomicBool,
    flushes: Queue<SyncJob<FileDisk>>,
    checkpoints: Queue<SyncJob<FileDisk>>,
}

pub(super) struct State {
    mirror: Mirror<FileDisk>,
    outputs: Vec<Output<FileDisk>>,
    now: Now,
    last_id: u64,
    /// The state machine limits their number.
    waiters: BTreeMap<u64, Waiter>,
    links: BTreeMap<LinkId, Arc<Link>>,
    order: CopyOrder,
    /// Whether the process is on its way out, so that it takes no more orders.
    is_exiting: bool,
}

impl State {
    pub fn input(&mut self, input: Input) {
        self.mirror.handle(self.now, input, &mut self.outputs);
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn request(&mut self, request: Request, waiter: Waiter) {
        let id = self.new_id();
        self.waiters.insert(id, waiter);
        self.input(Input::Request { id, request });
    }

    pub fn add_link(&mut self, peer: PeerId, link: Arc<Link>) -> LinkId {
        let id = self.new_id();
        self.links.insert(id, link);
        self.input(Input::LinkUp { link: id, peer });
        id
    }

    pub fn remove_link(&mut self, link: LinkId) {
        if self.links.remove(&link).is_some() {
            self.input(Input::LinkDown { link });
        }
    }

    pub fn order(&mut self, order: CopyOrder) {
        if !self.is_exiting {
            self.order = order.clone();
            self.input(Input::Order(order));
        }
    }

    /// Ends the process in good order.
    pub fn exit(&mut self) {
        let mut order = self.order.clone();
        order.intent = Intent::Stop;
        self.order(order);
        self.is_exiting = true;
    }
}

impl Engine {
    pub fn new(me: PeerId, store: Store<FileDisk>, random: u64) -> io::Result<Self> {
        let now = Now { ms: 0, wall: wall_ms() };
        let state = State {
            mirror: Mirror::open(me, store, random, now, None).map_err(io::Error::other)?,
            outputs: Vec::new(),
            now,
            last_id: 0,
            waiters: BTreeMap::new(),
            links: BTreeMap::new(),
            order: CopyOrder::default(),
            is_exiting: false,
        };
        Ok(Self {
            state: Mutex::new(state),
            began: Instant::now(),
            has_stepped: AtomicBool::new(true),
            flushes: Queue::new(),
            checkpoints: Queue::new(),
        })
    }

    /// Returns the means to read the image without the lock, if that is allowed now.
    pub fn reader(&self, offset: u64, length: usize) -> Option<Handle<FileDisk>> {
        lock(&self.state).mirror.reader(offset, length)
    }

    /// Returns whether a step has ended since the last call. It does not wait for the lock.
    pub fn take_progress(&self) -> bool {
        self.has_stepped.swap(false, Ordering::Relaxed)
    }

    pub fn snapshot_size(&self, id: u64) -> Option<u64> {
        let snapshots = lock(&self.state).mirror.store().snapshots();
        snapshots.into_iter().find(|snapshot| snapshot.id == id).map(|snapshot| snapshot.size)
    }

    /// Looks at the store while nothing changes it.
    pub fn with_store<T>(&self, look: impl FnOnce(&Store<FileDisk>) -> T) -> T {
        look(lock(&self.state).mirror.store())
    }

    pub fn wants_trim(&self) -> bool {
        lock(&self.state).mirror.wants_trim()
    }

    pub fn doubles(&self) -> bool {
        lock(&self.state).order.doubles
    }

    pub fn is_sync_always(&self) -> bool {
        lock(&self.state).order.sync_always
    }

    pub fn links(&self) -> Vec<Arc<Link>> {
        lock(&self.state).links.values().cloned().collect()
    }
}

impl Driver {
    /// Lets `feed` pass inputs to the state machine, and carries out the outputs.
    pub fn step<T>(&'static self, feed: impl FnOnce(&mut State) -> T) -> T {
        let (result, flush) = self.step_but_keep_flush(feed);
        flush.into_iter().for_each(|job| self.engine.flushes.push(job));
        result
    }

    pub fn input(&'static self, input: Input) {
        self.step(|state| state.input(input));
    }

    /// Makes a request and waits for its answer.
    pub fn call(&'static self, request: Request) -> io::Result<Reply> {
        let (sender, answer) = std::sync::mpsc::sync_channel(1);
        self.step(|state| state.request(request, Waiter::Thread(sender)));
        answer.recv().map_err(io::Error::other)?.map_err(io::Error::other)
    }

    /// Like [`Self::step`], but the calling thread also waits for the disk's flush, which saves a context switch.
    pub fn step_and_flush(&'static self, feed: impl FnOnce(&mut State)) {
        if let ((), Some(job)) = self.step_but_keep_flush(feed) {
            self.input(Input::Synced(job.run()));
        }
    }

    fn step_but_keep_flush<T>(&'static self, feed: impl FnOnce(&mut State) -> T) -> (T, Option<SyncJob<FileDisk>>) {
        let (mut used, mut answers, mut flush, mut must_kill) = (Vec::<Arc<Link>>::new(), Vec::new(), None, false);
        let mut guard = lock(&self.engine.state);
        let state = &mut *guard;
        state.now = Now { ms: self.engine.began.elapsed().as_millis() as u64, wall: wall_ms() };
        let result = feed(state);
        for output in state.outputs.drain(..) {
            match output {
                Output::Reply { id, result } => {
                    answers.extend(state.waiters.remove(&id).map(|waiter| (waiter, result)))
                }
                Output::Send { link, frame } => {
                    let Some(link) = state.links.get(&link) else { continue };
                    link.queue([&frame.prefix(), &frame.head, &frame.payload]);
                    if !used.iter().any(|other| Arc::ptr_eq(link, other)) {
                        used.push(link.clone());
                    }
                }
                Output::Connect(peer) => self.connect(peer),
                Output::Close(link) => state.links.remove(&link).into_iter().for_each(|link| {
                    link.push();
                    link.close();
                }),
                Output::Sync(job) if !job.is_flush() => self.engine.checkpoints.push(job),
                Output::Sync(job) if flush.is_some() => self.engine.flushes.push(job),
                Output::Sync(job) => flush = Some(job),
                Output::Register { id, operation } => {
                    let request = RegisterRequest::new(self.layout.volume, operation);
                    self.outbox.send_if_watched(Notice::Register { id, request });
                }
                Output::Step(step) => self.front.steps.push(step),
                Output::Kill => must_kill = true,
                Output::Report(report) => self.outbox.reports(|reports| reports.set_state(*report)),
                _ => exit(1, "the copy's state machine has an output that its process does not know"),
            }
        }
        drop(guard);
        self.engine.has_stepped.store(true, Ordering::Relaxed);
        used.iter().for_each(|link| link.push());
        answers.into_iter().for_each(|(waiter, result)| waiter.answer(result));
        if must_kill {
            self.front.kill_tasks();
            self.input(Input::Killed);
        }
        (result, flush)
    }

    pub fn run_syncs(&'static self, is_for_flushes: bool) {
        let queue = if is_for_flushes { &self.engine.flushes } else { &self.engine.checkpoints };
        loop {
            if let Some(job) = queue.pop(Duration::MAX) {
                self.input(Input::Synced(job.run()));
            }
        }
    }

    /// Ticks until the process must exit.
    pub fn run_timer(&'static self, mut memory: Memory) -> ! {
        let mut failed_since = None;
        loop {
            let pause_ms = self.step(|state| {
                state.input(Input::Tick);
                state.mirror.tick_ms()
            });
            let CopyReport { role, fault, is_mounted, .. } =
                self.outbox.reports(|reports| reports.state().cloned()).unwrap_or_default();
            match fault {
                _ if matches!(role, Role::Stopped | Role::Deleted) => {
                    self.outbox.drain();
                    exit(0, "the copy's process was stopped");
                }
                Some(Fault::Failed(reason)) if !is_mounted => {
                    if failed_since.get_or_insert_with(Instant::now).elapsed() > RETRY_AFTER {
                        exit(1, reason);
                    }
                }
                _ => failed_since = None,
            }
            memory.trim();
            std::thread::sleep(Duration::from_millis(pause_ms));
        }
    }
}

/// Work for another thread. The state machine has at most a few jobs of each kind under way.
pub(super) struct Queue<T> {
    jobs: Mutex<VecDeque<T>>,
    added: Condvar,
}

impl<T> Queue<T> {
    pub fn new() -> Self {
        Self { jobs: Mutex::default(), added: Condvar::new() }
    }

    pub fn push(&self, job: T) {
        lock(&self.jobs).push_back(job);
        self.added.notify_one();
    }

    pub fn pop(&self, timeout: Duration) -> Option<T> {
        let waited = self.added.wait_timeout_while(lock(&self.jobs), timeout, |jobs| jobs.is_empty());
        waited.unwrap_or_else(PoisonError::into_inner).0.pop_front()
    }
}
