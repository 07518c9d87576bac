//! Disks that were lost, or set back: what such a node had promised it does not know any more. It has no part in
//! elections until it has all that it had, and its leader, who counts on that, sends it anew. What it had is kept in
//! memory: a node that ends once more before it has caught up forgets that, too.

use raft::eraftpb::{Message, MessageType};

use super::Consensus;

/// Whether a message has to do with who is to lead.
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
    /// Whether this node lacks something that it had; of one that has nothing nobody can tell.
    pub(super) fn has_forgotten(&self) -> bool {
        self.is_blank() || self.raw.raft.raft_log.last_index() < self.had
    }

    /// A leader counts on an entry that was lost here. The library does not bear to hear of it; asked to go on behind
    /// that entry, it answers what it has.
    pub(super) fn miss(&mut self, heartbeat: &mut Message) {
        self.had = self.had.max(heartbeat.commit);
        heartbeat.set_msg_type(MessageType::MsgAppend);
        // No entry is of that term.
        (heartbeat.index, heartbeat.log_term) = (heartbeat.commit, u64::MAX);
    }

    /// Whoever answers that it has less than it had counts for no more than it is sure of, and is sent the rest again.
    /// An answer that comes late costs no more than that, either.
    pub(super) fn begin_again(&mut self, refusal: &Message) {
        let raft = &mut self.raw.raft;
        let there = raft.mut_prs().get_mut(refusal.from);
        if let Some(there) = there.filter(|there| refusal.reject_hint < there.matched) {
            there.matched = refusal.commit;
            // The library would add the rest to a message that has not gone yet, and that begins behind a later entry.
            raft.msgs.retain(|waits| waits.to != refusal.from || waits.get_msg_type() != MessageType::MsgAppend);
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

    /// The second of three voters, with the first five entries.
    fn second() -> Consensus {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (5, 1);
        metadata.mut_conf_state().voters = vec![1, 2, 3];
        let hard = HardState { term: 1, vote: 0, commit: 5 };
        let (hard, snapshot) = (Some(hard.encode_to_vec()), Some(snapshot.encode_to_vec()));
        Consensus::restore(2, 1, &Saved { hard, snapshot, ..Saved::default() }).unwrap().0
    }

    /// What comes of a message to the second.
    fn tell(node: &mut Consensus, kind: MessageType, message: Message) -> Vec<Message> {
        let message = Message { msg_type: kind as i32, to: 2, ..message };
        node.message(message.from, &message.encode_to_vec());
        let mut told = Vec::new();
        while let Some(step) = node.step() {
            node.persisted(step.writes.unwrap().number);
            told.extend(step.sends.into_iter().chain(step.promises));
        }
        told.iter().map(|(_, bytes)| Message::decode(bytes.as_slice()).unwrap()).collect()
    }

    /// Whether it would vote for the third, and would lead itself if the third were for it, when the first is gone.
    fn takes_part(node: &mut Consensus) -> (bool, bool) {
        (0..ELECTION_TICKS_MAX).for_each(|_| node.tick());
        let asks = Message { from: 3, term: 9, log_term: 1, index: 99, ..Message::default() };
        let told = tell(node, MessageType::MsgRequestPreVote, asks);
        let is_for = |told: &Message| told.get_msg_type() == MessageType::MsgRequestPreVoteResponse && !told.reject;
        let (votes, term) = (told.iter().any(is_for), node.term());
        let agrees = Message { from: 3, term: term + 1, ..Message::default() };
        tell(node, MessageType::MsgRequestPreVoteResponse, agrees);
        (votes, node.term() > term)
    }

    #[test]
    fn whoever_has_forgotten_something_has_no_part_in_elections_until_it_has_it_again() {
        assert_eq!(takes_part(&mut second()), (true, true));
        let mut node = second();
        let counts_on = Message { from: 1, term: 1, commit: 9, ..Message::default() };
        let told = tell(&mut node, MessageType::MsgHeartbeat, counts_on);
        assert!(matches!(told[..], [Message { reject: true, reject_hint: 5, .. }]), "{told:?}");
        for (last, does) in [(5, false), (8, false), (9, true)] {
            let entries = (6..=last).map(|index| Entry { term: 1, index, ..Entry::default() }).collect();
            let more = Message { from: 1, term: 1, log_term: 1, index: 5, commit: 5, entries, ..Message::default() };
            tell(&mut node, MessageType::MsgAppend, more);
            assert_eq!(takes_part(&mut node), (does, does), "{last}");
        }
    }
}
