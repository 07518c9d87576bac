//! Labels that users set on this machine while it runs.
//!
//! They are part of the machine's record, so they survive restarts. They override the configured labels.

use std::collections::BTreeMap;

use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::model::Machine;
use crate::model::limits::MACHINE_LABELS_MAX;

/// The prefix of the labels that the peer derives from its hardware and its programs.
const BUILT_IN: &str = "node.platform.";

/// Sets the labels that have a value and removes the others. Either all changes apply or none does.
pub(in crate::brain) fn label_machine(
    env: &mut Env,
    agent: &mut Agent,
    request: u64,
    changes: BTreeMap<String, Option<String>>,
) -> Result<(), RequestError> {
    let Some(held) = env.own_machine() else {
        return Err(RequestError::Invalid("this machine has not registered itself yet; try again shortly".into()));
    };
    let machine = with_changes(held.clone(), changes).map_err(RequestError::Invalid)?;
    if machine != held {
        agent.write_machine(env, machine);
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

fn with_changes(mut machine: Machine, changes: BTreeMap<String, Option<String>>) -> Result<Machine, String> {
    let count_before = machine.labels.len();
    for (key, value) in changes {
        if key.starts_with(BUILT_IN) {
            return Err(format!("the label {key} is set by the peer and cannot be changed"));
        }
        match (value, machine.label_overrides.contains_key(&key)) {
            (Some(value), _) => set(&mut machine, key, value),
            (None, true) => match machine.label_overrides.remove(&key).flatten() {
                Some(configured) => drop(machine.labels.insert(key, configured)),
                None => drop(machine.labels.remove(&key)),
            },
            (None, false) if key == Machine::SITE_LABEL && machine.labels.contains_key(&key) => {
                return Err(format!(
                    "the label {key} of {} is derived, or comes from its configuration; set another value instead",
                    machine.name
                ));
            }
            (None, false) if machine.labels.contains_key(&key) => {
                return Err(format!(
                    "the label {key} comes from the configuration of {}; remove it there and restart rialtod",
                    machine.name
                ));
            }
            (None, false) => {}
        }
    }
    let count = machine.labels.keys().filter(|key| !key.starts_with(BUILT_IN)).count();
    match count > MACHINE_LABELS_MAX && machine.labels.len() > count_before {
        true => Err(format!("{count} labels exceed the limit of {MACHINE_LABELS_MAX} per machine")),
        false => Ok(machine),
    }
}

fn set(machine: &mut Machine, key: String, value: String) {
    let before = machine.labels.insert(key.clone(), value);
    machine.label_overrides.entry(key).or_insert(before);
}

/// Applies the labels that users set in `held` to a record that has only the configured labels.
pub(super) fn carry_over(held: Option<&Machine>, mut machine: Machine) -> Machine {
    let Some(held) = held else { return machine };
    for (key, value) in held.labels.iter().filter(|(key, _)| held.label_overrides.contains_key(*key)) {
        set(&mut machine, key.clone(), value.clone());
    }
    machine
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::test_support::machine;

    fn configured(zone: &str) -> Machine {
        Machine { labels: [("zone".to_string(), zone.to_string())].into(), ..machine(0) }
    }

    fn change(machine: &Machine, key: &str, value: Option<&str>) -> Result<Machine, String> {
        with_changes(machine.clone(), [(key.to_string(), value.map(String::from))].into())
    }

    #[test]
    fn a_label_overrides_the_configuration_until_it_is_removed() {
        let once = change(&configured("a"), "zone", Some("x")).unwrap();
        let twice = change(&once, "zone", Some("y")).unwrap();
        assert_eq!(change(&twice, "zone", None), Ok(configured("a")));

        let restarted = carry_over(Some(&twice), configured("b"));
        assert_eq!(restarted.labels["zone"], "y");
        assert_eq!(change(&restarted, "zone", None), Ok(configured("b")));
        assert_eq!(carry_over(Some(&configured("a")), configured("b")), configured("b"));
    }

    #[test]
    fn configured_and_built_in_labels_stay_and_the_number_is_bounded() {
        let mut machine = configured("a");
        assert!(change(&machine, "zone", None).unwrap_err().contains("configuration"));
        assert!(change(&machine, "node.platform.arch", Some("arm64")).is_err());
        assert_eq!(change(&machine, "missing", None), Ok(machine.clone()));
        for number in 1..MACHINE_LABELS_MAX {
            machine = change(&machine, &format!("key{number}"), Some("")).unwrap();
        }
        assert!(change(&machine, "one-more", Some("")).unwrap_err().contains("limit"));
        assert!(change(&machine, "key1", Some("other")).is_ok());
    }
}
