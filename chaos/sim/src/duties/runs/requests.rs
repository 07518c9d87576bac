//! One single run: its requests, and what the machines have of it.

use rialto_protocol::api::TaskRow;
use rialto_protocol::base::ids::{AppId, ChangeId};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::{AppSpec, OnLost, Restart, ServiceSpec};
use rialto_protocol::view::TaskFilter;

use crate::invariants::confined::{self, StoredRun};
use crate::invariants::history;
use crate::invariants::settles::{honest, look};
use crate::test_cluster::service;
use crate::{SimRng, World};

/// A task without retries that succeeds after `ms`.
pub fn task(ms: u64) -> ServiceSpec {
    let command = vec!["sleep".into(), ms.to_string()];
    ServiceSpec { command, restart: Restart::No, on_lost: OnLost::Retry(0), ..service(1, 10) }
}

/// A single run. Its change ID follows from its namespace and name, so a second request is a retry.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Run {
    pub app: AppId,
    pub task: ServiceSpec,
}

impl Run {
    pub fn new(name: &str, task: ServiceSpec) -> Self {
        Self::in_namespace(NAMESPACE, name, task)
    }

    pub fn in_namespace(namespace: &str, name: &str, task: ServiceSpec) -> Self {
        let mut run = Self { app: AppId { namespace: namespace.into(), name: name.into(), generation: 0 }, task };
        run.app.generation = AppId::draw_generation(&run.change("deploy"));
        run
    }

    fn change(&self, action: &str) -> ChangeId {
        ChangeId(SimRng::new(0, &format!("{action} {}/{}", self.app.namespace, self.app.name)).bytes())
    }

    fn scoped(&self, request: Request) -> ClientRequest {
        let scope = Scope::new(&self.app.namespace, "ada", Role::Admin);
        Request::Scoped { scope, request: Box::new(request) }.into()
    }

    pub fn deploy(&self) -> ClientRequest {
        let spec = AppSpec { services: [("run".into(), self.task.clone())].into(), single_run: true };
        let change = self.change("deploy");
        self.scoped(Request::Deploy { change, author: "ada".into(), app: self.app.name.clone(), spec })
    }

    pub fn scale(&self, replicas: u32) -> ClientRequest {
        let change = self.change("scale");
        self.scoped(Request::Scale {
            change,
            author: "ada".into(),
            app: self.app.name.clone(),
            service: None,
            replicas,
        })
    }

    pub fn remove(&self) -> ClientRequest {
        self.scoped(Request::Remove { change: self.change("remove"), author: "ada".into(), app: self.app.name.clone() })
    }

    pub fn lookup(&self) -> ClientRequest {
        ClientRequest::FetchRuns { namespace: Some(self.app.namespace.clone()), name: Some(self.app.name.clone()) }
    }

    /// Its entry on a machine's disk.
    pub fn stored(&self, world: &World, at: usize) -> Option<StoredRun> {
        confined::stored(world, at, &self.app)
    }

    /// The machines whose disks have it in this stage.
    pub fn in_stage(&self, world: &World, stage: &str) -> Vec<usize> {
        (0..world.machines.len()).filter(|at| self.stored(world, *at).is_some_and(|one| one.stage == stage)).collect()
    }

    /// The rows of its tasks in one peer's view.
    ///
    /// # Panics
    ///
    /// Panics if the peer is down.
    pub fn rows(&self, world: &World, at: usize) -> Vec<TaskRow> {
        let filter = TaskFilter { app: Some(self.app.name.clone()), all: true, ..TaskFilter::default() };
        look(world, at).expect("the daemon is running").in_namespace(&self.app.namespace).tasks(&filter)
    }

    /// The row with its outcome in one peer's view.
    pub fn outcome(&self, world: &World, at: usize) -> Option<TaskRow> {
        self.rows(world, at).into_iter().find(|row| row.done)
    }

    /// The containers that were created for it.
    pub fn containers<'w>(&self, world: &'w World) -> Vec<&'w history::Run> {
        world.promises.history.all().filter(|(task, _)| task.app == self.app).flat_map(|(_, all)| all).collect()
    }

    /// Whether no member has a container of it.
    pub(super) fn is_over(&self, world: &World) -> bool {
        honest(world).flat_map(|at| world.machines[at].executor.live.values()).all(|one| one.spec.task.app != self.app)
    }
}
