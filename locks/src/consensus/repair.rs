//! Replacement of a follower's state by a snapshot from the leader, although the follower's log is up to date.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_INDEX, StateRole};

use super::Consensus;

impl Consensus {
    /// Makes this node step down and keeps it from being elected, or lifts that bar. It still votes for other nodes.
    pub(crate) fn bar_from_leading(&mut self, barred: bool) {
        self.barred = barred;
        let raft = &mut self.raw.raft;
        if barred && raft.state != StateRole::Follower {
            raft.become_follower(raft.term, 0);
            self.draw();
        }
    }

    /// Asks the leader for a snapshot that covers this node's whole log. The node accepts no entries until it arrives.
    pub(crate) fn request_snapshot(&mut self) {
        // This fails while a request is pending, and until the log has an entry of the leader's term.
        let _ = self.raw.request_snapshot();
    }

    /// Whether a follower has requested a snapshot that is newer than the stored one and can be taken now.
    pub(crate) fn owes_snapshot(&self) -> bool {
        let raft = &self.raw.raft;
        let possible = raft.raft_log.store.snapshot.get_metadata().index + 1..=raft.raft_log.applied();
        self.is_leader() && raft.prs().iter().any(|(_, there)| possible.contains(&there.pending_request_snapshot))
    }

    /// Whether a message must be dropped because of the bar or of a pending snapshot request.
    pub(super) fn disturbs_repair(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            // A rejection is still needed, because it may carry a later term.
            MessageType::MsgRequestPreVoteResponse => self.barred && !message.reject,
            MessageType::MsgTimeoutNow => self.barred,
            // The library would accept a delayed older snapshot, and discard acknowledged entries for it.
            MessageType::MsgSnapshot => {
                message.get_snapshot().get_metadata().index < self.raw.raft.pending_request_snapshot
            }
            _ => false,
        }
    }

    /// Withdraws a snapshot request from an earlier term. The new leader's log may never reach the requested index.
    pub(super) fn withdraw_outdated_request(&mut self, term_before: u64) {
        if self.raw.raft.term != term_before {
            self.raw.raft.pending_request_snapshot = INVALID_INDEX;
        }
    }
}
