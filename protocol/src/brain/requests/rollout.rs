//! What people say of a service that runs: run it once more, start it anew, stop a rollout, let it go on, take it back.

use crate::base::ids::{AppId, ChangeId};
use crate::brain::Brain;
use crate::effect::RequestError;
use crate::ledger::Edit;
use crate::model::rollout::{Phase, Progress};
use crate::model::{RequestedRun, RolloutCommand, RolloutRequest};
use crate::steward::array::run_name;

impl Brain {
    /// A service runs once, now, beside what it does by itself.
    pub(super) fn run_once(
        &mut self,
        request: u64,
        change: ChangeId,
        author: &str,
        app: &str,
        service: &str,
    ) -> Result<(), RequestError> {
        let app = self.known_service(app, service)?;
        let spec = &self.state.documents()[&app].spec.services[service];
        if !spec.is_batch() {
            let way_out = "only what runs to its end (restart: no or on-failure) can be run once more";
            return Err(RequestError::Invalid(format!("{}.{service} is kept up: {way_out}", app.name)));
        }
        if spec.gang {
            return Err(RequestError::Invalid(format!("{}.{service} is a gang: deploy it again", app.name)));
        }
        let asked = RequestedRun { at: self.cx.now().wall, size: spec.run_size() };
        let edit = Edit::Run { service: service.into(), id: run_name(&change), asked };
        self.change(request, change, author, app, &edit, "dispatched")
    }

    /// The tasks of a service, or of all of an app's, start anew.
    pub(super) fn renew(
        &mut self,
        request: u64,
        change: ChangeId,
        author: &str,
        app: &str,
        service: Option<String>,
    ) -> Result<(), RequestError> {
        let app = match &service {
            Some(service) => self.known_service(app, service)?,
            None => self.known(app)?,
        };
        self.change(request, change, author, app, &Edit::Restart { service }, "restarted")
    }

    /// What becomes of a rollout.
    pub(super) fn order_rollout(
        &mut self,
        request: u64,
        change: ChangeId,
        author: &str,
        app: &str,
        service: Option<&str>,
        word: RolloutCommand,
    ) -> Result<(), RequestError> {
        let (app, service) = match service {
            Some(service) => (self.known_service(app, service)?, service.to_string()),
            None => self.only_rollout(app)?,
        };
        let name = format!("{}.{service}", app.name);
        let revision = self.state.documents()[&app].revisions.get(&service).copied().unwrap_or_default();
        let progress = self.state.progress_of(&app, &service);
        let is_on = progress.as_ref().is_some_and(|held| held.to == revision && held.phase != Phase::Done);
        if word != RolloutCommand::Back {
            if !is_on {
                return Err(RequestError::Invalid(format!("{name} is not being changed: see rialto rollout status")));
            }
            // What has not failed goes on as it did before its pause. A word for no revision takes the last one back.
            let has_failed = progress.is_some_and(|held| {
                held.phase == Phase::Failed || held.phase == Phase::Paused && held.reason.is_some()
            });
            let revision = if word == RolloutCommand::Resume && !has_failed { 0 } else { revision };
            let order = RolloutRequest { revision, word };
            return self.change(request, change, author, app, &Edit::Order { service, order }, "ordered");
        }
        // Of a change that its steward has not spoken of yet the last one tells, or else the document.
        let from = match progress {
            Some(held) if held.to == revision => Some(held.from),
            Some(held) => Some(held.last_done()),
            None => self.state.revision_before(&app, &service, revision),
        };
        let from = from.filter(|from| *from != revision);
        let unknown = || {
            RequestError::Invalid(format!(
                "nothing is known that {name} was before: see rialto history, rialto rollback --to"
            ))
        };
        let from = from.ok_or_else(unknown)?;
        let spec = Box::new(self.service_again(&app, &service, from).ok_or_else(unknown)?);
        let order = RolloutRequest { revision: from, word };
        self.change(request, change, author, app, &Edit::Back { service, spec, order }, "rolled back")
    }

    fn known(&self, app: &str) -> Result<AppId, RequestError> {
        self.state.app_named(app).cloned().ok_or_else(|| RequestError::NotFound(format!("app {app}")))
    }

    fn known_service(&self, app: &str, service: &str) -> Result<AppId, RequestError> {
        let id = self.known(app)?;
        match self.state.documents()[&id].spec.services.contains_key(service) {
            true => Ok(id),
            false => Err(RequestError::NotFound(format!("service {service} of app {app}"))),
        }
    }

    /// The service that is being changed, where there is one alone, or that was changed last.
    fn only_rollout(&self, app: &str) -> Result<(AppId, String), RequestError> {
        let id = self.known(app)?;
        let services = self.state.documents()[&id].spec.services.keys();
        let held = services.filter_map(|name| Some((name.clone(), self.state.progress_of(&id, name)?)));
        let all: Vec<(String, Progress)> = held.collect();
        let on: Vec<&String> = all.iter().filter(|(_, one)| one.phase != Phase::Done).map(|(name, _)| name).collect();
        match (&on[..], &all[..]) {
            ([one], _) => Ok((id, (*one).clone())),
            ([], [(one, _)]) => Ok((id, one.clone())),
            ([], []) => Err(RequestError::Invalid(format!("nothing of {app} has been changed since it was deployed"))),
            _ => Err(RequestError::Invalid(format!("several services of {app} are meant: name one, {app}.SERVICE"))),
        }
    }
}
