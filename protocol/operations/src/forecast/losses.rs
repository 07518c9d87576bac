//! The inputs of one check besides the ledger: the losses to simulate, and the facts that the ledger lacks.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::codec::encode;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::{Machine, Resources};
use rialto_protocol::view::View;
use serde::{Deserialize, Serialize};

use super::Findings;

/// The label that names a machine's rack.
const RACK_LABEL: &str = "rack";

/// What only the lock group knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Facts {
    /// Including those that are down. It is empty if none answers.
    pub voters: BTreeSet<PeerId>,
    /// By namespace, each machine's rights under the hard limit. A lost machine keeps its spare rights too.
    pub rights: BTreeMap<String, Vec<(PeerId, Resources)>>,
}

impl Facts {
    pub fn digest(&self) -> u64 {
        blake3::hash(&encode(self)).as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    /// Whether a majority of the voters is up.
    pub fn has_quorum(&self, is_up: impl Fn(&PeerId) -> bool) -> bool {
        2 * self.voters.iter().filter(|voter| is_up(voter)).count() > self.voters.len()
    }
}

/// One machine, or all machines of one rack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Loss {
    /// The name of the machine or of the rack.
    pub name: String,
    pub is_rack: bool,
    pub machines: Vec<PeerId>,
}

/// One check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// Each live machine, and then each rack with more than one.
    pub losses: Vec<Loss>,
    pub facts: Facts,
    /// The live machines whose disks are full, which the ledger does not record.
    pub full_disks: Vec<PeerId>,
    /// Whether any service could stay down. Without one, there is nothing to simulate.
    pub has_services: bool,
    /// Whether the machines are in several racks.
    has_racks: bool,
}

impl Job {
    pub fn new(view: &View<'_>, facts: Facts) -> Self {
        let mut losses = Vec::new();
        let mut racks: BTreeMap<(String, String), Vec<PeerId>> = BTreeMap::new();
        let live: BTreeSet<PeerId> = view.members_by_state().0.into_iter().collect();
        for mut row in view.machines() {
            let Some(peer) = PeerId::from_hex(&row.id).filter(|peer| live.contains(peer)) else { continue };
            if let Some(rack) = row.labels.remove(RACK_LABEL) {
                let site = row.labels.remove(Machine::SITE_LABEL).unwrap_or_else(|| Machine::DEFAULT_SITE.into());
                racks.entry((site, rack)).or_default().push(peer);
            }
            losses.push(Loss { name: row.name, is_rack: false, machines: vec![peer] });
        }
        // Nothing survives the loss of the only rack, and no placement can change that.
        racks.retain(|_, machines| machines.len() < live.len());
        let (has_racks, has_sites) = (!racks.is_empty(), racks.keys().any(|(site, _)| site != Machine::DEFAULT_SITE));
        for ((site, rack), machines) in racks.into_iter().filter(|(_, machines)| machines.len() > 1) {
            let name = if has_sites { format!("{site}/{rack}") } else { rack };
            losses.push(Loss { name, is_rack: true, machines });
        }
        let has_services = !view.service_outlooks().is_empty();
        Self { losses, facts, full_disks: view.machines_with_full_disk(), has_services, has_racks }
    }

    /// Whether the lock group has a quorum after the loss of these machines.
    pub fn has_quorum_without(&self, lost: &[PeerId]) -> bool {
        let is_live = |peer: &PeerId| self.losses.iter().any(|loss| loss.machines.contains(peer));
        self.facts.has_quorum(|voter| is_live(voter) && !lost.contains(voter))
    }

    /// The findings that need no simulation: the losses that end the lock group's quorum.
    pub fn first_findings(&self) -> Findings {
        let mut findings = Findings::new(self.has_racks);
        if self.has_quorum_without(&[]) {
            let fatal = self.losses.iter().filter(|loss| !self.has_quorum_without(&loss.machines));
            fatal.for_each(|loss| findings.add(loss, super::Outage::of_lock_group()));
        }
        findings
    }
}
