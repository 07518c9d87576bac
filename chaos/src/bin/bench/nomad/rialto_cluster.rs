//! Three Rialto peers with real containers and the default network.

use anyhow::{Context, Result};
use rialto_chaos::netns::Lab;
use rialto_client::{Client, Wait, new_change};
use rialto_protocol::api::{App, TaskRow, Tasks};
use rialto_protocol::model::{AppSpec, Restart};
use tokio::runtime::Runtime;

use super::MACHINES;
use super::workloads::{Cluster, LIMIT, SERVICE_COMMAND};
use crate::placement::{client, spec};

pub struct RialtoCluster {
    clients: Vec<Client>,
    runtime: Runtime,
    lab: Lab,
}

impl RialtoCluster {
    pub fn start() -> Result<Self> {
        let mut lab = Lab::new(MACHINES)?;
        // Capacity must not be the bottleneck.
        lab.set_flags(&["--cpus", "1000", "--memory", "1024g"]);
        lab.found()?;
        println!("  Rialto is ready");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Self { clients: lab.machines().iter().map(client).collect(), runtime, lab })
    }

    fn apply(&self, at: usize, app: &str, spec: AppSpec) -> Result<()> {
        self.runtime.block_on(self.clients[at].deploy(app, spec, false, new_change()))?;
        Ok(())
    }
}

impl Cluster for RialtoCluster {
    fn lab(&mut self) -> &mut Lab {
        &mut self.lab
    }

    fn submit(&self, at: usize, job: &str, tasks: u32) -> Result<()> {
        self.apply(at, job, spec(tasks, false))
    }

    fn wait(&self, at: usize, job: &str, _: u32) -> Result<u32> {
        let rows = self.runtime.block_on(self.clients[at].wait(job, Wait::Finished, LIMIT))?.data.tasks;
        Ok(rows.iter().filter(|row| row.exit_code == Some(0)).count() as u32)
    }

    fn remove(&self, jobs: &[String]) -> Result<()> {
        for job in jobs {
            self.runtime.block_on(self.clients[0].remove(job, new_change()))?;
        }
        Ok(())
    }

    fn deploy(&self, service: &str, replicas: u32) -> Result<()> {
        let mut app = spec(replicas, false);
        for service in app.services.values_mut() {
            (service.command, service.restart) = (SERVICE_COMMAND.map(String::from).into(), Restart::Always);
        }
        self.apply(0, service, app)
    }

    fn hosts(&self, at: usize, service: &str) -> Result<Vec<String>> {
        let listed: Tasks = self.lab.machine(at).api("/v1/tasks")?;
        let is_running = |row: &TaskRow| row.app == service && row.state == "running";
        Ok(listed.tasks.into_iter().filter(is_running).filter_map(|row| row.machine).collect())
    }

    fn coordinator(&self, service: &str) -> Result<usize> {
        let app: App = self.lab.machine(0).api(&format!("/v1/apps/{service}"))?;
        app.steward.and_then(|name| self.lab.index_of(&name)).context("the app has no steward")
    }
}
