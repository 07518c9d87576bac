//! Parses `x-rialto.drill` of a service.

use super::extension::duration;
use super::keys;
use super::parse::{Reader, join};
use super::protection::{command, scalar, schedule};
use super::tree::Node;
use crate::model::ServiceSpec;
use crate::model::drill::DrillPolicy;

pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let place = node.place;
    let Some(mut level) = reader.level(node, path, &keys::DRILL) else { return };
    let mut policy = DrillPolicy::default();
    policy.schedule = scalar(reader, &mut level, path, "schedule", schedule).unwrap_or_default();
    policy.timeout_ms = scalar(reader, &mut level, path, "timeout", duration);
    for (key, words) in [("command", &mut policy.command), ("load", &mut policy.load)] {
        if let Some(entry) = level.remove(key) {
            *words = command(reader, entry.value, &join(path, key));
        }
    }
    if let Some((key, message)) = policy.fault(service) {
        reader.error(place, &join(path, key), message);
    }
    let mut options = service.options().clone();
    options.drill = Some(policy).filter(|policy| *policy != DrillPolicy::default());
    service.set_options(options);
}
