//! Checks that a request which changed nothing was not replaced during its wait.
//!
//! Such a request has no change, so the peer judges the definition that it finds. After a slow request or a failover,
//! that may be a later one, such as the rollback of what the user has asked for.

use rialto_client::Client;
use rialto_protocol::api::plan::{Change, plan};
use rialto_protocol::model::AppSpec;

use super::Submitted;
use crate::commands::wait::retry;
use crate::exit::{Exit, Failure};
use crate::name::Name;

impl Submitted {
    /// Fails if the request has changed nothing, and the named services are no longer as in `wanted`.
    pub async fn require_unreplaced(&self, client: &Client, names: &[String], wanted: &AppSpec) -> Result<(), Failure> {
        let Some(app) = names.first().map(|name| Name::of(name).app).filter(|_| self.change.is_none()) else {
            return Ok(());
        };
        let deployed = retry(async || client.app(app).await).await?.data.spec;
        let is_named = |service: &String| names.iter().any(|name| Name::of(name).means(service));
        let Some(service) = replaced_services(app, &deployed, wanted).into_iter().find(is_named) else { return Ok(()) };

        let message = format!("the request was superseded: a later change has replaced or scaled {app}.{service}");
        Err(Failure::new(Exit::Failed, message).hint(format!("see `rialto history {app}`")))
    }
}

/// The services of `wanted` that differ in `deployed`, or are missing there. Autoscaling makes no difference.
fn replaced_services(app: &str, deployed: &AppSpec, wanted: &AppSpec) -> Vec<String> {
    let mut wanted = wanted.clone();
    wanted.keep_sizes(Some(deployed));

    let services = plan(app, Some(deployed), &wanted).services.into_iter();
    services.filter(|one| matches!(one.change, Change::Created | Change::Changed)).map(|one| one.service).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn app(services: &str) -> AppSpec {
        rialto_protocol::compose::parse(&format!("services: {{{services}}}"), "f").unwrap().spec
    }

    #[test]
    fn another_version_or_size_replaces_a_request_that_changed_nothing() {
        let wanted = app("web: {image: 'web:2'}");
        for (deployed, is_replaced) in [
            ("web: {image: 'web:2'}, db: {image: db}", false),
            ("web: {image: 'web:2', deploy: {replicas: 3}}", true),
            ("web: {image: 'web:2', deploy: {replicas: 0}}", true),
            ("web: {image: 'web:1'}", true),
            ("db: {image: db}", true),
        ] {
            let replaced = replaced_services("shop", &app(deployed), &wanted);
            assert_eq!(replaced.len(), usize::from(is_replaced), "{deployed}");
        }
    }
}
