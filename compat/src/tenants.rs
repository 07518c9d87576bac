//! Creates and checks the namespaces of a cluster. It needs peers with protocol 3.
//!
//! | Namespace | Content |
//! |---|---|
//! | `team` | A hard limit that admits two of the three replicas of the app `crowd` |
//! | `research` | The apps `site` with shipped content and a secret, and `db` with per-replica volumes; a framework; a lock |
//!
//! The users are `ada`, who deploys in `team` for 30 days, `grace`, who views both namespaces for ten years, and `alan`,
//! whose token is revoked.

use std::fs;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::cluster::{API, retry, wait_for};
use crate::http::{Request, elements, get, text};
use crate::user::SLEEPER;

/// The paths whose responses describe the namespaces, and which a backup preserves.
pub const BACKED_UP: [&str; 7] = [
    "/v1/namespaces",
    "/v1/apps/crowd?namespace=team",
    "/v1/apps/site?namespace=research",
    "/v1/apps/site/history?namespace=research",
    "/v1/apps/db?namespace=research",
    "/v1/secrets?namespace=research",
    "/v1/volumes?namespace=research",
];
/// The path of the lock in `research`.
pub const LOCK: &str = "/v1/locks/queues/nightly?namespace=research";

const FRAMEWORK: &str = "/v1/frameworks/workers";
const RESEARCH: &str = "namespace=research";
/// The hard limit of `team` and the reservation of each replica of `crowd`, in thousandths of a core.
const LIMIT: u64 = 1000;
const RESERVATION: u64 = 400;
/// The files of the app `site`: the local path, the path in the task, and the content.
const SHIPPED: [(&str, &str, &str); 3] = [
    ("public/index.html", "/site/index.html", "a shipped page"),
    ("public/styles/main.css", "/site/styles/main.css", "a shipped style"),
    ("site.conf", "/site.conf", "a shipped file"),
];
/// The value of the secret `password` in `research`. The namespace `default` has another secret of that name.
const SECRET: &str = "known only to research";

/// What the users and the framework's driver keep outside the cluster.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tenants {
    deployer_token: String,
    viewer_token: String,
    revoked_token: String,
    framework_epoch: u64,
    /// The framework's cursor before it had any task.
    framework_cursor: String,
}

impl Tenants {
    /// Creates the namespaces and their content through the first machine.
    pub fn create(lab: &Lab) -> Result<Self> {
        let (machine, project) = (lab.machine(0), lab.folder().join("project"));
        let write = |name: &str, content: &str| -> Result<String> {
            let path = project.join(name);
            fs::create_dir_all(path.parent().context("no directory")?)?;
            fs::write(&path, content)?;
            Ok(path.to_string_lossy().into_owned())
        };
        let deploy = |namespace: &str, app: &str, yaml: &str| -> Result<()> {
            let file = write("compose.yaml", yaml)?;
            machine.done(&["--namespace", namespace, "deploy", "--detach", "--app", app, "-f", &file])?;
            Ok(())
        };
        let create = ["namespace", "create", "--allow", "image=host"];
        machine.done(&[&create[..], &["team", "--limit", "cpus=1", "--hard"]].concat())?;
        machine.done(&[&create[..], &["research", "--guaranteed", "cpus=2", "--weight", "3"]].concat())?;

        let replicas = "deploy: {replicas: 3, resources: {reservations: {cpus: '0.4'}}}";
        deploy("team", "crowd", &format!("services:\n  main: {{{SLEEPER}, {replicas}}}\n"))?;

        for (path, _, content) in SHIPPED {
            write(path, content)?;
        }
        machine.done(&["--namespace", "research", "secret", "set", "password", &write("password", SECRET)?])?;
        let mounts = "volumes: ['./public:/site:ro', './site.conf:/site.conf:ro'], secrets: [password]";
        let secrets = "secrets: {password: {external: true}}";
        deploy("research", "site", &format!("services:\n  web: {{{SLEEPER}, {mounts}}}\n{secrets}\n"))?;

        let service = format!("{SLEEPER}, volumes: ['data:/data'], deploy: {{replicas: 2}}");
        let volumes = "volumes: {data: {x-rialto: {per_replica: true}}}";
        deploy("research", "db", &format!("services:\n  main: {{{service}}}\n{volumes}\n"))?;
        for slot in [1, 2] {
            exec(machine, &format!("db.main.{slot}"), &format!("printf 'data of slot {slot}' >/data/kept"))?;
        }

        let token = |user: &str, namespaces: &[&str], role: &str, days: u64| -> Result<String> {
            let body = json!({"user": user, "namespaces": namespaces, "role": role, "ttl_seconds": days * 86_400});
            Ok(text(&Request::new("POST /v1/tokens").json(body).fetch(machine)?["token"]).to_owned())
        };
        let opened = framework("PUT", "", json!({"failover_seconds": 86_400})).fetch(machine)?;
        let tenants = Self {
            deployer_token: token("ada", &["team"], "deployer", 30)?,
            viewer_token: token("grace", &["research", "team"], "viewer", 3650)?,
            revoked_token: token("alan", &["team"], "admin", 3650)?,
            framework_epoch: opened["epoch"].as_u64().context("no epoch")?,
            framework_cursor: text(&get(machine, &format!("{FRAMEWORK}?{RESEARCH}"))?["cursor"]).into(),
        };
        machine.done(&["token", "revoke", &tenants.revoked_token])?;
        let template = json!({"image": "host", "environment": {"CODE": "3"}});
        let group = json!({"epoch": tenants.framework_epoch, "template": template, "want": 0});
        framework("PUT", "/groups/pool", group).fetch(machine)?;
        tenants.check_framework(machine, "first")?;

        let session = Request::new(&format!("POST /v1/locks/sessions?{RESEARCH}")).json(json!({"ttl_seconds": 86_400}));
        let holder = json!({"session": session.fetch(machine)?["session"], "value": "a researcher"});
        let line = Request::new(&format!("POST {LOCK}")).json(holder).fetch(machine)?;
        ensure!(line["held"].is_object(), "the lock was not granted: {line}");

        check_hard_limit(machine)?;
        check_shipped_content(machine)?;
        Ok(tenants)
    }

    /// Checks that each token has its role in its namespaces and no more. `days` is the age of the tokens.
    pub fn check_tokens(&self, machine: &Machine, days: i64) -> Result<()> {
        let (deployer, viewer) = (&self.deployer_token, &self.viewer_token);
        let compare = Request::new("POST /v1/secrets/absent/compare?namespace=team").json(json!({"value": "eA=="}));
        let site = Request::new("GET /v1/apps/site?namespace=research");
        let whoami = Request::new("GET /v1/whoami");

        let caller = expect_status(machine, viewer, &whoami, 200)?;
        ensure!(caller["user"] == "grace" && caller["namespaces"] == json!(["research", "team"]), "{caller}");
        expect_status(machine, viewer, &site, 200)?;
        expect_status(machine, viewer, &compare, 403)?;
        expect_status(machine, &self.revoked_token, &whoami, 401)?;
        if days < 30 {
            expect_status(machine, deployer, &compare, 200)?;
            expect_status(machine, deployer, &site, 403)?;
        } else {
            expect_status(machine, deployer, &whoami, 401)?;
        }
        Ok(())
    }

    /// Checks that the cluster refuses tokens that have not expired, as it must after a restore.
    pub fn check_tokens_are_refused(&self, machine: &Machine) -> Result<()> {
        for token in [&self.deployer_token, &self.viewer_token] {
            expect_status(machine, token, &Request::new("GET /v1/whoami"), 401)?;
        }
        Ok(())
    }

    /// Runs the task `id` with the framework's epoch and its group's template. Checks that the events after the
    /// framework's first cursor report the end of that task and of the task `first`.
    pub fn check_framework(&self, machine: &Machine, id: &str) -> Result<()> {
        let task = json!({"id": id, "group": "pool", "command": ["sh", "-c", "exit $CODE"]});
        let submit = framework("POST", "/tasks", json!({"epoch": self.framework_epoch, "tasks": [task]}));
        retry("the framework to accept a task", || submit.fetch(machine))?;
        let events = Request::new(&format!("GET {FRAMEWORK}/events?after={}&{RESEARCH}", self.framework_cursor));
        retry("the framework's events", || {
            let lines = events.send(machine)?.bytes()?;
            let events: Vec<Value> =
                serde_json::Deserializer::from_slice(&lines).into_iter().collect::<Result<_, _>>()?;
            let has_exited = |id: &str| events.iter().any(|event| event["id"] == id && event["exit_code"] == 3);
            ensure!(has_exited("first") && has_exited(id), "{events:?}");
            Ok(())
        })
    }
}

/// Checks that two replicas of `crowd` run on rights from the lock group, and that the third one waits.
pub fn check_hard_limit(machine: &Machine) -> Result<()> {
    wait_for_crowd(machine, 2, LIMIT)
}

/// Raises the hard limit, and checks that the third replica of `crowd` starts.
pub fn raise_hard_limit(machine: &Machine) -> Result<()> {
    retry("a higher limit", || Ok(machine.done(&["namespace", "set", "team", "--limit", "cpus=2"])?))?;
    wait_for_crowd(machine, 3, 2 * LIMIT)
}

/// Checks that the task of `site` has the shipped files and the secret of its namespace.
pub fn check_shipped_content(machine: &Machine) -> Result<()> {
    let files = SHIPPED.map(|(_, path, content)| (path, content));
    for (path, content) in files.into_iter().chain([("/run/secrets/password", SECRET)]) {
        let found = exec(machine, "site.web.1", &format!("cat {path}"))?;
        ensure!(found == content, "{path} holds {found:?}");
    }
    Ok(())
}

/// Checks that each replica of `db` has the volume of its slot.
pub fn check_replica_volumes(machine: &Machine) -> Result<()> {
    for slot in [1, 2] {
        let found = exec(machine, &format!("db.main.{slot}"), "cat /data/kept")?;
        ensure!(found == format!("data of slot {slot}"), "the volume of slot {slot} holds {found:?}");
    }
    Ok(())
}

fn wait_for_crowd(machine: &Machine, running: u64, limit: u64) -> Result<()> {
    let cpu = |resources: &Value| resources["cpu_millis"].as_u64().unwrap_or(0);
    let rights = wait_for(machine, "/v1/namespaces/team/rights", |rights| {
        cpu(&rights["limit"]) == limit && cpu(&rights["held"]) >= running * RESERVATION
    })?;
    ensure!(cpu(&rights["held"]) <= limit, "the machines hold more than the limit: {rights}");
    wait_for(machine, "/v1/tasks?app=crowd&namespace=team", |body| {
        let count = |state: &str| elements(&body["tasks"]).iter().filter(|task| task["state"] == state).count() as u64;
        (count("running"), count("pending")) == (running, 3 - running)
    })?;
    Ok(())
}

/// Repeats a shell command in a task of `research` until it succeeds, and returns its output.
fn exec(machine: &Machine, task: &str, script: &str) -> Result<String> {
    retry(script, || Ok(machine.done(&["--namespace", "research", "exec", task, "--", "sh", "-c", script])?.stdout))
}

fn framework(method: &str, path: &str, body: Value) -> Request {
    Request::new(&format!("{method} {FRAMEWORK}{path}?{RESEARCH}")).json(body)
}

/// Repeats a request with a user's token until the response has this status, and returns its body.
fn expect_status(machine: &Machine, token: &str, request: &Request, status: u16) -> Result<Value> {
    let request = request.clone().bearer(token).over_tcp(API);
    retry(&format!("the status {status} for {request:?}"), || {
        let mut response = request.send(machine)?;
        let body: Value = serde_json::from_slice(&response.bytes()?)?;
        ensure!(response.status == status, "status {}: {body}", response.status);
        Ok(body)
    })
}
