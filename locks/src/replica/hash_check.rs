//! The periodic comparison of stores between replicas, and the repair of a replica that differs.
//!
//! A check is a marker in the log. Each replica hashes its store after that entry and sends the hash to the other
//! members. A replica whose hash differs from that of a majority of the voters has *diverged*. It serves no client and
//! does not lead until a leader from that majority has sent it a snapshot. It keeps its log and its vote meanwhile.
//!
//! The marker is a read, so replicas of protocol 2 apply it without effect. They send no hash.

use std::collections::{BTreeMap, BTreeSet};

use super::Replica;
use crate::injected_bug::InjectedBug;
use crate::kv::{Op, Range, Span};
use crate::pending::Origin;
use crate::wire::{Body, Request};

/// The interval between hash checks of a small store, in ms.
pub const HASH_CHECK_MS: u64 = 10_000;
/// Each MiB of the store lengthens the interval by this many ms, which bounds the share of time spent hashing.
const MS_PER_MIB: u64 = 1_000;
/// How long a replica waits for the other hashes before it reports a check as undecided, in ms.
const COLLECT_MS: u64 = 3_000;
/// The key that the marker reads.
const MARKER_KEY: &[u8] = b"_rialto/hash-check";

/// What the hash checks have shown about a replica's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Integrity {
    /// Whether the store differs from that of a majority of the voters, and is not repaired yet.
    pub diverged: bool,
    /// Whether the store differed from another in the last check, and no majority showed which is right.
    pub disputed: bool,
    /// The number of repairs since the replica started.
    pub repairs: u64,
}

/// A replica's hash in one check.
#[derive(Debug, PartialEq, Eq)]
struct Report {
    /// The context of the marker's log entry, which is unique.
    round: Vec<u8>,
    hash: [u8; 32],
}

/// The state of the hash checks.
#[derive(Debug, Default)]
pub(super) struct HashCheck {
    integrity: Integrity,
    /// When the last check was requested or applied.
    last_ms: u64,
    /// Whether a check was requested since the store was loaded from the disk or from a snapshot.
    requested: bool,
    /// The latest report of each member, including this replica.
    reports: BTreeMap<u64, Report>,
    /// The members whose hash was that of the majority, in the last check that had one.
    trusted: BTreeSet<u64>,
}

fn marker() -> Op {
    Op::Range(Range { count_only: true, ..Range::of(Span::one(MARKER_KEY)) })
}

/// Whether an operation starts a hash check. Clients' reads do not go through the log, except in transactions.
pub(super) fn is_marker(op: &Op) -> bool {
    matches!(op, Op::Range(range) if range.span.key == MARKER_KEY)
}

impl HashCheck {
    /// Returns the report that more than half of the voters sent.
    fn majority(&self, voters: &BTreeSet<u64>) -> Option<&Report> {
        let reports = || voters.iter().filter_map(|voter| self.reports.get(voter));
        reports().find(|one| 2 * reports().filter(|other| other == one).count() > voters.len())
    }
}

impl Replica {
    /// The result of the hash checks so far.
    pub fn integrity(&self) -> Integrity {
        self.hashes.integrity
    }

    /// Whether the store is known to be wrong. The replica then rejects all requests.
    pub fn has_diverged(&self) -> bool {
        self.hashes.integrity.diverged
    }

    /// Runs on every tick. Requests a snapshot if the store has diverged, and otherwise a check if one is due.
    pub(super) fn hash_check_tick(&mut self) {
        let leader = self.consensus.leader();
        if leader == 0 || self.plant == Some(InjectedBug::IgnoreHashes) {
            return;
        }
        if self.has_diverged() {
            if self.hashes.trusted.contains(&leader) {
                self.consensus.request_snapshot();
            }
            return;
        }
        let elapsed_ms = self.now_ms.saturating_sub(self.hashes.last_ms);
        if elapsed_ms >= self.wait_ms(COLLECT_MS, 12).min(HASH_CHECK_MS - COLLECT_MS) {
            self.hashes.integrity.disputed = self.is_disputed();
        }
        let mebibytes = self.store.total(|store| store.size().1 + store.history_bytes()) as u64 >> 20;
        let interval_ms = HASH_CHECK_MS + mebibytes * MS_PER_MIB;
        // A follower steps in only if the leader starts no checks, as a leader of protocol 2 does not.
        let wait_ms = if self.consensus.is_leader() { interval_ms } else { 2 * interval_ms };
        if (self.hashes.requested && elapsed_ms < wait_ms) || self.other_members().is_empty() {
            return;
        }
        (self.hashes.requested, self.hashes.last_ms) = (true, self.now_ms);
        if self.consensus.is_leader() {
            self.pending.batch.push((Origin::HashCheck, marker()));
        } else {
            // No request waits under this ID, so the response is dropped.
            let id = self.number();
            self.send(leader, Body::Ask { id, ask: Request::Write(marker()) });
        }
    }

    /// Hashes the store after the entry with a marker, and sends the hash to the other members.
    pub(super) fn report_hash(&mut self, round: Vec<u8>) {
        if self.plant == Some(InjectedBug::IgnoreHashes) {
            return;
        }
        let hash = self.store.hash();
        for member in self.other_members() {
            self.send(member, Body::Hash { round: round.clone(), hash });
        }
        self.hashes.last_ms = self.now_ms;
        self.hashes.reports.insert(self.config.node, Report { round, hash });
    }

    pub(super) fn receive_hash(&mut self, from: u64, round: Vec<u8>, hash: [u8; 32]) {
        self.hashes.reports.insert(from, Report { round, hash });
        self.hashes.reports.retain(|node, _| self.consensus.knows(*node));
        self.compare_hashes();
    }

    /// Takes this replica out of service if its hash differs from the majority's.
    pub(super) fn compare_hashes(&mut self) {
        let Some(majority) = self.hashes.majority(&self.consensus.group().voters) else { return };
        let own = self.hashes.reports.get(&self.config.node);
        let differs = own.is_some_and(|own| own.round == majority.round && own.hash != majority.hash);
        let agreeing = self.hashes.reports.iter().filter(|(_, report)| *report == majority);
        self.hashes.trusted = agreeing.map(|(node, _)| *node).collect();
        if differs && !self.has_diverged() {
            self.hashes.integrity = Integrity { diverged: true, disputed: false, ..self.hashes.integrity };
            self.consensus.bar_from_leading(true);
            self.follow_leader();
            self.fail_all_pending();
        }
    }

    /// Records that a snapshot from the leader has replaced the store. The next tick requests a check of it.
    pub(super) fn store_replaced(&mut self) {
        let repairs = self.hashes.integrity.repairs + u64::from(self.has_diverged());
        self.hashes = HashCheck { integrity: Integrity { repairs, ..Integrity::default() }, ..HashCheck::default() };
        self.consensus.bar_from_leading(false);
    }

    /// Whether a member sent another hash in this replica's last check, and no majority confirmed this replica's.
    fn is_disputed(&self) -> bool {
        let Some(own) = self.hashes.reports.get(&self.config.node) else { return false };
        self.hashes.reports.values().any(|other| other.round == own.round && other.hash != own.hash)
            && self.hashes.majority(&self.consensus.group().voters) != Some(own)
    }

    pub(super) fn other_members(&self) -> Vec<u64> {
        self.consensus.others().into_iter().map(|(node, _)| node).collect()
    }
}
