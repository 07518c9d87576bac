//! A machine that joined after a revocation or through a removed peer is no member once partitions heal. A machine
//! whose admission every revoking and removing peer had seen stays.
//!
//! The oracle uses the true order of the operations, and the contents of the disks. It reads no revocation record.

use std::collections::BTreeSet;

use rialto_protocol::base::ids::{InvitationId, PeerId};

use super::settles::look;
use crate::World;

/// An invitation that a peer has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Token {
    pub id: InvitationId,
    pub inviter: PeerId,
    /// `None` for a reusable invitation.
    pub uses: Option<u32>,
    /// The number of closings before it was created.
    pub after: usize,
}

/// An admission that a peer has acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Joined {
    pub peer: PeerId,
    pub by: PeerId,
    pub token: Token,
    /// The number of closings before it was requested.
    pub after: usize,
}

/// An acknowledged revocation or removal. A removal also revokes the machine's counted invitation.
#[derive(Debug)]
pub(crate) struct Closing {
    pub revoked: Option<InvitationId>,
    pub removed: Option<PeerId>,
    /// The machines whose admission was on the disk of the peer that received the request.
    pub known: BTreeSet<PeerId>,
}

/// The operations so far, each list in its true order.
#[derive(Debug, Default)]
pub(crate) struct AdmissionOracle {
    pub joined: Vec<Joined>,
    pub closings: Vec<Closing>,
}

impl AdmissionOracle {
    /// The machines that must be out, and a superset of them that may be out.
    fn outcomes(&self) -> (BTreeSet<PeerId>, BTreeSet<PeerId>) {
        let (mut void, mut doubtful) = (BTreeSet::new(), BTreeSet::new());
        for Joined { peer, by, token, after } in &self.joined {
            let (mut must, mut may) = (false, false);
            for (number, closing) in self.closings.iter().enumerate() {
                let applies = closing.revoked == Some(token.id) || closing.removed == Some(*by);
                let hits_inviter = closing.removed == Some(token.inviter);
                must |= applies && number < *after || hits_inviter && number < token.after;
                may |= applies && !closing.known.contains(peer) || hits_inviter && token.inviter != *by;
            }
            if must || void.contains(by) || void.contains(&token.inviter) {
                void.insert(*peer);
            }
            if may || void.contains(peer) || doubtful.contains(by) || doubtful.contains(&token.inviter) {
                doubtful.insert(*peer);
            }
        }
        for removed in self.closings.iter().filter_map(|closing| closing.removed) {
            void.insert(removed);
            doubtful.insert(removed);
        }
        (void, doubtful)
    }

    /// Compares the members in the views of `readers` with the operations.
    pub fn differences(&self, world: &World, readers: &[usize]) -> Vec<String> {
        let (void, doubtful) = self.outcomes();
        let (mut found, mut first) = (Vec::new(), None);
        for (at, view) in readers.iter().filter_map(|at| Some((at, look(world, *at)?))) {
            let members = view.secret_readers();
            for Joined { peer, by, token, .. } in &self.joined {
                if void.contains(peer) && members.contains(peer) {
                    found.push(format!("m{at} keeps {peer}, which {by} admitted with {:?}", token.id));
                } else if !doubtful.contains(peer) && view.has_departed(peer) {
                    found.push(format!("m{at} removed {peer}, whose admission preceded every revocation"));
                }
            }
            if *first.get_or_insert_with(|| members.clone()) != members {
                found.push(format!("m{at} and m{} have different members", readers[0]));
            }
        }
        for Joined { token, .. } in &self.joined {
            let spent = self.joined.iter().filter(|other| other.token.id == token.id).count();
            if token.uses.is_some_and(|uses| spent > uses as usize) {
                found.push(format!("{:?} admitted {spent} machines, more than its count", token.id));
            }
        }
        found
    }
}
