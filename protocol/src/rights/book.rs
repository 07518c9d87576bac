//! The lock group's records of one namespace's rights, and the transaction that a request performs on them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{LISTED_MAX, Operation, RightsResponse, Settlement, copies, excess, in_force, sum};
use crate::base::codec::{decode, encode};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::model::Resources;

/// The version of the stored form of pools and accounts.
const FORMAT: u8 = 1;

/// A stored pool or account has an unknown format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its record of the rights has an unknown format; upgrade rialtod on all voters")]
#[non_exhaustive]
pub struct BookError;

fn read<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, BookError> {
    match bytes.split_first() {
        Some((&FORMAT, value)) => decode(value).map_err(|_| BookError),
        _ => Err(BookError),
    }
}

fn write(value: &impl Serialize) -> Vec<u8> {
    [vec![FORMAT], encode(value)].concat()
}

/// A namespace's limit and the total of its accounts. An empty pool is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pool {
    pub limit: Resources,
    pub held: Resources,
}

impl Pool {
    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<Self, BookError> {
        read(bytes)
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        write(self)
    }
}

/// One machine's rights, as cumulative counters that wrap around. An account without rights is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Identifies the last settlement.
    token: u64,
    drawn: Resources,
    returned: Resources,
}

impl Account {
    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<Self, BookError> {
        read(bytes)
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        write(self)
    }

    fn balance(&self) -> Resources {
        let left = self.drawn.0.iter().map(|(name, drawn)| (name.clone(), drawn.wrapping_sub(self.returned.get(name))));
        Resources(left.filter(|(_, left)| *left > 0).collect())
    }
}

/// A pool with the accounts that a request needs. The driver stores the changes in one transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Book {
    pub pool: Pool,
    pub accounts: BTreeMap<PeerId, Account>,
}

impl Book {
    /// Performs an operation.
    pub fn apply(&mut self, operation: &Operation) -> RightsResponse {
        match operation {
            Operation::Settle(settlement) => return self.settle(settlement),
            Operation::List => return self.list(),
            Operation::Count(uses) => {
                for (machine, used) in uses {
                    self.set_balance(*machine, &self.balance_of(machine).most(used));
                }
            }
            Operation::Limit(limit) => self.pool.limit = limit.clone(),
            Operation::Forfeit(machines) => {
                machines.iter().for_each(|machine| self.set_balance(*machine, &Resources::default()));
            }
        }
        self.totals()
    }

    fn totals(&self) -> RightsResponse {
        RightsResponse { limit: self.pool.limit.clone(), held: self.pool.held.clone(), ..RightsResponse::default() }
    }

    fn balance_of(&self, machine: &PeerId) -> Resources {
        self.accounts.get(machine).map(Account::balance).unwrap_or_default()
    }

    fn set_balance(&mut self, machine: PeerId, balance: &Resources) {
        let before = self.balance_of(&machine);
        let (drawn, returned) = (excess(balance, &before), excess(&before, balance));
        self.pool.held.add(&drawn);
        self.pool.held.sub(&returned);
        let account = self.accounts.entry(machine).or_default();
        for (counters, amounts) in [(&mut account.drawn, drawn), (&mut account.returned, returned)] {
            for (name, amount) in amounts.0 {
                let counter = counters.0.entry(name).or_default();
                *counter = counter.wrapping_add(amount);
            }
        }
        if account.balance().0.is_empty() {
            self.accounts.remove(&machine);
        }
    }

    fn settle(&mut self, settlement: &Settlement) -> RightsResponse {
        let Settlement { machine, base, token, keep, draw, unit, spare, .. } = settlement;
        let limit = in_force(&settlement.limit, &self.pool.limit);
        if let Some(account) = self.accounts.get(machine).filter(|account| account.token != *base) {
            return RightsResponse { limit, token: account.token, ..self.totals() };
        }
        let before = self.balance_of(machine);
        let others = excess(&self.pool.held, &before);
        let mut balance = keep.clone();
        if copies(&limit, &sum(&others, &balance), draw) > 0 {
            balance.add(draw);
            // Half of the free rights stay in the pool, so that other machines can draw without a recall.
            let spare = (copies(&limit, &sum(&others, &balance), unit) / 2).min(u64::from(*spare));
            let chunk = unit.0.iter().map(|(name, amount)| (name.clone(), amount.saturating_mul(spare)));
            balance.add(&Resources(chunk.filter(|(_, amount)| *amount > 0).collect()));
        }
        // A grant needs a new token even if the balance stays the same, because a return may still be in transit.
        if balance != before || balance != *keep {
            self.set_balance(*machine, &balance);
            self.accounts.entry(*machine).and_modify(|account| account.token = *token);
        }
        let token = self.accounts.get(machine).map_or(0, |account| account.token);
        RightsResponse { limit, token, balance: Some(balance), ..self.totals() }
    }

    fn list(&self) -> RightsResponse {
        let mut accounts: Vec<_> = self.accounts.iter().map(|(machine, one)| (*machine, one.balance())).collect();
        accounts.order_by_cached_key(|(_, balance)| copies(&self.pool.held, &Resources::default(), balance));
        accounts.truncate(LISTED_MAX);
        RightsResponse { unlisted: (self.accounts.len() - accounts.len()) as u32, accounts, ..self.totals() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(amount: u64) -> Resources {
        Resources([("cpu".to_string(), amount)].into_iter().filter(|_| amount > 0).collect())
    }

    /// A settlement of machine `machine` under a limit of 10, whose tasks need 1 each.
    fn settle(machine: u8, (base, token): (u64, u64), keep: u64, draw: u64, spare: u32) -> Operation {
        let (machine, limit, keep, draw) = (PeerId([machine; 32]), cpu(10), cpu(keep), cpu(draw));
        Operation::Settle(Box::new(Settlement { machine, base, token, limit, keep, draw, unit: cpu(1), spare }))
    }

    #[test]
    fn grants_stay_within_the_lower_of_both_limits() {
        let mut book = Book::default();
        assert_eq!(book.apply(&settle(1, (0, 1), 0, 4, 9)).balance, Some(cpu(7)), "half of the rest is spare");
        assert_eq!(book.apply(&settle(2, (0, 2), 0, 4, 9)).balance, Some(cpu(0)), "a draw is not divided");
        book.apply(&Operation::Limit(cpu(8)));
        assert_eq!(book.apply(&settle(2, (0, 3), 0, 2, 0)).balance, Some(cpu(0)));
        assert_eq!(book.apply(&settle(2, (0, 4), 0, 1, 0)).held, cpu(8));
        assert_eq!(book.apply(&settle(3, (0, 5), 5, 0, 1)).held, cpu(13), "running tasks count above the limit");
        let listed: Vec<u8> = book.apply(&Operation::List).accounts.iter().map(|(machine, _)| machine.0[0]).collect();
        assert_eq!(listed, [1, 3, 2]);
        book.apply(&Operation::Forfeit([1, 2, 3].map(|n| PeerId([n; 32])).into()));
        book.apply(&Operation::Limit(Resources::default()));
        assert_eq!(book, Book::default(), "nothing stays in the store");
    }

    #[test]
    fn a_late_return_cannot_undo_a_later_grant() {
        let mut book = Book::default();
        let draw = settle(1, (0, 1), 0, 5, 0);
        book.apply(&draw);
        let repeated = book.apply(&draw);
        assert_eq!((repeated.balance, repeated.token, repeated.held), (None, 1, cpu(5)));
        let late_return = settle(1, (1, 2), 3, 0, 0);
        assert_eq!(book.apply(&settle(1, (1, 3), 3, 2, 0)).balance, Some(cpu(5)));
        assert_eq!(book.apply(&late_return).held, cpu(5));
        let before = book.clone();
        book.apply(&settle(1, (3, 4), 5, 0, 0));
        book.apply(&Operation::Count(vec![(PeerId([1; 32]), cpu(4))]));
        assert_eq!(book, before, "neither needs a write");
    }

    #[test]
    fn the_stored_format_is_stable_and_counters_wrap() {
        let pool = b"\x01\xa2\x65limit\xa1\x63cpu\x0a\x64held\xa1\x63cpu\x03";
        let account = b"\x01\xa3\x65token\x07\x65drawn\xa1\x63cpu\x05\x68returned\xa1\x63cpu\x02";
        let mut book = Book::default();
        for operation in [Operation::Limit(cpu(10)), settle(1, (0, 6), 0, 5, 0), settle(1, (6, 7), 3, 0, 0)] {
            book.apply(&operation);
        }
        assert_eq!((&book.pool.encode()[..], &book.accounts[&PeerId([1; 32])].encode()[..]), (&pool[..], &account[..]));
        assert_eq!((Pool::decode(pool), Account::decode(b"\x02\xa0")), (Ok(book.pool), Err(BookError)));
        assert_eq!(Account { token: 0, drawn: cpu(1), returned: cpu(u64::MAX) }.balance(), cpu(2));
    }
}
