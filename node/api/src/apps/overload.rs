//! Refuses new work while this peer is overloaded.
//!
//! [`View::is_new_work`](rialto_protocol::view::View::is_new_work) decides what that is. A handler asks before it
//! changes anything. The checks cost nothing on a peer that keeps up.

use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::AppSpec;
use rialto_protocol::view::new_work::Work;

use super::admission::Secrets;
use crate::Shared;
use crate::http::error::Problem;
use crate::secrets::stored_name;

const REMEDY: &str = "try again later or use another peer; stops, removals, rollbacks and drains still work";

impl Shared {
    /// The line for `rialto status`, if this peer is overloaded.
    pub(crate) fn overload_warning(&self) -> Option<String> {
        self.handle.is_overloaded().then(|| format!("{} is overloaded and refuses new work", self.machine))
    }

    /// Fails if this peer is overloaded, and the request about the app or framework `name` is new work.
    pub(crate) async fn check_load(
        &self,
        name: &str,
        change: Option<ChangeId>,
        work: impl FnOnce() -> Work,
    ) -> Result<(), Problem> {
        let Some(message) = self.overload_warning() else { return Ok(()) };

        let by = self.caller.scope.clone();
        let name = name.to_owned();
        let work = work();
        if self.read(move |view| view.is_new_work(&by, &name, change, work)).await? {
            return Err(Problem::new(ErrorCode::Busy, message).hint(REMEDY));
        }
        Ok(())
    }

    /// Like [`Shared::check_load`], for a deploy of a valid spec whose images are resolved.
    pub(crate) async fn check_load_to_deploy(
        &self,
        app: &str,
        change: ChangeId,
        spec: &AppSpec,
        secrets: &Secrets,
        services: &[String],
    ) -> Result<(), Problem> {
        if !self.handle.is_overloaded() {
            return Ok(());
        }

        // The deployed spec has the architectures, so their absence would look like a change.
        let spec = self.with_architectures(app, spec.clone()).await?;
        let changes_secrets = self.changes_secrets(secrets).await?;
        self.check_load(app, Some(change), || Work::Deploy { spec, services: services.to_vec(), changes_secrets }).await
    }

    async fn changes_secrets(&self, secrets: &Secrets) -> Result<bool, Problem> {
        for (name, value) in secrets {
            let stored = self.secrets.read(stored_name(self, name)?).await;
            if stored.ok().flatten().as_ref() != Some(value) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
