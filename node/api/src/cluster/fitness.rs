//! The checks of `doctor` that say what this machine has shown it can do.

use rialto_protocol::api::Check;
use rialto_protocol::model::fitness::Ability;

use super::doctor::{Finding, check};

/// What is known about a machine that has an executor.
pub(super) struct Fitness {
    /// The machine's state, such as `alive`.
    pub state: String,
    /// Whether it has tried a container. `None` if its executor runs none.
    pub has_tried: Option<bool>,
    pub lacks: Vec<(Ability, String)>,
    /// Why it cannot store block volumes, if it cannot.
    pub lacks_copies: Option<String>,
}

impl Fitness {
    /// The check `executor`, and one failed check for each missing piece.
    pub fn checks(self) -> Vec<Check> {
        let Self { state, has_tried, mut lacks, lacks_copies } = self;
        // One missing piece may cost several abilities. The most basic one comes first.
        let mut named = std::collections::BTreeSet::new();
        lacks.retain(|(_, reason)| named.insert(reason.clone()));

        let (finding, text) = match (has_tried, lacks.first()) {
            (_, Some((Ability::Containers, _))) => (Finding::Failed, "cannot run tasks"),
            (_, Some(_)) => (Finding::Warning, "gets only the tasks that need nothing of what it lacks"),
            (Some(true), None) => (Finding::Ok, "can run tasks"),
            (Some(false), None) => (Finding::Warning, "has not tried a container yet; it waits while its disk is full"),
            (None, None) => (Finding::Ok, "only simulates tasks"),
        };
        let mut checks = vec![check("executor", finding, format!("this machine is {state} and {text}"))];

        for (ability, reason) in lacks {
            checks.push(check(ability.key(), Finding::Failed, format!("cannot {}: {reason}", ability.action())));
        }
        if let Some(reason) = lacks_copies.filter(|_| has_tried.is_some()) {
            checks.push(check("block-volumes", Finding::Failed, format!("cannot store block volumes: {reason}")));
        }
        checks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(has_tried: Option<bool>, lacks: &[(Ability, &str)], lacks_copies: Option<&str>) -> Vec<String> {
        let lacks = lacks.iter().map(|(ability, reason)| (*ability, reason.to_string())).collect();
        let fitness = Fitness { state: "alive".into(), has_tried, lacks, lacks_copies: lacks_copies.map(Into::into) };
        fitness.checks().into_iter().map(|check| format!("{} {}: {}", check.result, check.name, check.text)).collect()
    }

    #[test]
    fn only_a_machine_that_has_run_a_container_can_run_tasks() {
        assert_eq!(rows(Some(true), &[], None), ["ok executor: this machine is alive and can run tasks"]);
        assert!(rows(Some(false), &[], None)[0].starts_with("warning executor: this machine is alive and has not"));
        assert_eq!(
            rows(None, &[], Some("it runs no containers")),
            ["ok executor: this machine is alive and only simulates tasks"]
        );
    }

    #[test]
    fn each_missing_piece_fails_once_with_its_cure() {
        let lacks = [
            (Ability::Layers, "no overlayfs; load it"),
            (Ability::TaskNetwork, "no fib; load it"),
            (Ability::UserNamespaces, "no overlayfs; load it"),
        ];
        let expected = [
            "failed layers: cannot run containers from images: no overlayfs; load it",
            "failed task-network: cannot set up the task network: no fib; load it",
            "failed block-volumes: cannot store block volumes: it has no FUSE; load it",
        ];
        assert_eq!(rows(Some(true), &lacks, Some("it has no FUSE; load it"))[1..], expected);
    }
}
