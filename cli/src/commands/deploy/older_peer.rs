//! Adapts a spec to a peer of an older protocol, which refuses every field that it does not know.

use rialto_client::{Client, Error};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::options::Logging;
use rialto_protocol::wire::{PROTOCOL_POOL, PROTOCOL_V6};

use crate::output::report;

/// Removes the fields that the connected peer would refuse, although its release accepted the app file. It asks the peer
/// only if the spec has any.
pub async fn adapt(client: &Client, spec: &mut AppSpec) -> Result<(), Error> {
    // A current peer takes an unmarked server for the job of an older client. An older peer treats both as jobs.
    *spec = spec.clone().with_servers_marked();
    let has_marks = spec.services.values().any(|service| service.is_stated_job() || service.is_ending_server());
    let has_steps = spec.services.values().any(|service| service.first_step().is_some());
    if (has_marks || has_steps) && client.version().await?["protocol"].as_u64() < Some(PROTOCOL_V6.into()) {
        spec.remove_kind_marks();
    }

    let older = for_protocol_3(spec.clone());
    if older != *spec && client.version().await?["protocol"].as_u64() < Some(PROTOCOL_POOL.into()) {
        if spec.services.values().any(|service| service.options().logging != Logging::default()) {
            report("warning: logging: ignored: this peer is too old to limit the output that is kept");
        }
        *spec = older;
    }
    Ok(())
}

fn for_protocol_3(mut spec: AppSpec) -> AppSpec {
    for service in spec.services.values_mut() {
        if let Some(policy) = &mut service.autoscale {
            policy.own_cpu_millis = None;
        }
        let mut options = service.options().clone();
        options.logging = Logging::default();
        service.set_options(options);
    }
    spec
}

#[cfg(test)]
mod tests {
    use rialto_protocol::compose::parse;
    use serde_json::json;

    use super::*;

    #[test]
    fn logging_is_left_out() {
        let read =
            |keys: &str| parse(&format!("services: {{web: {{image: a, {keys}}}}}"), "compose.yaml").unwrap().spec;
        let limited = read("logging: {options: {max-size: 10m, max-file: 3}}");
        assert_ne!(limited, read(""));
        assert_eq!(for_protocol_3(limited), read(""));
    }

    #[test]
    fn an_autoscaled_owner_of_a_sidecar_keeps_its_policy_and_its_revision() {
        let text = "services:
  web: {image: host, command: [serve], x-rialto: {autoscale: {min: 1, max: 4, cpu: 50%}}}
  logs: {image: host, command: [ship], x-rialto: {sidecar_of: web}}
";
        let spec = parse(text, "compose.yaml").unwrap().spec;
        let older = for_protocol_3(spec.clone());
        assert_ne!(older, spec);
        assert_eq!(json!(older.services["web"].autoscale), json!({"min": 1, "max": 4, "cpu_percent": 50}));
        assert_eq!(older.services["web"].revision(), spec.services["web"].revision());
    }
}
