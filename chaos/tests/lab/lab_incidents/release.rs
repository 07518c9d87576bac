//! The releases of the app `shop`, which has a server, a worker and perhaps a migration.

use std::path::Path;

use serde_json::{Value, json};

use super::plan::{Flaw, Shape, Update};

/// The published port of the server.
pub const PORT: u16 = 8080;
pub const WEB: &str = "web";
pub const WORKER: &str = "worker";

#[derive(Clone, Copy, Debug)]
pub struct Release {
    pub version: u32,
    /// The version of the last good release before this one.
    pub earlier: u32,
    pub flaw: Option<Flaw>,
}

impl Release {
    pub fn file_name(&self) -> String {
        format!("v{}.yaml", self.version)
    }

    pub fn web_version(&self) -> u32 {
        if self.flaw == Some(Flaw::WorkerCrash) { self.earlier } else { self.version }
    }

    pub fn breaks_web(&self) -> bool {
        !matches!(self.flaw, None | Some(Flaw::WorkerCrash | Flaw::FailingMigration | Flaw::HangingMigration))
    }

    /// The versions of a role that work, and that may run after this release.
    pub fn working(&self, role: &str) -> Vec<u32> {
        match self.flaw {
            None => vec![self.version],
            Some(Flaw::WorkerCrash) => vec![self.earlier],
            Some(_) if role == WEB && self.breaks_web() => vec![self.earlier],
            Some(_) => vec![self.earlier, self.version],
        }
    }

    /// The app file. A migration leaves a file with the name of its version in the directory `migrated`.
    pub fn app(&self, shape: &Shape, migrated: &Path) -> Value {
        let worker = if self.flaw == Some(Flaw::RenamedDependency) { "renamed-worker" } else { WORKER };
        let worker_fault = if self.flaw == Some(Flaw::WorkerCrash) { "late-crash" } else { "none" };
        let mut services = json!({});
        services[WEB] = self.web(shape);
        services[worker] = service(WORKER, self.version, worker_fault);
        if shape.awaits_worker {
            services[WEB]["depends_on"][worker] = json!({"condition": "service_started"});
        }

        if shape.awaits_migration {
            let fault = match self.flaw {
                Some(Flaw::FailingMigration) => "crash",
                Some(Flaw::HangingMigration) => "hang",
                _ => "none",
            };
            services["migrate"] = service("migrate", self.version, fault);
            services["migrate"]["restart"] = json!("no");
            services["migrate"]["volumes"] = json!([format!("{}:/migrated", migrated.display())]);
            services[WEB]["depends_on"]["migrate"] = json!({"condition": "service_completed_successfully"});
        }
        json!({"name": "shop", "services": services})
    }

    fn web(&self, shape: &Shape) -> Value {
        let fault = match self.flaw {
            Some(Flaw::Crash | Flaw::RenamedDependency) => "crash",
            Some(Flaw::LateCrash) => "late-crash",
            Some(Flaw::Unhealthy) => "no-page",
            _ => "none",
        };
        let address = match self.flaw {
            Some(Flaw::OtherPort) => "0.0.0.0:8001",
            Some(Flaw::Loopback) => "127.0.0.1:8000",
            _ => "0.0.0.0:8000",
        };
        let mut web = service(WEB, self.web_version(), fault);
        web["environment"]["LISTEN"] = json!(address);
        web["ports"] = json!([format!("{PORT}:8000")]);
        web["restart"] = json!(shape.restart);
        web["deploy"] = json!({"replicas": shape.replicas});
        if self.flaw == Some(Flaw::MissingImage) {
            web["image"] = json!("missing");
        }

        if let Some(Update { order, failure_action }) = shape.update {
            // Only a crash within the monitoring period has to be noticed. A short one keeps the other rollouts quick.
            let monitor = if self.flaw == Some(Flaw::LateCrash) { "6s" } else { "500ms" };
            web["deploy"]["update_config"] =
                json!({"order": order, "failure_action": failure_action, "monitor": monitor});
        }
        if shape.has_health_check {
            web["x-rialto"] = json!({"health": "http://:8000/"});
            web["healthcheck"] =
                json!({"interval": "1s", "timeout": "5s", "start_period": "4s", "start_interval": "500ms"});
        }
        web
    }
}

fn service(role: &str, version: u32, fault: &str) -> Value {
    // Compose would interpolate the script's variables.
    let script = include_str!("task.sh").replace('$', "$$");
    json!({
        "image": "host",
        "command": ["sh", "-c", script],
        "environment": {"ROLE": role, "VERSION": version.to_string(), "FAULT": fault},
    })
}
