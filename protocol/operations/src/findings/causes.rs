//! Follows the causes that findings name, so that each consequence stands under its first cause.

use std::collections::BTreeMap;

use rialto_protocol::api::findings::Finding;

/// The longest chain of causes that is followed. Concurrent deploys can form a cycle.
const CHAIN_MAX: usize = 8;

/// For each finding, the position of the certain finding that it names as its cause.
fn parents(all: &[Finding]) -> Vec<Option<usize>> {
    let certain = all.iter().enumerate().filter(|(_, one)| !one.is_uncertain);
    let index: BTreeMap<_, _> =
        certain.map(|(at, one)| ((one.kind, one.namespace.as_deref(), one.subject.as_str()), at)).collect();
    let parent = |finding: &Finding| {
        let (kind, subject) = finding.cause.as_ref()?;
        let own = finding.namespace.as_deref();
        let find = |kind, namespace| index.get(&(kind, namespace, subject.as_str())).copied();
        let crash = find(Finding::TASK_FAILING, own).filter(|_| *kind == Finding::SERVICE_DOWN);
        find(*kind, own).or(find(*kind, None)).or(crash)
    };
    all.iter().map(parent).collect()
}

/// Replaces each cause with the first of its chain, and drops one that is not in the list.
pub(super) fn link(all: &mut [Finding]) {
    let lost = all.iter().find(|one| one.kind == Finding::MACHINE_DOWN && !one.is_uncertain);
    let lost = lost.map(|one| (one.kind, one.subject.clone()));
    all.iter_mut().filter(|one| one.kind == Finding::QUORUM_LOST).for_each(|one| one.cause.clone_from(&lost));
    let parents = parents(all);
    for (at, parent) in parents.iter().enumerate() {
        let mut chain = std::iter::successors(*parent, |next| parents[*next]).take(CHAIN_MAX);
        let first = chain.find(|next| parents[*next].is_none());
        all[at].cause = first.map(|first| (all[first].kind, all[first].subject.clone()));
    }
}

/// Puts the serious findings first, and each consequence after its cause.
pub(super) fn ordered(all: Vec<Finding>) -> Vec<Finding> {
    let rank = |(at, parent): (usize, Option<usize>)| {
        let first = parent.unwrap_or(at);
        (all[first].severity, first, parent.is_some(), at)
    };
    let ranks: Vec<_> = parents(&all).into_iter().enumerate().map(rank).collect();
    BTreeMap::from_iter(ranks.into_iter().zip(all)).into_values().collect()
}
