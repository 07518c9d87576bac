//! Refuses a deploy if the app or its secrets are not as they were when the user saw the plan.
//!
//! The check uses this peer's records. A change that is still on its way from another peer is merged as a concurrent one.

use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::AppSpec;

use super::admission::Secrets;
use super::no_such_app;
use crate::Shared;
use crate::http::error::Problem;

/// What a deploy expects. The default expects nothing.
#[derive(Clone, Default)]
pub struct Precondition {
    /// The [`version`] of the deployed app.
    pub version: Option<String>,
    /// Whether none of the deploy's secrets may exist yet.
    pub only_new_secrets: bool,
}

impl Precondition {
    pub async fn check(&self, api: &Shared, app: &str, secrets: &Secrets) -> Result<(), Problem> {
        if let Some(expected) = &self.version {
            let name = app.to_owned();
            let deployed = api.read(move |view| view.app_spec(&name)).await?.ok_or_else(|| no_such_app(app))?;
            if version(&deployed) != *expected {
                let message = format!("{app} has changed since the plan was made, so nothing was deployed");
                return Err(Problem::new(ErrorCode::Conflict, message).at("if_version").hint("review the plan again"));
            }
        }

        if self.only_new_secrets {
            let names: Vec<String> = secrets.iter().map(|(name, _)| name.clone()).collect();
            let taken = api.read(move |view| names.into_iter().find(|name| view.has_secret(name))).await?;
            if let Some(name) = taken {
                let problem = Problem::new(ErrorCode::Conflict, format!("secret {name} exists, and keeps its value"));
                return Err(problem.at("only_new_secrets").hint("use that secret, or give the new one another name"));
            }
        }
        Ok(())
    }
}

/// A digest of what users have set in an app.
pub fn version(spec: &AppSpec) -> String {
    // The cluster changes automatic sizes at any time, and a deploy keeps them. They must not outdate a plan.
    let mut spec = spec.clone();
    for service in spec.services.values_mut().filter(|service| service.autoscale.is_some()) {
        service.replicas = service.replicas.min(1);
    }
    spec.keep_sizes(None);

    let json = serde_json::json!(spec).to_string();
    blake3::hash(json.as_bytes()).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version_with(replicas: u32, keys: &str) -> String {
        let file = format!("services: {{web: {{image: web, ports: ['80'], {keys}}}}}");
        let mut spec = rialto_protocol::compose::parse(&file, "compose.yaml").unwrap().spec;
        spec.services.get_mut("web").unwrap().replicas = replicas;
        version(&spec)
    }

    #[test]
    fn only_the_changes_of_users_make_a_new_version() {
        let autoscaled = "cpus: 1, x-rialto: {autoscale: {min: 2, max: 9, cpu: 70%}}";
        assert_eq!(version_with(2, autoscaled), version_with(7, autoscaled));
        assert_ne!(version_with(2, autoscaled), version_with(0, autoscaled));
        assert_ne!(version_with(2, "cpus: 1"), version_with(7, "cpus: 1"));
        assert_ne!(version_with(2, "cpus: 1"), version_with(2, "cpus: 2"));
    }
}
