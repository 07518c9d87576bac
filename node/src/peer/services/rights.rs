//! Stores the rights under hard limits in the lock group. It runs on a voter.
//!
//! [`Book`] decides. This module reads the keys that a request needs, and writes the changes if the namespace's pool is
//! still unchanged. Every change rewrites or deletes the pool, so that one comparison covers the accounts too.

use rialto_locks::kv::{Compare, Delete, Op, OpResult, Put, Range, Relation, RequestError, Span, Target, Txn};
use rialto_locks::wire::Request;
use rialto_locks::{KeySpace, Store};
use rialto_locks_service::Group;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::rights::{Account, Book, BookError, Pool, RightsRequest, RightsResponse};
use tokio::sync::Mutex;

/// The prefix of all keys. The cluster's ID follows it, because a restored cluster has none of the old machines.
const PREFIX: &str = "_rialto/rights/";
/// How often a transaction is tried while other voters change the same pool.
const ATTEMPTS_MAX: usize = 16;

/// Makes this voter's writes to one pool wait for each other, instead of failing their comparisons.
static WRITERS: [Mutex<()>; 32] = [const { Mutex::const_new(()) }; 32];

/// Performs a request. The inner error is for a store that this version cannot read.
pub(super) async fn execute(
    group: &Group,
    request: &RightsRequest,
) -> Result<Result<RightsResponse, BookError>, RequestError> {
    // The rights name namespaces and their limits, so no client may read them.
    let group = group.in_key_space(KeySpace::internal()).await?;
    let cluster = group.told().cluster;
    let stripe = usize::from(blake3::hash(request.namespace.as_bytes()).as_bytes()[0]) % WRITERS.len();
    let mut writer = None;
    group.fresh().await?;
    for _ in 0..ATTEMPTS_MAX {
        let request = request.clone();
        let (response, txn) = match group.look_at_store(move |store| prepare(store, cluster, &request)).await? {
            Ok((response, Some(txn))) => (response, txn),
            unchanged => return Ok(unchanged.map(|(response, _)| response)),
        };
        if writer.is_none() {
            writer = WRITERS[stripe].try_lock().ok();
        }
        if writer.is_none() {
            writer = Some(WRITERS[stripe].lock().await);
            continue;
        }
        if matches!(group.ask(Request::Write(Op::Txn(txn))).await?.answer, OpResult::Txn { succeeded: true, .. }) {
            return Ok(Ok(response));
        }
        group.fresh().await?;
    }
    Err(RequestError::Busy)
}

/// Computes the response to a request, and the transaction that must succeed before it is sent.
fn prepare(store: &Store, cluster: u64, request: &RightsRequest) -> Result<(RightsResponse, Option<Txn>), BookError> {
    let own = format!("{PREFIX}{cluster:016x}/");
    let pool_key = format!("{own}{}/pool", request.namespace);
    let accounts = format!("{own}{}/machine/", request.namespace);
    let key_of = |machine: &PeerId| format!("{accounts}{}", machine.hex());
    let read = |span: Span| match store.range(&Range::of(span)).map(|applied| applied.answer) {
        Ok(OpResult::Range(found)) => found.keys,
        // A read of the latest revision fails only for an empty key.
        _ => Vec::new(),
    };
    let spans = match request.machines() {
        Some(machines) => machines.iter().map(|machine| Span::one(key_of(machine))).collect(),
        None => vec![Span::prefix(accounts.clone())],
    };
    let (mut before, pool) = (Book::default(), read(Span::one(pool_key.clone())).pop());
    if let Some(pool) = &pool {
        before.pool = Pool::decode(&pool.value)?;
    }
    for stored in spans.into_iter().flat_map(read) {
        let machine = PeerId::from_hex(&String::from_utf8_lossy(&stored.key[accounts.len()..]));
        before.accounts.extend(machine.zip(Some(Account::decode(&stored.value)?)));
    }
    let mut after = before.clone();
    let response = after.apply(&request.operation);
    if after == before {
        return Ok((response, None));
    }

    let put = |key: String, value| Op::Put(Put { key: key.into_bytes(), value, ..Put::default() });
    let delete = |span| Op::Delete(Delete { span, want_previous: false });
    let mut success = vec![match after.pool == Pool::default() {
        true => delete(Span::one(pool_key.clone())),
        false => put(pool_key.clone(), after.pool.encode()),
    }];
    let changed = after.accounts.iter().filter(|(machine, account)| before.accounts.get(machine) != Some(account));
    success.extend(changed.map(|(machine, account)| put(key_of(machine), account.encode())));
    let closed = before.accounts.keys().filter(|machine| !after.accounts.contains_key(machine));
    success.extend(closed.map(|machine| delete(Span::one(key_of(machine)))));
    if pool.is_none() {
        // Drop the keys that came with the backup of another cluster.
        let (all, own) = (Span::prefix(PREFIX), Span::prefix(own));
        success.extend([Span { key: all.key, end: own.key }, Span { key: own.end, end: all.end }].map(delete));
    }
    let target = Target::Modified(pool.map_or(0, |pool| pool.mod_revision));
    let compare = vec![Compare { span: Span::one(pool_key), relation: Relation::Equal, target }];
    Ok((response, Some(Txn { compare, success, failure: Vec::new() })))
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::Resources;
    use rialto_protocol::rights::{ACCOUNTS_MAX, Operation};

    use super::*;

    fn plan(store: &Store, cluster: u64, operation: Operation) -> (RightsResponse, Option<Txn>) {
        prepare(store, cluster, &RightsRequest::new("team", operation)).unwrap()
    }

    fn commit(store: &mut Store, txn: Option<Txn>) -> bool {
        matches!(store.apply(&Op::Txn(txn.unwrap())).unwrap().answer, OpResult::Txn { succeeded: true, .. })
    }

    #[test]
    fn concurrent_transactions_conflict_and_a_restored_cluster_starts_without_accounts() {
        let machines: Vec<PeerId> = (0..ACCOUNTS_MAX as u8).map(|n| PeerId([n; 32])).collect();
        let count = || Operation::Count(machines.iter().map(|machine| (*machine, Resources::of(1, 1))).collect());
        let mut store = Store::default();
        let (first, second) = (plan(&store, 5, count()).1, plan(&store, 5, count()).1);
        assert!(commit(&mut store, first) && !commit(&mut store, second));
        assert_eq!(plan(&store, 5, count()).1, None);
        assert_eq!(plan(&store, 5, Operation::List).0.accounts.len(), ACCOUNTS_MAX);
        for cluster in [4, 6] {
            assert_eq!(plan(&store, cluster, Operation::List).0, RightsResponse::default());
            let txn = plan(&store, cluster, count()).1;
            assert!(commit(&mut store, txn));
            assert_eq!(store.size().0, 1 + ACCOUNTS_MAX);
        }
        let txn = plan(&store, 6, Operation::Forfeit(machines.clone())).1;
        assert!(commit(&mut store, txn));
        assert_eq!(store.size().0, 0);
    }
}
