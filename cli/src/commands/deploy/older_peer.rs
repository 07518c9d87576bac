//! Adapts a spec to a peer of an older protocol, which refuses every field that it does not know.

use rialto_client::{Client, Error};
use rialto_protocol::model::AppSpec;
use rialto_protocol::wire::PROTOCOL_POOL;

/// Removes the derived fields that the connected peer would refuse. It asks the peer only if the spec has any.
pub async fn adapt(client: &Client, spec: &mut AppSpec) -> Result<(), Error> {
    let older = for_protocol_3(spec.clone());
    if older != *spec && client.version().await?["protocol"].as_u64() < Some(PROTOCOL_POOL.into()) {
        *spec = older;
    }
    Ok(())
}

fn for_protocol_3(mut spec: AppSpec) -> AppSpec {
    for policy in spec.services.values_mut().filter_map(|service| service.autoscale.as_mut()) {
        policy.own_cpu_millis = None;
    }
    spec
}

#[cfg(test)]
mod tests {
    use rialto_protocol::compose::parse;
    use serde_json::json;

    use super::*;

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
