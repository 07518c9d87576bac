//! Tests the rules of system tasks on one machine.

use super::*;
use crate::api::spec_check;
use crate::effect::RequestError;
use crate::model::backup_task::BackupTask;
use crate::model::namespace::Namespace;
use crate::model::policy::Policy;
use crate::model::provider_task::ProviderTask;
use crate::model::resources::MEMORY_BYTES;

fn service() -> ServiceSpec {
    ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() }
}

fn system_apps() -> [AppSpec; 2] {
    [BackupTask::app(BEGIN.wall, "m1", "h".into(), None), ProviderTask::app(service(), BEGIN.wall, 600_000)]
}

/// An app that reserves the whole machine.
fn database() -> AppSpec {
    let service = ServiceSpec { reservations: Resources::of(1_000, 1 << 30), ..service() };
    AppSpec { services: [("db".into(), service)].into(), single_run: false }
}

fn deploy(change: u8, app: &str, spec: AppSpec) -> Request {
    Request::Deploy { change: ChangeId([change; 16]), author: "ada".into(), app: app.into(), spec }
}

impl Driver {
    fn with_limit(limit: Resources, hard: bool) -> Self {
        let mut driver = Self::start(Brain::open(config(), Restored::default(), BEGIN));
        let mut namespace = Namespace::new("default");
        namespace.quota.limit = limit;
        namespace.quota.hard = hard;
        driver.call(Request::SetNamespace(namespace)).unwrap();
        driver
    }

    fn call(&mut self, request: Request) -> Result<ClientReply, RequestError> {
        self.outputs.clear();
        self.ask(2, request);
        let reply = self.outputs.iter().find_map(|output| match output {
            Output::Reply { reply, .. } => Some(reply.clone()),
            _ => None,
        });
        reply.expect("the brain replies")
    }

    fn is_placed(&self, app: &str) -> bool {
        let mut claims = self.brain.index().claims_of(&ME);
        claims.any(|claim| claim.task.app.name == app && claim.state < crate::model::ClaimState::Stopping)
    }
}

#[test]
fn a_system_task_neither_takes_nor_needs_room_or_quota() {
    for spec in system_apps() {
        let mut driver = Driver::with_limit(Resources::of(1_000, 1 << 30), false);
        driver.call(deploy(1, "before", spec.clone())).unwrap();
        driver.call(deploy(2, "shop", database())).unwrap();
        driver.call(deploy(3, "after", spec)).unwrap();
        assert_eq!(["before", "shop", "after"].map(|app| driver.is_placed(app)), [true; 3]);

        let remove = Request::Remove { change: ChangeId([4; 16]), author: "ada".into(), app: "before".into() };
        driver.call(remove).unwrap();
        let view = driver.brain.view(driver.now);
        let listed = view.system_tasks(None, &view.tasks(&Default::default()));
        let apps: Vec<&str> = listed.iter().filter_map(|task| task.split('.').next()).collect();
        assert_eq!(apps, ["after", "before"]);
    }
}

#[test]
fn a_system_task_needs_no_rights_under_a_hard_limit() {
    for spec in system_apps() {
        // No lock group answers this driver.
        let mut driver = Driver::with_limit(Resources::of(1_000, 1 << 30), true);
        driver.call(deploy(1, "shop", database())).unwrap();
        driver.call(deploy(2, "system", spec)).unwrap();
        assert_eq!(["shop", "system"].map(|app| driver.is_placed(app)), [false, true]);
    }
}

#[test]
fn a_user_can_only_stop_or_remove_a_system_task() {
    for spec in system_apps() {
        assert!(spec_check::check(&spec).unwrap_err().message.contains("only a peer"));
        let mut driver = Driver::with_limit(Resources::default(), false);
        driver.call(deploy(1, "system", spec)).unwrap();
        let change = |number| ChangeId([number; 16]);
        let author = || "ada".to_string();
        let app = || "system".to_string();
        let scale =
            |replicas| Request::Scale { change: change(2), author: author(), app: app(), service: None, replicas };
        let restart = Request::Renew { change: change(3), author: author(), app: app(), service: None };
        for request in [scale(9), restart, deploy(4, "system", database())] {
            assert!(matches!(driver.call(request), Err(RequestError::Denied(_))));
        }
        driver.call(scale(0)).unwrap();
        driver.call(Request::Remove { change: change(5), author: author(), app: app() }).unwrap();
        let revive = Request::Rollback { change: change(6), author: author(), app: app(), to: change(1).hex() };
        assert!(matches!(driver.call(revive), Err(RequestError::Denied(_))));
    }
}

#[test]
fn a_system_task_has_a_memory_limit_and_counts_once_it_is_scaled() {
    for task in system_apps().into_iter().flat_map(|spec| spec.services.into_values()) {
        let mut policy = Policy::default();
        assert_eq!(policy.limits_of(&task).get(MEMORY_BYTES), 2 << 30);
        policy.default_limits.set(MEMORY_BYTES, 8 << 30);
        assert_eq!(policy.limits_of(&task).get(MEMORY_BYTES), 8 << 30);
        assert!(ServiceSpec { replicas: 2, ..task }.need().get(MEMORY_BYTES) > 0);
    }
}
