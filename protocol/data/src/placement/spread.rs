//! Counts the tasks of one service per machine and per failure domain, so that placement can spread them.

use std::collections::BTreeMap;

use crate::base::ids::PeerId;
use crate::model::constraint::label_value;
use crate::model::{Machine, Placement};

/// How much an app prefers each site. Higher is better, and a site that is not listed has 0.
#[doc(hidden)]
pub type SiteWeights = BTreeMap<String, u32>;

/// The task counts of one service, by machine and by the values of its spread labels.
#[derive(Clone, Debug, Default)]
pub struct SpreadCounts {
    spread: Vec<String>,
    /// Counts for each prefix of the spread labels' values.
    places: BTreeMap<Vec<String>, u32>,
    machines: BTreeMap<PeerId, u32>,
    /// Disables spreading.
    packs: bool,
    /// Whether the count of the machine takes precedence over those of its failure domains.
    machines_first: bool,
    /// Decides between machines that spread the tasks equally well.
    sites: SiteWeights,
}

impl SpreadCounts {
    /// Builds the counts from the number of tasks on each machine.
    pub fn of<'a>(
        placement: &Placement,
        has: &BTreeMap<PeerId, u32>,
        labels: impl Fn(&PeerId) -> Option<&'a BTreeMap<String, String>>,
    ) -> Self {
        let mut counts = Self { spread: placement.spread.clone(), ..Self::default() };
        for (peer, count) in has {
            counts.machines.insert(*peer, *count);
            if let Some(labels) = labels(peer) {
                counts.count(labels, *count);
            }
        }
        counts
    }

    /// Like [`SpreadCounts::of`], for replicas with their own volumes. Unless the service has preferences, they spread
    /// over machines, and then over racks.
    #[doc(hidden)]
    pub fn of_replicas<'a>(
        placement: &Placement,
        has: &BTreeMap<PeerId, u32>,
        labels: impl Fn(&PeerId) -> Option<&'a BTreeMap<String, String>>,
    ) -> Self {
        if !placement.spread.is_empty() {
            return Self::of(placement, has, labels);
        }
        let by_rack = Placement { spread: vec!["rack".into()], ..Placement::default() };
        Self { machines_first: true, ..Self::of(&by_rack, has, labels) }
    }

    /// Counts for tasks that are not spread. Adding a task has no effect.
    pub fn packed() -> Self {
        Self { packs: true, ..Self::default() }
    }

    /// Prefers these sites among the machines that spread the tasks equally well.
    #[doc(hidden)]
    pub fn preferring(self, sites: SiteWeights) -> Self {
        Self { sites, ..self }
    }

    #[doc(hidden)]
    pub fn prefers_sites(&self) -> bool {
        !self.sites.is_empty()
    }

    /// Adds one task on a machine.
    pub fn add(&mut self, peer: &PeerId, labels: &BTreeMap<String, String>) {
        if self.packs {
            return;
        }
        *self.machines.entry(*peer).or_default() += 1;
        self.count(labels, 1);
    }

    /// Penalizes a machine by one task, without affecting its failure domains.
    pub fn shun(&mut self, peer: &PeerId) {
        *self.machines.entry(*peer).or_default() += 1;
    }

    /// The sort key of a machine, where lower is better. It lists the tasks that share the machine's first label value,
    /// then its first two, and so on, and then the tasks on the machine itself. If some sites are preferred, the rank of
    /// the machine's site comes last.
    pub fn at(&self, peer: &PeerId, labels: &BTreeMap<String, String>) -> Vec<u32> {
        let mut counts: Vec<u32> =
            self.keys(labels).map(|place| self.places.get(&place).copied().unwrap_or(0)).collect();
        counts.push(self.machines.get(peer).copied().unwrap_or(0));
        counts.rotate_right(usize::from(self.machines_first));
        if self.prefers_sites() {
            let weight = label_value(labels, Machine::SITE_LABEL).and_then(|site| self.sites.get(site));
            counts.push(u32::MAX - weight.unwrap_or(&0));
        }
        counts
    }

    fn count(&mut self, labels: &BTreeMap<String, String>, count: u32) {
        for place in self.keys(labels).collect::<Vec<_>>() {
            *self.places.entry(place).or_default() += count;
        }
    }

    /// The failure domains of a machine. All machines that lack a label share one domain for it.
    fn keys(&self, labels: &BTreeMap<String, String>) -> impl Iterator<Item = Vec<String>> {
        let values: Vec<String> =
            self.spread.iter().map(|label| label_value(labels, label).unwrap_or_default().into()).collect();
        (1..=values.len()).map(move |depth| values[..depth].to_vec())
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::SpreadCounts as Crowd;
