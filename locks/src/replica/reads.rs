//! Linearizable reads, lease renewals and lease inspections. Each waits for a read index, then uses the local state.

use super::Replica;
use crate::KeySpace;
use crate::injected_bug::InjectedBug;
use crate::kv::{Applied, Bytes, LeaseState, OpResult, Range, RequestError};
use crate::lessor::LeaseKey;
use crate::pending::{Origin, Reads, Wait};
use crate::replica::{PENDING_MAX, Ticket};

/// The retry interval for a read index request, in ms. The request or response may be lost, or the leader may be new.
const READ_RETRY_MS: u64 = 150;

impl Replica {
    pub(super) fn read(&mut self, ticket: Ticket, space: KeySpace, range: Range) {
        let space = if self.plant == Some(InjectedBug::SharedKeys) { KeySpace::default() } else { space };
        if self.plant == Some(InjectedBug::StaleRead) {
            let answer = self.store.space(&space).range(&range);
            return self.answer(Origin::Here(ticket), answer);
        }
        if self.has_diverged() {
            return self.answer(Origin::Here(ticket), Err(RequestError::NoLeader));
        }
        if self.pending.len() >= PENDING_MAX {
            return self.answer(Origin::Here(ticket), Err(RequestError::Busy));
        }
        let until_ms = self.response_deadline_ms();
        self.pending.fresh.push((Wait::Read { ticket, space, range }, until_ms));
    }

    /// Requests one read index for all reads that arrived since the previous request.
    pub(super) fn request_read_index(&mut self) {
        if self.pending.fresh.is_empty() || self.consensus.leader() == 0 {
            return;
        }
        let waits = std::mem::take(&mut self.pending.fresh);
        let number = self.send_read_request();
        self.pending.reads.insert(number, Reads { asked_ms: self.now_ms, index: None, waits });
    }

    /// Requests a read index, and returns the number of the request. Each has a new one, because the leader would take
    /// late acknowledgements of an earlier request for those of its repetition.
    fn send_read_request(&mut self) -> u64 {
        let number = self.number();
        // The seed in the context excludes responses that were meant for an earlier run of this replica.
        self.consensus.read([self.config.seed.to_be_bytes(), number.to_be_bytes()].concat());
        number
    }

    /// Sends another request if a read index is overdue. The responses to the earlier requests still count.
    pub(super) fn retry_reads(&mut self) {
        let (now_ms, retry_ms) = (self.now_ms, self.wait_ms(READ_RETRY_MS, 3));
        let is_overdue = |reads: &Reads| reads.index.is_none() && reads.asked_ms + retry_ms <= now_ms;
        if self.consensus.leader() != 0 && self.pending.reads.values().any(is_overdue) {
            self.pending.reads.values_mut().for_each(|reads| reads.asked_ms = now_ms);
            self.send_read_request();
        }
    }

    /// Records the read indexes that have arrived. Each serves all the reads that had arrived when it was requested.
    pub(super) fn learn_indexes(&mut self, reads: Vec<(Vec<u8>, u64)>) {
        for (context, index) in reads {
            let number = context.get(8..16).and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
            let is_ours = context.get(..8) == Some(&self.config.seed.to_be_bytes()[..]);
            let Some(number) = number.filter(|number| is_ours && *number <= self.last_number) else { continue };
            for (_, batch) in self.pending.reads.range_mut(..=number) {
                batch.index.get_or_insert(index);
            }
        }
    }

    /// Serves the batches whose read index has been applied.
    pub(super) fn serve_reads(&mut self) {
        let applied = self.consensus.applied();
        let is_due = |reads: &Reads| reads.index.is_some_and(|index| index <= applied);
        let due: Vec<u64> = self.pending.reads.iter().filter(|(_, reads)| is_due(reads)).map(|(at, _)| *at).collect();
        for number in due {
            let Some(reads) = self.pending.reads.remove(&number) else { continue };
            for (wait, _) in reads.waits {
                match wait {
                    Wait::Read { ticket, space, range } => {
                        let answer = self.store.space(&space).range(&range);
                        self.answer(Origin::Here(ticket), answer);
                    }
                    Wait::Renew { origin, lease } => self.renew(origin, &lease),
                    Wait::Look { origin, lease } => {
                        let answer = self.look(&lease);
                        self.answer(origin, answer);
                    }
                }
            }
        }
    }

    /// Resets a lease to its full TTL. Leadership must have been confirmed after the request arrived.
    pub(super) fn renew(&mut self, origin: Origin, lease: &LeaseKey) {
        if self.leads.is_none() {
            return self.answer(origin, Err(RequestError::NotLeader));
        }
        let ttl_seconds = self.store.space(&lease.0).lease(lease.1).map(|lease| lease.ttl_seconds);
        // A lease that is being revoked counts as expired.
        let answer = match ttl_seconds.filter(|ttl_seconds| self.start_lease(lease, *ttl_seconds)) {
            Some(_) => self.look(lease),
            None => Err(RequestError::LeaseNotFound),
        };
        self.answer(origin, answer);
    }

    fn look(&self, key: &LeaseKey) -> Result<Applied, RequestError> {
        if self.leads.is_none() {
            return Err(RequestError::NotLeader);
        }
        let (store, id) = (self.store.space(&key.0), key.1);
        let lease = store.lease(id).ok_or(RequestError::LeaseNotFound)?;
        let left_ms = self.lessor.left_ms(key, self.now_ms).map_or(-1, |left| i64::try_from(left).unwrap_or(i64::MAX));
        let keys = lease.keys().map(|key| Bytes(key.to_vec())).collect();
        let state = LeaseState { id, granted_seconds: lease.ttl_seconds, left_ms, keys };
        Ok(Applied { revision: store.revision(), answer: OpResult::Lease(state) })
    }
}
