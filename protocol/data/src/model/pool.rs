//! Shares bounded pools among namespaces, so that one namespace cannot exhaust a pool for the others.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::app::NAMESPACE;
use crate::base::order::OrderBy;

/// The amount that `namespace` may still take. `usage` lists amounts in use, each with its namespace.
///
/// The default namespace has `limit` to itself. The others share twice that amount, and each may hold as much as it
/// leaves free. One of them alone therefore also reaches `limit`.
pub fn room<'a>(namespace: &str, limit: usize, usage: impl IntoIterator<Item = (&'a str, usize)>) -> usize {
    let (mut held, mut shared) = (0, 0);
    for (user, amount) in usage {
        held += if user == namespace { amount } else { 0 };
        shared += if user == NAMESPACE { 0 } else { amount };
    }
    match namespace {
        NAMESPACE => limit.saturating_sub(held),
        _ => (2 * limit).saturating_sub(shared + held).div_ceil(2),
    }
}

/// Sorts items that are given oldest first into the order of their eviction: always the oldest item of the namespace
/// that has the most.
#[doc(hidden)]
pub fn sort_for_eviction<'a, T: Clone>(items: &mut [T], namespace_of: impl Fn(&T) -> &'a str) {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let rank = |item: &T| {
        let count = counts.entry(namespace_of(item)).or_default();
        *count += 1;
        (Reverse(*count), item.clone())
    };
    let mut ranked: Vec<(Reverse<usize>, T)> = items.iter().rev().map(rank).collect();
    ranked.reverse();
    ranked.order_by_key(|(rank, _)| *rank);
    items.iter_mut().zip(ranked).for_each(|(place, (_, item))| *place = item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greedy_namespace_leaves_room_for_the_others() {
        let mut usage: Vec<(&str, usize)> = Vec::new();
        for (namespace, expected) in [("a", 256), ("default", 256), ("b", 128), ("c", 64)] {
            assert_eq!(room(namespace, 256, usage.clone()), expected);
            usage.push((namespace, expected - 1));
            assert_eq!(room(namespace, 256, usage.clone()), 1);
            usage.push((namespace, 1));
            assert_eq!(room(namespace, 256, usage.clone()), 0);
        }
    }

    #[test]
    fn the_largest_namespace_is_evicted_first() {
        let mut items = [("quiet", 1), ("busy", 2), ("busy", 3), ("busy", 4)];
        sort_for_eviction(&mut items, |(namespace, _)| namespace);
        assert_eq!(items.map(|(_, age)| age), [2, 3, 1, 4]);
    }
}
