//! Tells servers from jobs among the services with `restart: no` or `on-failure`.
//!
//! The restart policy decides only what happens after an exit. Whether a service serves also depends on the other
//! services of its app, so the peer that admits a deploy marks the servers. A service without the mark is a job, as it
//! is for peers before protocol 6.
//!
//! A client before protocol 6 does not state a job mode, so its job can look like a server. A newer client therefore
//! marks its servers itself, and the API keeps the unmarked services of a spec as jobs.
//!
//! # Invariants
//!
//! - The validity of a spec never depends on the mark of a server, because the admission sets it after the validation.

use super::health::HealthTest;
use super::{AppSpec, Condition, OnLost, Restart, ServiceSpec};

impl ServiceSpec {
    /// Whether the restart policy lets a task end for good. That holds for every job, and for some servers.
    #[doc(hidden)]
    pub fn may_end(&self) -> bool {
        matches!(self.restart, Restart::No | Restart::OnFailure)
    }

    /// Whether the service is a server whose tasks may end for good.
    #[doc(hidden)]
    pub fn is_ending_server(&self) -> bool {
        // A merge of concurrent changes can leave the mark on a service that has become a job.
        self.options().server && self.may_end() && !self.has_job_key()
    }

    /// Whether the app file makes the service a job in a way that no other field shows, such as with a job mode.
    #[doc(hidden)]
    pub fn is_stated_job(&self) -> bool {
        self.options().job
    }

    /// Sets what [`ServiceSpec::is_stated_job`] returns.
    #[doc(hidden)]
    pub fn set_stated_job(&mut self, is_job: bool) {
        self.metadata.options.job = is_job;
    }

    pub(crate) fn set_server(&mut self, is_server: bool) {
        self.metadata.options.server = is_server;
    }

    /// Whether the service has a setting that is meant for work with an end.
    pub(crate) fn has_job_key(&self) -> bool {
        // With `on-failure`, the retries may be part of the restart policy, as in `on-failure:3`.
        let has_retries = self.batch.retries.is_some() && self.restart == Restart::No;
        let has_batch_key = has_retries || self.batch.parallelism > 0 || self.batch.deadline_ms.is_some();
        let is_run = self.schedule.is_some() || self.on_lost != OnLost::Replace || self.is_system_task();

        self.is_stated_job() || has_batch_key || is_run || self.gang
    }

    /// Whether the service's own settings make it a job. Validation uses this, because it must not depend on the mark.
    pub(crate) fn looks_like_job(&self) -> bool {
        self.may_end() && (self.has_job_key() || !self.has_server_key())
    }

    /// Whether the service has a port, a route or a health check.
    pub(crate) fn has_server_key(&self) -> bool {
        // A service without ports has an implicit one, with the number 0.
        let has_port = self.ports.iter().any(|port| port.container > 0) || !self.metadata.expose.is_empty();
        let has_check = self.container.health.as_ref().is_some_and(|check| check.test != Some(HealthTest::Nothing));

        has_port || has_check || self.gets_requests()
    }

    /// The first field that the service sets and that a job cannot have.
    pub(crate) fn server_only_field(&self) -> Option<&'static str> {
        let fields = [
            ("autoscale", self.autoscale.is_some()),
            ("ordered", self.ordered),
            ("max_unavailable", self.rollout.max_unavailable.is_some()),
        ];
        fields.into_iter().find(|(_, is_set)| *is_set).map(|(field, _)| field)
    }
}

impl AppSpec {
    /// Whether the service `name` is meant to run to completion once this spec is admitted.
    pub(crate) fn is_job(&self, name: &str) -> bool {
        self.services.get(name).is_some_and(|service| service.may_end() && !self.serves(name, service))
    }

    /// Whether another service waits for the service `name` to complete.
    pub(crate) fn awaits_completion_of(&self, name: &str) -> bool {
        self.services.values().any(|other| other.depends_on.get(name) == Some(&Condition::ServiceCompletedSuccessfully))
    }

    /// Whether the service `name` counts as a job only because nothing shows that it serves. It may never end.
    #[doc(hidden)]
    pub fn is_presumed_job(&self, name: &str) -> bool {
        let service = self.services.get(name);
        service.is_some_and(|service| service.is_batch() && !service.has_job_key()) && !self.awaits_completion_of(name)
    }

    fn serves(&self, name: &str, service: &ServiceSpec) -> bool {
        if self.single_run || service.has_job_key() || self.awaits_completion_of(name) {
            return false;
        }
        service.has_server_key() || self.services.values().any(|other| other.depends_on.contains_key(name))
    }

    /// Marks the servers whose tasks may end for good, and removes the mark from all other services.
    #[doc(hidden)]
    #[must_use]
    pub fn with_servers_marked(mut self) -> Self {
        let is_server = |(name, service): (&String, &ServiceSpec)| service.may_end() && self.serves(name, service);
        let marks: Vec<bool> = self.services.iter().map(is_server).collect();

        for (service, mark) in self.services.values_mut().zip(marks) {
            service.set_server(mark);
        }
        self
    }

    /// Removes the marks of servers, jobs and steps, which a peer before protocol 6 refuses.
    #[doc(hidden)]
    pub fn remove_kind_marks(&mut self) {
        for service in self.services.values_mut() {
            service.set_server(false);
            service.set_stated_job(false);
            service.leave_pipeline();
        }
    }

    /// The services that would count as servers, although the client has not marked them and they may be jobs.
    #[doc(hidden)]
    pub fn possible_jobs(&self) -> Vec<String> {
        let may_be_job = |name: &str, service: &ServiceSpec| {
            let is_evident = service.options().server || service.gets_requests() || service.rollout.update.is_some();
            let cannot_be_job = || service.server_only_field().is_some() || self.has_sidecar(name);
            service.may_end() && !is_evident && !cannot_be_job() && self.serves(name, service)
        };
        let possible = self.services.iter().filter(|(name, service)| may_be_job(name, service));
        possible.map(|(name, _)| name.clone()).collect()
    }

    /// Keeps the [`AppSpec::possible_jobs`] from becoming servers. One that is `deployed` as a server stays one.
    #[doc(hidden)]
    pub fn keep_jobs(&mut self, deployed: Option<&AppSpec>) {
        for name in self.possible_jobs() {
            let present = deployed.and_then(|deployed| deployed.services.get(&name));
            let is_server = present.is_some_and(ServiceSpec::is_ending_server);
            self.services.entry(name).and_modify(|service| service.set_stated_job(!is_server));
        }
    }

    /// Clears [`ServiceSpec::is_stated_job`] where a service is a job anyway. Most jobs thus need no newer protocol.
    #[doc(hidden)]
    pub fn forget_evident_jobs(&mut self) {
        let stated = self.services.iter().filter(|(_, service)| service.is_stated_job());
        let stated: Vec<String> = stated.map(|(name, _)| name.clone()).collect();

        for name in stated {
            self.services.entry(name.clone()).and_modify(|service| service.set_stated_job(false));
            let would_serve = self.services[&name].may_end() && !self.is_job(&name);
            self.services.entry(name).and_modify(|service| service.set_stated_job(would_serve));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::drill::DrillPolicy;
    use crate::model::{PortSpec, Schedule};

    fn worker() -> ServiceSpec {
        ServiceSpec { restart: Restart::OnFailure, ports: vec![PortSpec::default()], ..ServiceSpec::default() }
    }

    fn web() -> ServiceSpec {
        ServiceSpec { ports: vec![PortSpec { container: 80, ..PortSpec::default() }], ..worker() }
    }

    /// An app with the service `main`, for which another may wait.
    fn app(main: ServiceSpec, awaited: Option<Condition>) -> AppSpec {
        let depends_on = awaited.map(|condition| ("main".to_string(), condition)).into_iter().collect();
        let other = ServiceSpec { depends_on, ..ServiceSpec::default() };
        AppSpec { services: [("main".to_string(), main), ("other".to_string(), other)].into(), single_run: false }
    }

    #[test]
    fn a_service_that_serves_is_no_job() {
        let mut limited = web();
        limited.batch.retries = Some(3);
        let mut stated = web();
        stated.set_stated_job(true);
        let scheduled = ServiceSpec { schedule: Some(Schedule::default()), ..web() };

        for (what, spec, is_job) in [
            ("a port", app(web(), None), false),
            ("on-failure:3", app(limited, None), false),
            ("awaited to start", app(worker(), Some(Condition::ServiceStarted)), false),
            ("only the implicit port", app(worker(), None), true),
            ("awaited to complete", app(web(), Some(Condition::ServiceCompletedSuccessfully)), true),
            ("a job mode", app(stated, None), true),
            ("a schedule", app(scheduled, None), true),
            ("a single run", AppSpec { single_run: true, ..app(web(), None) }, true),
        ] {
            let revision = spec.services["main"].revision();
            let marked = spec.with_servers_marked();
            let main = &marked.services["main"];
            assert_eq!((main.is_batch(), main.revision()), (is_job, revision), "{what}");
            assert!(main.finishes(Some(0)), "{what}");
        }
    }

    #[test]
    fn an_unmarked_service_with_a_port_may_be_a_job() {
        let mut updated = web();
        updated.rollout.update = Some(crate::model::Pace::default());
        let ordered = ServiceSpec { ordered: true, ..web() };

        assert_eq!(app(web(), None).possible_jobs(), ["main"]);
        assert_eq!(app(ordered, None).possible_jobs(), [""; 0]);
        for spec in [app(web(), None).with_servers_marked(), app(updated, None), app(worker(), None)] {
            assert_eq!(spec.possible_jobs(), [""; 0]);
        }
    }

    #[test]
    fn an_unmarked_job_stays_one_unless_it_is_deployed_as_a_server() {
        let stored = app(web(), None);
        let server = stored.clone().with_servers_marked();
        for (deployed, is_job) in [(None, true), (Some(&stored), true), (Some(&server), false)] {
            let mut spec = stored.clone();
            spec.keep_jobs(deployed);
            let admitted = spec.with_servers_marked();
            let main = &admitted.services["main"];
            assert_eq!((main.is_batch(), main.revision()), (is_job, stored.services["main"].revision()));
        }
    }

    #[test]
    fn a_drill_runs_a_command_only_in_a_server() {
        let drill = DrillPolicy { command: vec!["true".into()], ..DrillPolicy::default() };
        assert!(drill.fault(&web()).is_none() && drill.fault(&worker()).is_some());
    }

    #[test]
    fn a_job_is_stated_only_if_it_would_serve() {
        for (mut main, is_kept) in [(web(), true), (worker(), false)] {
            main.set_stated_job(true);
            let mut spec = app(main, None);
            spec.forget_evident_jobs();
            assert_eq!(spec.services["main"].is_stated_job(), is_kept);
        }
    }
}
