//! Membership changes: moves the Raft configuration toward the desired voters and learners, one log entry at a time.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::Consensus;

/// A node that lags by this many entries is not ready to vote.
const LAG_MAX: u64 = 512;

impl Consensus {
    /// Proposes the next step toward these voters and learners, if this node leads and no change is in progress. A new
    /// voter must catch up as a learner first.
    pub fn change(&mut self, voters: &BTreeSet<u64>, learners: &BTreeSet<u64>) {
        let group = self.group();
        if !group.is_leader || group.changing {
            return;
        }
        let me = self.raw.raft.id;
        if !voters.contains(&me) && !group.voters.is_disjoint(voters) {
            return self.hand_over(group.voters.intersection(voters));
        }
        // If none of the desired voters votes yet, add them first. A later call then finds a successor.
        let voters = &(voters | &BTreeSet::from([me]));
        let new_voters: BTreeSet<u64> = voters.difference(&group.voters).copied().collect();
        let ready = new_voters.iter().all(|node| group.learners.contains(node) && self.keeps_up(*node));
        let mut changes = Vec::new();
        let mut change = |node: &u64, kind: ConfChangeType| {
            let mut single = ConfChangeSingle { node_id: *node, ..ConfChangeSingle::default() };
            single.set_change_type(kind);
            changes.push(single);
        };
        let learning = new_voters.iter().chain(learners).filter(|node| !group.voters.contains(node));
        let learning: BTreeSet<u64> = learning.copied().collect();
        if ready {
            new_voters.iter().for_each(|node| change(node, ConfChangeType::AddNode));
            group.voters.difference(voters).for_each(|node| change(node, ConfChangeType::RemoveNode));
        }
        learning.difference(&group.learners).for_each(|node| change(node, ConfChangeType::AddLearnerNode));
        let idle = group.learners.difference(&learning);
        idle.for_each(|node| change(node, ConfChangeType::RemoveNode));
        if changes.is_empty() {
            return;
        }
        let mut all = ConfChangeV2 { changes, ..ConfChangeV2::default() };
        all.set_transition(ConfChangeTransition::Auto);
        // This fails only while another change is in progress. The next call retries.
        let _ = self.raw.propose_conf_change(Vec::new(), all);
    }

    /// Transfers leadership before this node is removed. The library does not support a leader that is not a voter.
    fn hand_over<'a>(&mut self, successors: impl Iterator<Item = &'a u64>) {
        let successors = successors.copied().filter(|node| self.keeps_up(*node));
        let progress = |node: &u64| self.raw.raft.prs().get(*node).map(|there| there.matched);
        if let Some(successor) = successors.max_by_key(progress).filter(|_| self.raw.raft.lead_transferee.is_none()) {
            self.raw.transfer_leader(successor);
        }
    }

    /// Whether a node is reachable and has nearly the whole log. The library presumes a new node to be active, so only
    /// an acknowledged entry proves that it is reachable.
    fn keeps_up(&self, node: u64) -> bool {
        let raft = &self.raw.raft;
        let there = raft.prs().get(node).filter(|there| there.recent_active && there.matched > 0);
        there.is_some_and(|there| there.matched + LAG_MAX > raft.raft_log.last_index())
    }

    /// Lists the other members and whether the leader finds each healthy: a voter must respond, and a learner must keep
    /// up.
    pub fn others(&self) -> Vec<(u64, bool)> {
        let raft = &self.raw.raft;
        let learners = raft.prs().conf().learners();
        let others = raft.prs().iter().filter(|(node, _)| **node != raft.id);
        let does = |node: u64, answers: bool| if learners.contains(&node) { self.keeps_up(node) } else { answers };
        others.map(|(node, there)| (*node, does(*node, there.recent_active))).collect()
    }

    /// Completes a joint configuration change that the previous leader left unfinished.
    pub(super) fn leave_joint(&mut self) {
        let raft = &self.raw.raft;
        let is_joint = !raft.prs().conf().to_conf_state().voters_outgoing.is_empty();
        if is_joint && raft.state == StateRole::Leader && !raft.has_pending_conf() {
            let _ = self.raw.propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
    }
}
