//! Hard limits: the rights that a machine needs before it accepts a task of a namespace with a hard limit.
//!
//! The lock group keeps an account for each machine that holds rights, and grants no more than the limit in total. A
//! grant is durable in the lock group before the machine uses it. A return is durable on the machine before the lock
//! group receives it. A machine therefore never uses more than its account shows, and no step depends on a clock.
//!
//! - `book`: the lock group's records, and the transaction that a request performs on them.
//! - `holder`: one machine's rights, and its decisions to draw and return them.
//!
//! All amounts are in the dimensions of [`crate::model::namespace::quota_amounts`].

mod book;
mod holder;

use serde::{Deserialize, Serialize};

pub use self::book::{Account, Book, BookError, Pool};
pub(crate) use self::holder::{Holder, Situation};
use crate::base::ids::PeerId;
use crate::model::Resources;

/// The maximum number of accounts that one request changes. A transaction of the lock group has at most 128 operations.
pub const ACCOUNTS_MAX: usize = 64;
/// The maximum number of accounts in a response.
pub const LISTED_MAX: usize = 200;

/// A request to the lock group about one namespace. Repeating it, or delivering it late, never frees rights that a
/// machine may still use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RightsRequest {
    pub namespace: String,
    pub operation: Operation,
}

impl RightsRequest {
    pub fn new(namespace: impl Into<String>, operation: Operation) -> Self {
        Self { namespace: namespace.into(), operation }
    }

    /// The machines whose accounts the request needs, or `None` if it needs all.
    pub fn machines(&self) -> Option<Vec<PeerId>> {
        match &self.operation {
            Operation::Settle(settlement) => Some(vec![settlement.machine]),
            Operation::Count(uses) => Some(uses.iter().map(|(machine, _)| *machine).collect()),
            Operation::Forfeit(machines) => Some(machines.clone()),
            Operation::Limit(_) => Some(Vec::new()),
            Operation::List => None,
        }
    }
}

/// The subject of a [`RightsRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Operation {
    /// A machine draws or returns rights.
    Settle(Box<Settlement>),
    /// Raises accounts to at least these amounts, which tasks used before they had a hard limit.
    Count(Vec<(PeerId, Resources)>),
    /// Sets the limit. An empty limit removes it.
    Limit(Resources),
    /// Closes the accounts of machines that were removed or declared switched off.
    Forfeit(Vec<PeerId>),
    /// Reads the accounts.
    List,
}

/// A machine's statement of the rights that it keeps, with its request for more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Settlement {
    pub machine: PeerId,
    /// The account's token as the machine knows it. An account with another token is left unchanged.
    pub(crate) base: u64,
    /// The account's next token. It is random, so earlier requests cannot match it, even those of an earlier run.
    pub(crate) token: u64,
    /// The limit in the machine's ledger. It selects the dimensions, and applies where the lock group's is not lower.
    pub(crate) limit: Resources,
    /// Everything that the machine uses or may use. It is recorded even if it exceeds the limit.
    pub(crate) keep: Resources,
    /// The additional rights that an award needs. They are granted completely or not at all.
    pub(crate) draw: Resources,
    /// The size of a typical task, and the number of such tasks for which the machine wants spare rights.
    pub(crate) unit: Resources,
    pub(crate) spare: u32,
}

/// The state of a namespace's rights after a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RightsResponse {
    pub limit: Resources,
    /// The total of all accounts.
    pub held: Resources,
    /// After a settlement, the account's token.
    pub(crate) token: u64,
    /// After a settlement, the machine's rights. `None` if the settlement had an outdated token.
    pub(crate) balance: Option<Resources>,
    /// For [`Operation::List`], the largest accounts.
    pub accounts: Vec<(PeerId, Resources)>,
    /// For [`Operation::List`], the number of further accounts.
    pub unlisted: u32,
}

/// The number of times that `unit` fits into `limit` minus `held`. Only the dimensions of `limit` count.
fn copies(limit: &Resources, held: &Resources, unit: &Resources) -> u64 {
    let of = |(name, limit): (&String, &u64)| limit.saturating_sub(held.get(name)).checked_div(unit.get(name));
    limit.0.iter().filter_map(of).min().unwrap_or(u64::MAX)
}

/// The limit that applies: the dimensions of the ledger's limit, each with the lower of both amounts.
pub(crate) fn in_force(in_ledger: &Resources, in_lock_group: &Resources) -> Resources {
    let lower = |name: &String, amount: u64| in_lock_group.0.get(name).map_or(amount, |other| amount.min(*other));
    Resources(in_ledger.0.iter().map(|(name, amount)| (name.clone(), lower(name, *amount))).collect())
}

/// The part of `amounts` in the dimensions of `limit`.
pub(crate) fn limited(amounts: &Resources, limit: &Resources) -> Resources {
    let counts = |(name, amount): &(&String, &u64)| **amount > 0 && limit.0.contains_key(*name);
    Resources(amounts.0.iter().filter(counts).map(|(name, amount)| (name.clone(), *amount)).collect())
}

/// The amounts by which `amounts` exceeds `other`.
fn excess(amounts: &Resources, other: &Resources) -> Resources {
    let mut excess = amounts.clone();
    excess.sub(other);
    excess.0.retain(|_, amount| *amount > 0);
    excess
}

fn sum(amounts: &Resources, other: &Resources) -> Resources {
    let mut sum = amounts.clone();
    sum.add(other);
    sum
}
