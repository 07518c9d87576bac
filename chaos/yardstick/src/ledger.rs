//! A minimal model of the ledger: the records that membership needs, and which machine holds which.

use std::collections::BTreeSet;

/// One record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    Machine {
        life: u64,
    },
    /// `unreachable_us` is the time at which all observers found the subject unreachable.
    Verdict {
        subject: usize,
        life: u64,
        unreachable_us: Option<u64>,
    },
    Withdrawn {
        subject: usize,
    },
}

impl Record {
    fn has_key_of(&self, other: &Record) -> bool {
        let subject = |record: &Record| match record {
            Record::Machine { .. } => None,
            Record::Verdict { subject, .. } | Record::Withdrawn { subject } => Some(*subject),
        };
        subject(self) == subject(other)
    }
}

/// All records ever written, by owner. Sequence numbers start at 1.
pub struct Log(Vec<Vec<Record>>);

impl Log {
    /// Creates a log in which each machine has written its machine record.
    pub fn new(machines: usize) -> Self {
        Self(vec![vec![Record::Machine { life: 1 }]; machines])
    }

    /// Appends a record and returns its sequence number.
    pub fn write(&mut self, owner: usize, record: Record) -> u32 {
        self.0[owner].push(record);
        self.0[owner].len() as u32
    }

    pub fn get(&self, owner: usize, seq: u32) -> Record {
        self.0[owner][seq as usize - 1]
    }

    /// Whether a later record of the same key is held.
    pub fn is_outdated(&self, owner: usize, seq: u32, holds: impl Fn(u32) -> bool) -> bool {
        let record = self.get(owner, seq);
        let later = seq + 1..=self.0[owner].len() as u32;
        later.into_iter().any(|later| self.get(owner, later).has_key_of(&record) && holds(later))
    }
}

/// The records that one machine holds: for each owner a gapless prefix, and some later records.
pub struct Replica {
    complete: Vec<u32>,
    beyond: BTreeSet<(usize, u32)>,
    sum: u64,
}

impl Replica {
    /// Creates a replica that holds every machine record.
    pub fn new(machines: usize) -> Self {
        Self { complete: vec![1; machines], beyond: BTreeSet::new(), sum: 0 }
    }

    pub fn complete(&self, owner: usize) -> u32 {
        self.complete[owner]
    }

    pub fn has(&self, owner: usize, seq: u32) -> bool {
        seq <= self.complete[owner] || self.beyond.contains(&(owner, seq))
    }

    /// Stores a record and returns whether it was new.
    pub fn take(&mut self, owner: usize, seq: u32) -> bool {
        if self.has(owner, seq) {
            return false;
        }
        self.beyond.insert((owner, seq));
        while self.beyond.remove(&(owner, self.complete[owner] + 1)) {
            self.complete[owner] += 1;
            self.sum ^= rialto_protocol::base::ids::rendezvous(owner as u64 + 1, u64::from(self.complete[owner]));
        }
        true
    }

    /// A hash over [`Replica::digest`].
    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// For each owner, the end of the gapless prefix.
    pub fn digest(&self) -> Vec<u32> {
        self.complete.clone()
    }

    /// Returns the ranges missing here as (owner, after), and those missing at the other machine as (owner, after,
    /// through).
    #[allow(clippy::type_complexity)]
    pub fn differences(&self, theirs: &[u32]) -> (Vec<(usize, u32)>, Vec<(usize, u32, u32)>) {
        let both = || self.complete.iter().copied().zip(theirs.iter().copied()).enumerate();
        let lacks = both().filter(|(_, (mine, theirs))| mine < theirs).map(|(owner, (mine, _))| (owner, mine));
        let has =
            both().filter(|(_, (mine, theirs))| mine > theirs).map(|(owner, (mine, theirs))| (owner, theirs, mine));
        (lacks.collect(), has.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_complete_up_to_the_first_gap() {
        let mut replica = Replica::new(2);
        assert!(!replica.take(0, 1), "that was there");
        assert!(replica.take(0, 3) && !replica.take(0, 3));
        assert_eq!((replica.complete(0), replica.has(0, 3), replica.sum()), (1, true, Replica::new(2).sum()));
        assert!(replica.take(0, 2));
        assert_eq!(replica.complete(0), 3);
        assert_ne!(replica.sum(), Replica::new(2).sum());
        assert_eq!(replica.differences(&[1, 4]), (vec![(1, 1)], vec![(0, 1, 3)]));
    }

    #[test]
    fn a_verdict_that_was_withdrawn_is_outdated() {
        let mut log = Log::new(1);
        let verdict = log.write(0, Record::Verdict { subject: 7, life: 1, unreachable_us: None });
        let other = log.write(0, Record::Verdict { subject: 8, life: 1, unreachable_us: None });
        let withdrawn = log.write(0, Record::Withdrawn { subject: 7 });
        assert!(log.is_outdated(0, verdict, |seq| seq == withdrawn));
        assert!(!log.is_outdated(0, verdict, |_| false));
        assert!(!log.is_outdated(0, other, |_| true));
    }
}
