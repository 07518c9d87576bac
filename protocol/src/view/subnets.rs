//! Reports how many subnets are taken, and why a machine has none.

use super::View;
use crate::membership::State;

/// The maximum number of warnings about machines without a subnet.
const WARNINGS_MAX: usize = 5;

/// The use of the cluster's subnets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubnetUsage {
    /// The number of subnets that are taken in each range, as a sentence.
    pub summary: String,
    /// The reason why the overflow range cannot be used, once more than half of the task range is taken.
    pub warning: Option<String>,
}

impl View<'_> {
    /// The use of the subnets of this machine's ranges. `None` if it has no task network.
    pub fn subnet_usage(&self) -> Option<SubnetUsage> {
        let (index, me) = (self.brain.index(), self.brain.me());
        let range = index.machines.get(&me)?.network?.range;
        let (taken, all) = (index.subnets_taken(range.bounds()), range.subnets());
        let mut summary = format!("subnets taken: {taken} of {all} in {range}");
        if let Some(overflow) = index.overflow_setting(&me).range {
            let (taken, all) = (index.subnets_taken(overflow.bounds()), overflow.subnets());
            summary += &format!(", {taken} of {all} in the overflow range {overflow}");
        }
        let warning = (2 * taken > all as usize).then(|| self.brain.state().overflow_fault(&me, range)).flatten();
        Some(SubnetUsage { summary, warning })
    }

    /// Warnings about machines that cannot get a subnet, or else about a fault of an overflow range that is in use.
    pub(super) fn subnet_warnings(&self) -> Vec<String> {
        let (state, index, me) = (self.brain.state(), self.brain.index(), self.brain.me());
        let waiting = index.machines.iter().filter_map(|(peer, machine)| {
            let network = machine.network.filter(|network| network.subnet.is_none())?;
            (self.brain.members().state(peer) <= State::Suspect).then_some((peer, &machine.name, network.range))
        });
        let explained = waiting.take(WARNINGS_MAX).filter_map(|(peer, name, range)| {
            Some(format!("{name} has no task subnet and runs no tasks: {}", state.subnet_for(peer, range).err()?))
        });
        let mut warnings: Vec<String> = explained.collect();
        if warnings.is_empty()
            && let Some(network) = index.machines.get(&me).and_then(|own| own.network)
            && index.subnets_taken(network.range.bounds()) < index.subnets.len()
        {
            warnings.extend(state.overflow_fault(&me, network.range));
        }
        warnings
    }
}
