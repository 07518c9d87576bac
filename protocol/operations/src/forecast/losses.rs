//! The inputs of one check besides the ledger: the losses to simulate, and the facts that the ledger lacks.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::codec::encode;
use rialto_protocol::base::ids::{AppId, PeerId};
use rialto_protocol::model::{Machine, Resources};
use rialto_protocol::view::{TieKind, View};
use serde::{Deserialize, Serialize};

use super::{Cause, Findings, Outage};

/// The label that names a machine's rack.
const RACK_LABEL: &str = "rack";
/// The losses that leave little room are simulated while their number, times the square of the number of machines, is at
/// most this. That covers every loss among 13 machines.
const TIGHT_COST_MAX: usize = 2_500;

/// What only the lock group and the stores of images know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Facts {
    /// Including those that are down. It is empty if none answers.
    pub voters: BTreeSet<PeerId>,
    /// By namespace, each machine's rights under the hard limit. A lost machine keeps its spare rights too.
    pub rights: BTreeMap<String, Vec<(PeerId, Resources)>>,
    /// The services whose images declare volumes, each with those paths.
    pub image_volumes: Vec<(AppId, String, Vec<String>)>,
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
    /// Whether [`Job::first_findings`] has its whole effect, so that it needs no simulation.
    pub is_decided: bool,
}

impl Loss {
    pub(super) fn new(name: String, machines: Vec<PeerId>) -> Self {
        Self { name, is_rack: machines.len() > 1, machines, is_decided: false }
    }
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
    /// The outages that need no simulation.
    known: Vec<(Loss, Outage)>,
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
            losses.push(Loss::new(row.name, vec![peer]));
        }
        // Nothing survives the loss of the only rack, and no placement can change that.
        racks.retain(|_, machines| machines.len() < live.len());
        let (has_racks, has_sites) = (!racks.is_empty(), racks.keys().any(|(site, _)| site != Machine::DEFAULT_SITE));
        for ((site, rack), machines) in racks.into_iter().filter(|(_, machines)| machines.len() > 1) {
            let name = if has_sites { format!("{site}/{rack}") } else { rack };
            losses.push(Loss::new(name, machines));
        }
        let has_services = !view.service_outlooks().is_empty();
        let full_disks = view.machines_with_full_disk();
        let mut job = Self { losses, facts, full_disks, has_services, has_racks, known: Vec::new() };
        job.note_ties(view);
        job.screen(view);
        job
    }

    /// Every reader finds the ties again, but an older peer shows only those of the answer. The answer leaves out the
    /// ties that can end without a change to its digest.
    fn note_ties(&mut self, view: &View<'_>) {
        let images = self.facts.image_volumes.iter();
        let images: BTreeMap<(AppId, String), Vec<String>> =
            images.map(|(app, service, paths)| ((app.clone(), service.clone()), paths.clone())).collect();
        let declared =
            |app: &AppId, name: &str| images.get(&(app.clone(), name.to_string())).cloned().unwrap_or_default();

        for tie in view.machine_ties(&declared) {
            let is_stable = matches!(tie.kind, TieKind::Volume | TieKind::Constraint | TieKind::LocalData);
            let loss = self.losses.iter().find(|loss| is_stable && loss.machines == tie.machines);
            self.known.extend(loss.map(|loss| (loss.clone(), Outage::of_tie(view, &tie))));
        }
    }

    /// Marks the losses whose effect arithmetic decides.
    fn screen(&mut self, view: &View<'_>) {
        let screened = view.screen_losses(&Vec::from_iter(self.losses.iter().map(|loss| &loss.machines[..])));
        let tight = screened.iter().flatten().filter(|one| !one.tight.is_empty()).count();
        let can_simulate = tight * (view.members_seen() as usize).pow(2) <= TIGHT_COST_MAX;
        for (at, screened) in screened.into_iter().enumerate() {
            let Some(screened) = screened.filter(|one| one.tight.is_empty() || !can_simulate) else { continue };
            self.losses[at].is_decided = self.has_quorum_without(&self.losses[at].machines);
            for (app, name) in screened.tight.iter().filter(|_| self.losses[at].is_decided) {
                self.known.push((self.losses[at].clone(), Outage::of_service(view, app, name, Cause::Tight)));
            }
        }
    }

    /// Whether any loss is left to the simulator.
    pub fn needs_simulation(&self) -> bool {
        self.has_services && self.losses.iter().any(|loss| !loss.is_decided)
    }

    /// Whether the lock group has a quorum after the loss of these machines.
    pub fn has_quorum_without(&self, lost: &[PeerId]) -> bool {
        let is_live = |peer: &PeerId| self.losses.iter().any(|loss| loss.machines.contains(peer));
        self.facts.has_quorum(|voter| is_live(voter) && !lost.contains(voter))
    }

    /// The findings that need no simulation.
    pub fn first_findings(&self) -> Findings {
        let mut findings = Findings::new(self.has_racks);
        if self.has_quorum_without(&[]) {
            let fatal = self.losses.iter().filter(|loss| !self.has_quorum_without(&loss.machines));
            fatal.for_each(|loss| findings.add(loss, Outage::of_lock_group()));
        } else {
            findings.lacks_quorum = true;
        }
        findings.add_all(self.known.iter().cloned());
        findings
    }
}
