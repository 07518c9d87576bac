//! Recovery of a node whose disk was lost or rolled back.
//!
//! Such a node no longer has entries that it acknowledged. It stays out of elections until it has them again, and the
//! leader resends them. The index that it must reach is kept only in memory, so a restart during recovery loses it.

use raft::eraftpb::{Message, MessageType};

use super::Consensus;

/// Whether a message type belongs to leader election.
pub fn elects(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgTimeoutNow
    )
}

impl Consensus {
    /// Whether this node lacks entries that it once had. A node with an empty log is assumed to.
    pub(super) fn has_lost_entries(&self) -> bool {
        self.is_blank() || self.raw.raft.raft_log.last_index() < self.had
    }

    /// Handles a heartbeat that commits an entry which this node has lost. The library would panic on it. The heartbeat
    /// becomes an append after that entry, which the library rejects with its actual last index.
    pub(super) fn miss(&mut self, heartbeat: &mut Message) {
        self.had = self.had.max(heartbeat.commit);
        heartbeat.set_msg_type(MessageType::MsgAppend);
        // No entry has this term.
        (heartbeat.index, heartbeat.log_term) = (heartbeat.commit, u64::MAX);
    }

    /// Handles a rejection that shows a follower to have fewer entries than it acknowledged. Its match index falls back
    /// to its commit index, and the rest is resent. A delayed rejection only causes the same resend.
    pub(super) fn rewind_follower(&mut self, error: &Message) {
        let raft = &mut self.raw.raft;
        let there = raft.mut_prs().get_mut(error.from);
        if let Some(there) = there.filter(|there| error.reject_hint < there.matched) {
            there.matched = error.commit;
            // Otherwise the library would batch the resent entries into a queued message that starts at a later index.
            raft.msgs.retain(|waits| waits.to != error.from || waits.get_msg_type() != MessageType::MsgAppend);
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_of_raft as prost;
    use raft::eraftpb::{Entry, HardState, Snapshot};

    use super::*;
    use crate::consensus::{ELECTION_TICKS_MAX, Saved};

    /// Returns voter 2 of 3, with the first five entries.
    fn second() -> Consensus {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (5, 1);
        metadata.mut_conf_state().voters = vec![1, 2, 3];
        let hard = HardState { term: 1, vote: 0, commit: 5 };
        let (hard, snapshot) = (Some(hard.encode_to_vec()), Some(snapshot.encode_to_vec()));
        Consensus::restore(2, 1, &Saved { hard, snapshot, ..Saved::default() }).unwrap().0
    }

    /// Delivers a message to voter 2 and returns the messages that it sends.
    fn deliver(node: &mut Consensus, kind: MessageType, message: Message) -> Vec<Message> {
        let message = Message { msg_type: kind as i32, to: 2, ..message };
        node.message(message.from, &message.encode_to_vec());
        let mut sent = Vec::new();
        while let Some(step) = node.step() {
            node.persisted(step.writes.unwrap().number);
            sent.extend(step.sends.into_iter().chain(step.promises));
        }
        sent.iter().map(|(_, bytes)| Message::decode(bytes.as_slice()).unwrap()).collect()
    }

    /// With voter 1 gone, returns whether the node would vote for voter 3, and whether it would campaign itself.
    fn takes_part(node: &mut Consensus) -> (bool, bool) {
        (0..ELECTION_TICKS_MAX).for_each(|_| node.tick());
        let asks = Message { from: 3, term: 9, log_term: 1, index: 99, ..Message::default() };
        let sent = deliver(node, MessageType::MsgRequestPreVote, asks);
        let is_for = |sent: &Message| sent.get_msg_type() == MessageType::MsgRequestPreVoteResponse && !sent.reject;
        let (votes, term) = (sent.iter().any(is_for), node.term());
        let agrees = Message { from: 3, term: term + 1, ..Message::default() };
        deliver(node, MessageType::MsgRequestPreVoteResponse, agrees);
        (votes, node.term() > term)
    }

    #[test]
    fn a_node_that_lost_entries_stays_out_of_elections_until_it_has_them_again() {
        assert_eq!(takes_part(&mut second()), (true, true));
        let mut node = second();
        let counts_on = Message { from: 1, term: 1, commit: 9, ..Message::default() };
        let sent = deliver(&mut node, MessageType::MsgHeartbeat, counts_on);
        assert!(matches!(sent[..], [Message { reject: true, reject_hint: 5, .. }]), "{sent:?}");
        for (last, does) in [(5, false), (8, false), (9, true)] {
            let entries = (6..=last).map(|index| Entry { term: 1, index, ..Entry::default() }).collect();
            let more = Message { from: 1, term: 1, log_term: 1, index: 5, commit: 5, entries, ..Message::default() };
            deliver(&mut node, MessageType::MsgAppend, more);
            assert_eq!(takes_part(&mut node), (does, does), "{last}");
        }
    }
}
