//! Recovery of a node whose disk was lost or rolled back.
//!
//! Such a node no longer has entries that it acknowledged. It stays out of elections until it has them again, and the
//! leader resends them. It learns the index that it must reach from a heartbeat or with a snapshot, and stores that
//! index with its hard state, so that a restart during recovery does not let it vote.

use prost::Message as _;
use prost::encoding;
use prost_of_raft as prost;
use raft::eraftpb::{HardState, Message, MessageType};

use super::Consensus;

/// The protobuf field that follows the stored hard state while entries are missing. The library ignores it.
const HAD_FIELD: u32 = 15;

/// Reads the index that a node must reach from its stored hard state. Returns 0 if there is none.
pub fn stored_had(mut hard: &[u8]) -> u64 {
    // Every field of a hard state is a varint.
    let field = || Some((encoding::decode_key(&mut hard).ok()?.0, encoding::decode_varint(&mut hard).ok()?));
    std::iter::from_fn(field).find(|(number, _)| *number == HAD_FIELD).map_or(0, |(_, had)| had)
}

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

    /// Encodes the hard state for the disk, with the index that this node has yet to reach.
    pub(super) fn encode_hard_state(&self, hard: &HardState) -> Vec<u8> {
        let mut bytes = hard.encode_to_vec();
        if self.raw.raft.raft_log.last_index() < self.had {
            encoding::uint64::encode(HAD_FIELD, &self.had, &mut bytes);
        }
        bytes
    }

    /// Adds to each snapshot the last index that may be committed. A snapshot is older than that, and its receiver may
    /// have acknowledged the entries in between to an earlier leader. The library does not use this field of a snapshot.
    pub(super) fn with_commit_index(&self, mut messages: Vec<Message>) -> Vec<Message> {
        let (log, term) = (&self.raw.raft.raft_log, self.raw.raft.term);
        for message in messages.iter_mut().filter(|message| message.get_msg_type() == MessageType::MsgSnapshot) {
            // A new leader does not know which entries of earlier terms are committed.
            let is_earlier = |index: &u64| log.term(*index).is_ok_and(|of| of < term);
            message.commit = (log.committed..=log.last_index()).rev().find(is_earlier).unwrap_or(log.committed);
        }
        messages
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
    use raft::eraftpb::{Entry, Snapshot};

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
    fn a_snapshot_alone_does_not_let_an_emptied_node_vote_even_after_a_restart() {
        let mut node = Consensus::restore(2, 1, &Saved::default()).unwrap().0;
        let snapshot = Some(second().raw.store().snapshot.clone());
        let msg_type = MessageType::MsgSnapshot as i32;
        let refill = Message { msg_type, from: 1, to: 2, term: 1, commit: 7, snapshot, ..Message::default() };
        node.message(1, &refill.encode_to_vec());
        let mut saved = Saved::default();
        saved.write(&node.step().unwrap().writes.unwrap());

        let mut node = Consensus::restore(2, 1, &saved).unwrap().0;
        assert_eq!(takes_part(&mut node), (false, false));
        let entries = (6..=7).map(|index| Entry { term: 1, index, ..Entry::default() }).collect();
        let rest = Message { from: 1, term: 1, log_term: 1, index: 5, commit: 7, entries, ..Message::default() };
        deliver(&mut node, MessageType::MsgAppend, rest);
        assert_eq!(takes_part(&mut node), (true, true));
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
