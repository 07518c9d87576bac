//! Simulated clients. Half read and write integer registers. The others queue for the lock, hold it for a while, and
//! then release it or let their lease expire.

use rialto_locks::kv::{By, Compare, Delete, LeaseState, Op, OpResult, Order, Put, Range, Relation, Span, Target, Txn};
use rialto_locks::wire::Request;
use rialto_locks::{Applied, RequestError};
use rialto_sim::SimRng;

use crate::history::{self, Action};
use crate::lock::Lock;
use crate::tenants::Tenants;

/// The number of register keys.
pub const KEYS: usize = 3;
/// The TTL of a lock client's lease, in seconds.
const TTL_SECONDS: i64 = 3;
/// The share of the TTL that a holder subtracts to allow for clock drift.
const MARGIN_PERCENT: u64 = 2;
/// The lowest lease ID.
const FIRST_LEASE: i64 = 1_000;

/// A request from a client to its replica.
#[derive(Clone, Debug)]
pub enum ClientRequest {
    Ask(Request),
    Read(Range),
}

/// A client, which has at most one request in flight.
pub struct Client {
    /// The index of the client's namespace, and the client's index in it.
    pub tenant: usize,
    at: usize,
    rng: SimRng,
    /// The rate of the client's clock, in millionths of real time.
    rate: u64,
    doing: Doing,
    /// The replica that the client uses.
    home: Option<usize>,
    /// When the current request was sent, in µs.
    asked: u64,
    queue: Queue,
}

#[derive(Clone, Copy, Debug)]
enum Doing {
    Nothing,
    Act { key: usize, act: Action },
    Grant,
    Enqueue,
    Look,
    Renew,
    Release,
}

/// A client's state in the lock queue.
#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    /// The lease ID, or 0 for none.
    lease: i64,
    /// When the client considers its lease expired, in µs of true time.
    until: u64,
    /// The fencing token of the client's queue position, or 0 for none.
    token: i64,
    holds: bool,
    leases: i64,
}

/// The result of handling a response.
#[derive(Default)]
pub struct Handled {
    /// A finished operation on a register, with the register's index among those of all namespaces.
    pub op: Option<(usize, history::Op)>,
    pub broken: Option<String>,
}

fn number(value: &[u8]) -> u64 {
    value.try_into().map(u64::from_be_bytes).unwrap_or_default()
}

fn register(key: usize) -> Vec<u8> {
    format!("number/{key}").into_bytes()
}

impl Client {
    pub fn new(at: usize, seed: u64, tenants: &Tenants) -> Self {
        let mut rng = SimRng::new(seed, &format!("client {at}"));
        let rate = 990_000 + rng.below(20_001);
        let (tenant, at) = tenants.assign(at);
        Self { tenant, at, rng, rate, doing: Doing::Nothing, home: None, asked: 0, queue: Queue::default() }
    }

    /// Whether this client queues for the lock.
    fn queues(&self) -> bool {
        self.at % 2 == 1
    }

    /// Draws the delay until the next request, in µs.
    pub fn pause(&mut self) -> u64 {
        let mean = if self.queues() { 60_000 } else { 120_000 };
        1_000 + self.rng.exponential(mean)
    }

    pub fn has_asked(&self) -> bool {
        !matches!(self.doing, Doing::Nothing)
    }

    /// Picks a replica. A client keeps the same one for a while, like a client that uses its local peer.
    pub fn choose(&mut self, nodes: usize) -> usize {
        if self.home.is_none() || self.rng.chance(0.05) {
            self.home = Some(self.rng.below(nodes as u64) as usize);
        }
        self.home.unwrap_or_default()
    }

    /// Returns the client's next request.
    pub fn next(&mut self, now: u64, unique: u64, lock: &mut Lock) -> Option<ClientRequest> {
        self.asked = now;
        if self.queues() { self.next_of_queue(now, lock) } else { Some(self.next_act(unique)) }
    }

    fn next_act(&mut self, unique: u64) -> ClientRequest {
        let key = self.rng.below(KEYS as u64) as usize;
        let (act, want) = match self.rng.below(3) {
            0 => (Action::Write(unique), ClientRequest::Ask(Request::Write(write(key, unique)))),
            1 => (Action::Read(0), ClientRequest::Read(Range::of(Span::one(register(key))))),
            _ => {
                // Written values increase, so the register probably holds a recent one.
                let old = unique.saturating_sub(1 + self.rng.below(4));
                (Action::Swap(old, unique, false), ClientRequest::Ask(Request::Write(swap(key, old, unique))))
            }
        };
        self.doing = Doing::Act { key, act };
        want
    }

    fn next_of_queue(&mut self, now: u64, lock: &mut Lock) -> Option<ClientRequest> {
        if self.queue.lease != 0 && self.queue.until <= now {
            // The lease has expired on the client's clock, so the client has lost its position.
            lock.release(self.at);
            self.queue = Queue { leases: self.queue.leases, ..Queue::default() };
        }
        let Queue { lease, until, token, holds, .. } = self.queue;
        let renew_from = until.saturating_sub(TTL_SECONDS as u64 * 600_000);
        let (doing, want) = if lease == 0 {
            self.queue.leases += 1;
            let id = FIRST_LEASE + self.at as i64 * 1_000_000 + self.queue.leases;
            (Doing::Grant, ClientRequest::Ask(Request::Write(Op::Grant { id, ttl_seconds: TTL_SECONDS })))
        } else if now >= renew_from && !self.rng.chance(0.15) {
            (Doing::Renew, ClientRequest::Ask(Request::Renew(lease)))
        } else if token == 0 {
            (Doing::Enqueue, ClientRequest::Ask(Request::Write(self.enqueue(lease))))
        } else if !holds {
            let range =
                Range { limit: 1, by: By::Created, order: Order::Ascending, ..Range::of(Span::prefix("lock/")) };
            (Doing::Look, ClientRequest::Read(range))
        } else if self.rng.chance(0.02) {
            // The client stops relying on the lock now, whatever the outcome of the request.
            lock.release(self.at);
            self.queue.holds = false;
            self.queue.until = now;
            let delete = Delete { span: Span::one(self.place(lease)), want_previous: false };
            (Doing::Release, ClientRequest::Ask(Request::Write(Op::Delete(delete))))
        } else {
            return None;
        };
        self.doing = doing;
        Some(want)
    }

    fn place(&self, lease: i64) -> Vec<u8> {
        format!("lock/{lease}").into_bytes()
    }

    fn enqueue(&self, lease: i64) -> Op {
        let key = self.place(lease);
        let compare = Compare { span: Span::one(key.clone()), relation: Relation::Equal, target: Target::Created(0) };
        let put = Put { key: key.clone(), lease, ..Put::default() };
        let get = Op::Range(Range::of(Span::one(key)));
        Op::Txn(Txn { compare: vec![compare], success: vec![Op::Put(put), get.clone()], failure: vec![get] })
    }

    /// Records that the request could not be sent. With `elsewhere`, the client switches to another replica.
    pub fn not_put(&mut self, elsewhere: bool) {
        self.doing = Doing::Nothing;
        self.home = self.home.filter(|_| !elsewhere);
    }

    /// Abandons the current request, whose outcome stays unknown.
    pub fn give_up(&mut self) -> Handled {
        self.home = None;
        let mut handled = Handled::default();
        if let Doing::Act { key, act } = self.doing
            && !matches!(act, Action::Read(_))
        {
            handled.op = Some((self.tenant * KEYS + key, history::Op { begun: self.asked, ended: None, act }));
        }
        self.doing = Doing::Nothing;
        handled
    }

    /// Handles a response.
    pub fn handle_response(&mut self, now: u64, answer: Result<Applied, RequestError>, lock: &mut Lock) -> Handled {
        let answer = match answer {
            Ok(applied) => applied.answer,
            Err(RequestError::Unknown) => return self.give_up(),
            Err(RequestError::LeaseNotFound) if self.queues() => {
                lock.release(self.at);
                self.queue = Queue { leases: self.queue.leases, ..Queue::default() };
                self.doing = Doing::Nothing;
                return Handled::default();
            }
            // The request had no effect.
            Err(_) => {
                self.doing = Doing::Nothing;
                return Handled::default();
            }
        };
        match std::mem::replace(&mut self.doing, Doing::Nothing) {
            Doing::Act { key, act } => self.handle_register(now, key, act, answer),
            doing => Handled { op: None, broken: self.handle_queue(now, doing, answer, lock).err() },
        }
    }

    fn handle_register(&self, now: u64, key: usize, act: Action, answer: OpResult) -> Handled {
        let act = match (act, answer) {
            (Action::Read(_), OpResult::Range(found)) => {
                Action::Read(found.keys.first().map_or(0, |key| number(&key.value)))
            }
            (Action::Swap(old, new, _), OpResult::Txn { succeeded, .. }) => Action::Swap(old, new, succeeded),
            (act, _) => act,
        };
        Handled {
            op: Some((self.tenant * KEYS + key, history::Op { begun: self.asked, ended: Some(now), act })),
            broken: None,
        }
    }

    fn handle_queue(&mut self, now: u64, doing: Doing, answer: OpResult, lock: &mut Lock) -> Result<(), String> {
        match (doing, answer) {
            (Doing::Grant, OpResult::Granted { id, .. }) => {
                self.queue.lease = id;
                self.queue.until = self.end();
            }
            // A renewal that arrives after the lease expired does not revive it.
            (Doing::Renew, OpResult::Lease(LeaseState { .. })) if self.queue.until > now => {
                self.queue.until = self.queue.until.max(self.end());
                if self.queue.holds {
                    lock.renew(self.at, self.queue.until);
                }
            }
            (Doing::Enqueue, OpResult::Txn { answers, .. }) => {
                if let Some(OpResult::Range(found)) = answers.last() {
                    self.queue.token = found.keys.first().map_or(0, |key| key.create_revision);
                }
            }
            (Doing::Look, OpResult::Range(found)) => {
                let first = found.keys.first().map_or(0, |key| key.create_revision);
                if first == self.queue.token && self.queue.until > now {
                    self.queue.holds = true;
                    lock.take(now, self.at, first, self.queue.until)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Computes the deadline of a lease that the current request granted or renewed. It counts from the time of the
    /// request, on the client's clock.
    fn end(&self) -> u64 {
        let own = TTL_SECONDS as u64 * 1_000_000 * (100 - MARGIN_PERCENT) / 100;
        self.asked + own * 1_000_000 / self.rate
    }
}

fn write(key: usize, value: u64) -> Op {
    Op::Put(Put { key: register(key), value: value.to_be_bytes().to_vec(), ..Put::default() })
}

fn swap(key: usize, old: u64, new: u64) -> Op {
    let target = if old == 0 { Target::Created(0) } else { Target::Value(old.to_be_bytes().to_vec()) };
    let compare = Compare { span: Span::one(register(key)), relation: Relation::Equal, target };
    Op::Txn(Txn { compare: vec![compare], success: vec![write(key, new)], failure: vec![] })
}
