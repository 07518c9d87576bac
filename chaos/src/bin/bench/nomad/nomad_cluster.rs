//! Three Nomad agents, used through their HTTP API.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, until};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::MACHINES;
use super::agents::{Agents, Installation};
use super::workloads::{Cluster, LIMIT, SERVICE_COMMAND};

const HTTP_PORT: u16 = 4646;
/// The timeout until all clients are ready. A client that finds no leader retries after up to 30 seconds.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The name of each job's only group and task.
const GROUP: &str = "run";

pub struct NomadCluster {
    agents: Agents,
}

/// A job's summary, reduced to the counts of its only group.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Counts {
    complete: u32,
    failed: u32,
    lost: u32,
}

impl NomadCluster {
    /// Starts the agents, waits until each can run tasks, and prints Nomad's version.
    pub fn start(nomad: &Installation) -> Result<Self> {
        let cluster = Self { agents: Agents::start(nomad)? };
        let is_ready = |node: &Value| node["Status"] == "ready" && node["Drivers"]["exec"]["Healthy"] == true;
        let probe = || match cluster.get::<Vec<Value>>(0, "/v1/nodes") {
            Ok(nodes) if nodes.len() == MACHINES && nodes.iter().all(is_ready) => Ok(nodes),
            other => Err(format!("{other:?}")),
        };
        let (nodes, _) = until("Nomad's clients", START_TIMEOUT, probe).with_context(|| cluster.agents.logs())?;
        println!("  Nomad {} is ready", nodes[0]["Version"].as_str().context("Nomad reports no version")?);
        Ok(cluster)
    }

    fn request(&self, at: usize, method: &str, path: &str, body: &str) -> Result<String> {
        let machine = self.agents.lab.machine(at);
        Ok(machine.request((machine.address(), HTTP_PORT).into(), method, path, body, LIMIT)?)
    }

    fn get<T: DeserializeOwned>(&self, at: usize, path: &str) -> Result<T> {
        serde_json::from_str(&self.request(at, "GET", path, "")?).with_context(|| format!("parsing GET {path}"))
    }

    fn register(&self, at: usize, name: &str, kind: &str, count: u32, command: &[&str]) -> Result<()> {
        let task = json!({
            "Name": GROUP,
            "Driver": "exec",
            "Config": {"command": format!("/bin/{}", command[0]), "args": command[1..]},
            // The memory is also a limit, and must hold the process that creates the container.
            "Resources": {"CPU": 100, "MemoryMB": 256},
            "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        });
        let mut group = json!({"Name": GROUP, "Count": count, "Tasks": [task], "EphemeralDisk": {"SizeMB": 10}});
        if kind == "batch" {
            group["RestartPolicy"] = json!({"Attempts": 0, "Mode": "fail"});
            group["ReschedulePolicy"] = json!({"Attempts": 0, "Unlimited": false});
        }
        let job = json!({"Job": {"ID": name, "Type": kind, "Datacenters": ["dc1"], "TaskGroups": [group]}});
        self.request(at, "PUT", "/v1/jobs", &job.to_string()).map(drop)
    }
}

impl Cluster for NomadCluster {
    fn lab(&mut self) -> &mut Lab {
        &mut self.agents.lab
    }

    fn submit(&self, at: usize, job: &str, tasks: u32) -> Result<()> {
        self.register(at, job, "batch", tasks, &["true"])
    }

    /// Each query blocks until the job's summary changes.
    fn wait(&self, at: usize, job: &str, tasks: u32) -> Result<u32> {
        let (began, mut index) = (Instant::now(), 0);
        loop {
            let summary: Value = self.get(at, &format!("/v1/job/{job}/summary?index={index}&wait=10s"))?;
            let counts = Counts::deserialize(&summary["Summary"][GROUP])?;
            if counts.complete + counts.failed + counts.lost >= tasks {
                ensure!(counts.failed == 0, "{} tasks failed\n{}", counts.failed, self.agents.logs());
                return Ok(counts.complete);
            }
            ensure!(began.elapsed() < LIMIT, "timed out after {LIMIT:?}; last seen: {summary}");
            index = summary["ModifyIndex"].as_u64().context("the job's summary has no index")?;
        }
    }

    /// A finished task keeps three mounts until it is garbage-collected. They would slow down later starts.
    fn remove(&self, _: &[String]) -> Result<()> {
        self.request(0, "PUT", "/v1/system/gc", "")?;
        let probe = || match self.agents.allocation_count() {
            Ok(0) => Ok(()),
            other => Err(format!("{other:?} allocations")),
        };
        until("Nomad's garbage collection", LIMIT, probe)?;
        Ok(())
    }

    fn deploy(&self, service: &str, replicas: u32) -> Result<()> {
        self.register(0, service, "service", replicas, &SERVICE_COMMAND)
    }

    fn hosts(&self, at: usize, service: &str) -> Result<Vec<String>> {
        let allocations: Vec<Value> = self.get(at, &format!("/v1/job/{service}/allocations"))?;
        let running = allocations.iter().filter(|allocation| allocation["ClientStatus"] == "running");
        Ok(running.filter_map(|allocation| Some(allocation["NodeName"].as_str()?.to_owned())).collect())
    }

    fn coordinator(&self, _: &str) -> Result<usize> {
        let leader: SocketAddr = self.get(0, "/v1/status/leader")?;
        let index = self.agents.lab.machines().iter().position(|machine| machine.address() == leader.ip());
        index.with_context(|| format!("Nomad's leader {leader} is not a machine of the lab"))
    }
}
