//! Divides a namespace's limit between its ordinary and its spare tasks. Ordinary tasks come first, even pending ones.

use crate::brain::env::Env;
use crate::model::namespace::quota_amounts;
use crate::placement::shares::Headroom;

/// The number of entries in a namespace's queue for which spare tasks leave room.
const AHEAD_MAX: usize = 64;

/// The part of a namespace's limit that all its spare tasks together may hold, and whether the limit holds back
/// ordinary tasks that would fit without them.
///
/// Pending tasks count even if no machine has room for them. Otherwise spare tasks would start and be evicted in turn.
pub(in crate::brain) fn spare_limit(env: &Env, namespace: &str) -> (Headroom, bool) {
    let Some(shares) = env.shares() else { return Default::default() };
    let account = shares.account(namespace);
    let mut ordinary = account.held.clone();
    ordinary.sub(&shares.spare().account(namespace).held);
    let (mut left, mut is_waiting) = (Headroom::under(&account.quota.limit, &ordinary), false);
    if left.is_unlimited() {
        return (left, false);
    }
    for ((_, app, name, _), pending) in env.pending_in(namespace, AHEAD_MAX).filter(|(_, one)| !one.need.is_spare()) {
        let amounts = quota_amounts(&pending.need);
        let fits = left.copies(&amounts).min(pending.count);
        let service = env.state.documents().get(app).and_then(|document| document.spec.services.get(name));
        if fits == pending.count || service.is_some_and(|service| !service.gang) {
            left.take(&amounts, fits);
            is_waiting |= pending.at_limit && fits > 0;
        }
    }
    (left, is_waiting)
}
