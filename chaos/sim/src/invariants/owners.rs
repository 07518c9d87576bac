//! P3: only owners write records. Each sequence number of an owner names one record forever, a record is durable on its
//! owner before it is sent, and no peer signs for another.
//!
//! Signatures ensure that every peer holds the records that their owners wrote, because only an owner's driver can sign
//! for it in the simulation.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::{Draft, Signature, Stored};
use rialto_protocol::wire::Message;

/// The records that each owner has written.
#[derive(Debug, Default)]
pub struct Owners {
    /// For each owner, a hash prefix of each durable record, by sequence number.
    written: BTreeMap<PeerId, BTreeMap<u64, [u8; 8]>>,
    /// The identities whose disks were rolled back. One of their sequence numbers may name two records.
    forked: BTreeSet<PeerId>,
    /// For each signature prefix, whether the signed records are durable.
    signatures: HashMap<[u8; 16], bool>,
}

fn head(signature: &Signature) -> [u8; 16] {
    signature.0[..16].try_into().expect("a signature has more than 16 bytes")
}

impl Owners {
    /// The highest sequence number that an owner has made durable.
    pub fn last(&self, owner: &PeerId) -> u64 {
        self.written.get(owner).and_then(BTreeMap::last_key_value).map_or(0, |(seq, _)| *seq)
    }

    /// Allows this owner to reuse sequence numbers from now on.
    pub fn forked(&mut self, owner: PeerId) {
        self.forked.insert(owner);
    }

    /// Whether the owner's disk was ever rolled back.
    pub fn is_forked(&self, owner: &PeerId) -> bool {
        self.forked.contains(owner)
    }

    /// Whether the owner wrote exactly this record.
    pub fn wrote(&self, stored: &Stored) -> bool {
        let record = &stored.record;
        let written = self.written.get(&record.owner).and_then(|records| records.get(&record.seq));
        written.is_some_and(|hash| *hash == record.hash().0[..8])
    }

    pub fn signed(
        &mut self,
        machine: usize,
        owner: &PeerId,
        draft: &Draft,
        signature: &Signature,
    ) -> Result<(), String> {
        if draft.owner != *owner || draft.records.iter().any(|record| record.owner != *owner) {
            return Err(format!("m{machine} signed another peer's records as its own"));
        }
        for (n, record) in draft.records.iter().enumerate() {
            let seq = record.seq;
            if seq != draft.prev + 1 + n as u64 {
                return Err(format!("m{machine} used sequence number {seq} in a frame that follows {}", draft.prev));
            }
            let used = self.written.get(owner).is_some_and(|records| records.contains_key(&seq));
            if used && !self.is_forked(owner) {
                return Err(format!("m{machine} reused sequence number {seq} for {:?}", record.key));
            }
        }
        self.signatures.entry(head(signature)).or_insert(false);
        Ok(())
    }

    pub fn durable(&mut self, machine: usize, owner: &PeerId, stored: &Stored) -> Result<(), String> {
        let record = &stored.record;
        if record.owner != *owner {
            return Err(format!("m{machine} committed another peer's record"));
        }
        let mut hash = [0; 8];
        hash.copy_from_slice(&record.hash().0[..8]);
        self.signatures.insert(head(&stored.proof.signature), true);
        match self.written.entry(*owner).or_default().insert(record.seq, hash) {
            Some(other) if other != hash && !self.is_forked(owner) => {
                Err(format!("m{machine} wrote two records with sequence number {}", record.seq))
            }
            _ => Ok(()),
        }
    }

    /// Registers a signature that a hostile machine made.
    pub fn vouch(&mut self, signature: &Signature) {
        self.signatures.insert(head(signature), true);
    }

    /// Checks that every record in an outgoing message is durable on its owner.
    pub fn sent(&self, machine: usize, message: &Message) -> Result<(), String> {
        let fine = match message {
            Message::Frame(frame) => self.is_durable(&frame.signature),
            Message::Records(records) => records.records.iter().all(|one| self.is_durable(&one.proof.signature)),
            Message::Keep { records, .. } => records.iter().all(|one| self.is_durable(&one.proof.signature)),
            Message::Told(records) => records.iter().all(|one| self.is_durable(&one.proof.signature)),
            _ => true,
        };
        if fine { Ok(()) } else { Err(format!("m{machine} sent a record that its owner has not made durable")) }
    }

    fn is_durable(&self, signature: &Signature) -> bool {
        self.signatures.get(&head(signature)).copied().unwrap_or(false)
    }
}
