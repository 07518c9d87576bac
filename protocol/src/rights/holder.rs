//! One machine's rights in one namespace: which tasks they cover, and how much to draw and to return.

use super::{RightsResponse, Settlement, copies, excess, limited, sum};
use crate::base::ids::PeerId;
use crate::model::Resources;
use crate::wire::market::Shortfall;

/// The maximum number of tasks for which one request draws spare rights.
const CHUNK_TASKS_MAX: u64 = 4_096;

/// The facts on which a holder decides.
#[derive(Clone, Debug, Default)]
pub(crate) struct Situation {
    /// The hard limit in the ledger. It is empty if the namespace has none.
    pub limit: Resources,
    /// The amounts that this machine's tasks hold, until they have ended.
    pub used: Resources,
    /// The number of machines that are alive.
    pub machines: u64,
    /// Whether this machine should hold no spare rights.
    pub is_recalled: bool,
}

/// The result of the last request to the lock group.
#[derive(Clone, Debug, Default)]
enum Pool {
    #[default]
    Unknown,
    Known {
        limit: Resources,
        held: Resources,
    },
    Unreachable,
}

/// One machine's rights in one namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holder {
    /// The rights, used or spare. They never exceed the machine's account.
    pub rights: Resources,
    /// The size of the task that was solicited last. Spare rights are drawn in multiples of it.
    pub unit: Resources,
    token: u64,
    pool: Pool,
}

impl Holder {
    /// The rights that are missing for a total use of `after`. Only dimensions in which the use grows count.
    pub fn deficit(&self, at: &Situation, after: &Resources) -> Resources {
        excess(&limited(after, &at.limit), &self.rights.most(&at.used))
    }

    /// Why a total use of `after` is unlikely to be granted. `None` if it is covered, or worth a request.
    pub fn shortfall(&self, at: &Situation, after: &Resources) -> Option<Shortfall> {
        self.deficit(at, after).0.into_iter().find_map(|(dimension, missing)| {
            let (limit, held) = match &self.pool {
                Pool::Unknown => return None,
                Pool::Known { limit, held } => (*limit.0.get(&dimension)?, Some(held.get(&dimension))),
                Pool::Unreachable => (at.limit.get(&dimension), None),
            };
            let used = at.used.get(&dimension);
            let (need, spare) = (after.get(&dimension) - used, self.rights.get(&dimension).saturating_sub(used));
            let is_short = held.is_none_or(|held| missing > limit.saturating_sub(held));
            is_short.then_some(build!(Shortfall { dimension, need, spare, limit, held }))
        })
    }

    /// Whether the last request failed.
    pub fn is_cut_off(&self) -> bool {
        matches!(self.pool, Pool::Unreachable)
    }

    /// Whether the machine should hold no spare rights, because they are recalled or exceed a lowered limit.
    fn is_tight(&self, at: &Situation) -> bool {
        at.is_recalled
            || matches!(&self.pool, Pool::Known { limit, held } if limit.0.iter().any(|(name, limit)| held.get(name) > *limit))
    }

    /// The spare rights that the machine aims for: its part of half the limit, and at least one task.
    fn chunk(&self, at: &Situation) -> Resources {
        if self.is_tight(at) {
            return Resources::default();
        }
        let parts = at.limit.0.iter().map(|(name, limit)| (name.clone(), limit / (2 * at.machines.max(1))));
        Resources(parts.collect()).most(&limited(&self.unit, &at.limit))
    }

    /// The number of tasks for which the machine wants more spare rights, if its tasks use `used`.
    fn wanted_spare(&self, at: &Situation, used: &Resources) -> u32 {
        let (unit, none) = (limited(&self.unit, &at.limit), Resources::default());
        if unit.0.is_empty() || self.is_tight(at) {
            return 0;
        }
        let in_hand = unit.0.iter().map(|(name, amount)| self.rights.get(name).saturating_sub(used.get(name)) / amount);
        let wanted = copies(&self.chunk(at), &none, &unit).min(CHUNK_TASKS_MAX);
        wanted.saturating_sub(in_hand.min().unwrap_or(0)) as u32
    }

    /// Whether the machine should draw a chunk, because its spare rights do not cover a typical task.
    pub fn wants_chunk(&self, at: &Situation) -> bool {
        !self.is_tight(at) && !self.deficit(at, &sum(&at.used, &self.unit)).0.is_empty()
    }

    /// Whether the machine has rights to return. It tolerates two chunks, so that short tasks cause no requests.
    pub fn has_surplus(&self, at: &Situation) -> bool {
        let chunk = self.chunk(at);
        !excess(&limited(&self.rights, &at.limit), &sum(&at.used, &sum(&chunk, &chunk))).0.is_empty()
    }

    /// Gives up the rights beyond the current use and one chunk. The next settlement returns them, and must not be
    /// sent before this change is durable.
    pub fn release_surplus(&mut self, at: &Situation) {
        self.rights = self.rights.least(&sum(&at.used, &self.chunk(at)));
    }

    /// The next request. `after` is the total use that an award needs. Without a limit, it closes the account.
    pub fn settlement(&self, machine: PeerId, token: u64, at: &Situation, after: &Resources) -> Settlement {
        Settlement {
            machine,
            base: self.token,
            token,
            limit: at.limit.clone(),
            keep: if at.limit.0.is_empty() { self.rights.clone() } else { self.rights.most(&at.used) },
            draw: self.deficit(at, after),
            unit: limited(&self.unit, &at.limit),
            spare: self.wanted_spare(at, after),
        }
    }

    /// Takes the response to a settlement. Returns `false` if the settlement must be repeated with a newer token.
    pub fn settled(&mut self, response: RightsResponse) -> bool {
        self.token = response.token;
        let Some(balance) = response.balance else { return false };
        self.rights = balance;
        self.pool = Pool::Known { limit: response.limit, held: response.held };
        true
    }

    /// Notes that a request failed. The rights stay valid.
    pub fn failed(&mut self) {
        self.pool = Pool::Unreachable;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rights::{Book, Operation};

    #[test]
    fn a_holder_draws_a_chunk_spends_it_alone_and_returns_it_on_recall() {
        let tasks = |count: u64| Resources::of(count * 100, count);
        let limit = Resources([("cpu_millis".to_string(), 1_200)].into());
        let mut at = Situation { limit, machines: 3, ..Situation::default() };
        let (mut book, mut holder) = (Book::default(), Holder { unit: tasks(1), ..Holder::default() });
        let mut settle = |holder: &mut Holder, at: &Situation, after: &Resources| {
            let settlement = holder.settlement(PeerId([1; 32]), holder.token + 1, at, after);
            assert!(holder.settled(book.apply(&Operation::Settle(Box::new(settlement)))));
            book.pool.held.get("cpu_millis")
        };
        assert_eq!(settle(&mut holder, &at, &tasks(5)), 700, "an award larger than a chunk, and a chunk");
        at.used = tasks(5);
        assert_eq!(holder.shortfall(&at, &tasks(12)), None);
        assert_eq!(holder.shortfall(&at, &tasks(13)).map(|short| (short.need, short.held)), Some((800, Some(700))));

        holder.failed();
        assert_eq!(holder.shortfall(&at, &tasks(7)), None, "memory is not limited");
        assert_eq!(holder.shortfall(&at, &tasks(8)).map(|short| (short.spare, short.held)), Some((200, None)));

        assert!(!holder.has_surplus(&at));
        at.is_recalled = true;
        assert!(holder.has_surplus(&at));
        holder.release_surplus(&at);
        assert_eq!(settle(&mut holder, &at, &at.used), 500);
    }
}
