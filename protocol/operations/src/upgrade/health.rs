//! The check that a new version must pass: it does everything that the old version did on this machine.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::fitness::Ability;
use rialto_protocol::view::{TaskFilter, View};
use serde::{Deserialize, Serialize};

/// A task that was replaced more recently may be failing by itself, so the check ignores it. In ms.
const SETTLED_MS: u64 = 60_000;

/// What works on a machine. The old version stores it, and the new one reads it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Health {
    pub has_executor: bool,
    pub has_network: bool,
    /// Whether the proxy serves all its addresses, or is not needed.
    pub has_proxy: bool,
    pub has_lock_replica: bool,
    pub has_quorum: bool,
    /// Whether another machine responds, and has this machine's latest report.
    pub is_heard: bool,
    can_mount: bool,
    /// Why it cannot mount block volumes.
    #[serde(skip)]
    mount_obstacle: Option<String>,
    /// The claims of the settled tasks that run.
    running: BTreeSet<String>,
    /// The abilities that the machine lacks, by their keys, each as a message. `None` if the version tries none.
    lacks: Option<BTreeMap<String, String>>,
    #[serde(skip)]
    failed: BTreeSet<String>,
}

impl Health {
    /// Reads what the ledger shows about the machine `me`. The caller adds the rest.
    pub fn read(view: &View<'_>, me: PeerId, now_ms: u64) -> Self {
        let Some((_, machine)) = view.machine(&me.hex()) else { return Self::default() };
        let describe = |(ability, reason): (Ability, String)| {
            (ability.key().to_string(), format!("it cannot {}: {reason}", ability.action()))
        };
        let lacks: BTreeMap<String, String> = view.lacks(&me).into_iter().map(describe).collect();
        let mut health = Self { has_executor: view.has_executor(&me), lacks: Some(lacks), ..Self::default() };
        health.mount_obstacle = view.mount_obstacle(&me).map(String::from);
        health.can_mount = health.mount_obstacle.is_none();

        let (all, settled) =
            (TaskFilter { all: true, ..TaskFilter::default() }, rfc3339(now_ms.saturating_sub(SETTLED_MS)));
        let rows = view.everywhere().flat_map(|view| view.tasks(&all));
        for row in rows.filter(|row| row.machine.as_ref() == Some(&machine.name)) {
            let is_settled = row.attempt <= 1 || row.started_at.is_some_and(|at| at < settled);
            match row.state.as_str() {
                "running" if is_settled => health.running.extend(row.claim),
                "failed" => health.failed.extend(row.claim),
                _ => {}
            }
        }
        health
    }

    pub fn without_tasks(self) -> Self {
        Self { running: BTreeSet::new(), ..self }
    }

    /// An ability that the machine has had `before`, and lacks now.
    fn new_lack(&self, before: &Self) -> Option<&String> {
        let had = |key: &str| match &before.lacks {
            Some(lacks) => !lacks.contains_key(key),
            // Only its tasks show what a version without trials could do.
            None => key == Ability::Containers.key() && !before.running.is_empty(),
        };
        self.lacks.iter().flatten().find(|(key, _)| had(key)).map(|(_, message)| message)
    }

    /// Names something that worked `before` and does not work now.
    pub fn regression(&self, before: &Self) -> Option<String> {
        if let Some(lack) = self.new_lack(before) {
            return Some(lack.clone());
        }

        let abilities = [
            (before.has_executor, self.has_executor, "it cannot run tasks"),
            (before.has_network, self.has_network, "its task network is not set up"),
            (before.has_proxy, self.has_proxy, "its proxy does not serve all addresses"),
            (before.has_lock_replica, self.has_lock_replica, "its replica of the lock group does not run"),
            (before.has_quorum, self.has_quorum, "it reaches no quorum of the lock group"),
            (before.is_heard, self.is_heard, "no other machine receives its records"),
        ];
        if let Some((.., fault)) = abilities.into_iter().find(|(had, has, _)| *had && !has) {
            return Some(fault.into());
        }
        if before.can_mount
            && let Some(reason) = &self.mount_obstacle
        {
            return Some(format!("it cannot mount block volumes, because {reason}"));
        }
        // Some tasks fail at any time.
        let (failed, all) = (before.running.intersection(&self.failed).count(), before.running.len());
        (2 * failed > all).then(|| format!("{failed} of its {all} tasks have failed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_worked_before_must_work() {
        let before = Health { has_executor: true, has_quorum: true, ..Health::default() };
        assert_eq!(Health { has_proxy: true, ..before.clone() }.regression(&before), None);
        let fault = Health { has_quorum: false, ..before.clone() }.regression(&before);
        assert_eq!(fault.as_deref(), Some("it reaches no quorum of the lock group"));
    }

    #[test]
    fn only_a_new_lack_is_a_regression() {
        let fit = Health { lacks: Some(BTreeMap::new()), ..Health::default() };
        let lacks = [(Ability::Layers.key().to_string(), "no overlay".to_string())].into();
        let unfit = Health { lacks: Some(lacks), ..Health::default() };
        assert_eq!(unfit.regression(&fit).as_deref(), Some("no overlay"));
        assert_eq!(unfit.regression(&unfit), None);
        assert_eq!(unfit.regression(&Health::default()), None);
    }

    #[test]
    fn losing_block_volumes_is_a_regression() {
        let after = Health { mount_obstacle: Some("it has no FUSE".into()), ..Health::default() };
        assert_eq!(after.regression(&Health::default()), None);
        let fault = after.regression(&Health { can_mount: true, ..Health::default() });
        assert_eq!(fault.as_deref(), Some("it cannot mount block volumes, because it has no FUSE"));
    }

    #[test]
    fn the_failure_of_most_tasks_is_a_regression() {
        let claims = |ids: &str| ids.chars().map(String::from).collect();
        let before = Health { running: claims("abcd"), ..Health::default() };
        let after = |failed| Health { failed: claims(failed), ..Health::default() }.regression(&before);
        assert_eq!(after("abxyz"), None);
        assert_eq!(after("abc").as_deref(), Some("3 of its 4 tasks have failed"));
    }
}
