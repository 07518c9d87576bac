//! Refuses new work while this peer is overloaded.
//!
//! Only the handlers of clients' requests check this, and before they change anything. A request that reduces or undoes
//! work never does, because it is how a user ends an overload.

use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::AppSpec;

use crate::Shared;
use crate::http::error::Problem;

const REMEDY: &str = "try again later or use another peer; stops, removals, rollbacks and drains still work";

impl Shared {
    /// The line for `rialto status`, if this peer is overloaded.
    pub(crate) fn overload_warning(&self) -> Option<String> {
        self.handle.is_overloaded().then(|| format!("{} is overloaded and refuses new work", self.machine))
    }

    /// Fails if this peer is overloaded.
    pub(crate) fn check_load(&self) -> Result<(), Problem> {
        match self.overload_warning() {
            Some(message) => Err(Problem::new(ErrorCode::Busy, message).hint(REMEDY)),
            None => Ok(()),
        }
    }

    /// Like [`Shared::check_load`], if a scaling would add tasks.
    pub(super) async fn check_load_to_scale(
        &self,
        app: &str,
        service: Option<&str>,
        replicas: u32,
    ) -> Result<(), Problem> {
        let Err(refusal) = self.check_load() else { return Ok(()) };

        let app = app.to_owned();
        let deployed = self.read(move |view| view.app_spec(&app)).await?;
        if deployed.is_some_and(|spec| adds_tasks(&spec, service, replicas)) { Err(refusal) } else { Ok(()) }
    }
}

/// Whether this number of replicas is an increase for the service, or for any service if none is named.
fn adds_tasks(spec: &AppSpec, only: Option<&str>, replicas: u32) -> bool {
    let mut scaled = spec.services.iter().filter(|(name, _)| only.is_none_or(|only| only == name.as_str()));
    scaled.any(|(_, service)| service.replicas < replicas)
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::ServiceSpec;

    use super::*;

    #[test]
    fn only_an_increase_adds_tasks() {
        let service = |replicas| ServiceSpec { replicas, ..ServiceSpec::default() };
        let services = [("web".into(), service(5)), ("db".into(), service(1))].into();
        let spec = AppSpec { services, single_run: false };

        assert!(!adds_tasks(&spec, None, 0));
        assert!(!adds_tasks(&spec, Some("web"), 3));
        assert!(!adds_tasks(&spec, Some("web"), 5));
        assert!(adds_tasks(&spec, Some("web"), 6));
        assert!(adds_tasks(&spec, None, 3));
    }
}
