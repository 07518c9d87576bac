//! Namespaces in the workload. In some seeds, half of the clients use a second key space with the same keys and lease IDs,
//! while a third namespace is filled and removed repeatedly. Any effect across key spaces breaks an invariant in one.

use rialto_locks::kv::{Op, Put};
use rialto_locks::wire::Request;
use rialto_locks::{Input, KeySpace};
use rialto_sim::SimRng;

/// The number of namespaces that can have clients.
pub const COUNT: usize = 2;
/// No client's request has this ticket.
const UNUSED_TICKET: u64 = 0;
/// The first lease ID of a client in each namespace.
const SHARED_LEASE: i64 = 1_001_001;

/// The key space of the namespace with this index.
pub fn key_space(tenant: usize) -> KeySpace {
    KeySpace::of(["default", "team"][tenant], 0)
}

pub struct Tenants {
    rng: SimRng,
    is_enabled: bool,
    /// The incarnation of the namespace that is removed repeatedly.
    incarnation: u64,
}

impl Tenants {
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "tenants");
        Self { is_enabled: rng.chance(0.4), rng, incarnation: 0 }
    }

    /// Returns the index of a client's namespace, and the client's index in it. Each namespace gets both kinds of client.
    pub fn assign(&self, client: usize) -> (usize, usize) {
        if self.is_enabled { (client / 2 % COUNT, client / (2 * COUNT) * 2 + client % 2) } else { (0, client) }
    }

    /// Draws a write to the third namespace. Returns its machine, its input and the delay until the next, in µs.
    pub fn churn(&mut self, nodes: usize) -> Option<(usize, Input, u64)> {
        if !self.is_enabled {
            return None;
        }
        let space = KeySpace::of("temporary", self.incarnation);
        let lease = SHARED_LEASE + self.rng.below(3) as i64;
        let op = match self.rng.below(8) {
            0 => {
                self.incarnation += 1;
                Op::RemoveSpace(space)
            }
            1 => Op::Revoke { id: lease, expired: false }.within(&space),
            2..5 => Op::Grant { id: lease, ttl_seconds: 1 }.within(&space),
            _ => Op::Put(Put { key: b"lock/first".to_vec(), lease, ..Put::default() }).within(&space),
        };
        let input = Input::Ask { ticket: UNUSED_TICKET, ask: Request::Write(op) };
        Some((self.rng.below(nodes as u64) as usize, input, 1_000 + self.rng.exponential(200_000)))
    }
}
