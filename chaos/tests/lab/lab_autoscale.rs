//! Autoscaling and `rialto usage`, with tasks that really use the CPU.

use std::time::Duration;

use rialto_chaos::netns::{Machine, run_within};
use rialto_protocol::api::{AppEvent, ClusterUsage, History};
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use serde_json::Value;

use crate::polling::eventually;
use crate::{TIMEOUT, app_file, cluster_of, exactly, live};

/// The timeout for a change of size, which follows several measurements.
const RESIZE: Duration = Duration::from_secs(120);

/// Each task spins, at a twentieth of a core, until the file `/tmp/idle` exists in its container.
const APP: &str = "services:
  web:
    image: host
    command: [sh, -c, 'until [ -e /tmp/idle ]; do :; done; exec sleep 999']
    stop_grace_period: 1s
    cpus: 0.05
    deploy: {placement: {max_replicas_per_node: 1}}
    x-rialto:
      autoscale: {min: 1, max: 2, cpu: 20%, scale_down_delay: 5s}
";

/// Runs `rialto usage` with the token of a viewer of one namespace.
fn usage_of(machine: &Machine, namespace: &str) -> ClusterUsage {
    let token = machine.done(&["token", "create", "--user", "ada", "--namespace", namespace, "--role", "viewer"]);
    let mut command = machine.cli_command(&["usage", "-o", "json"]);
    command.env("RIALTO_API_TOKEN", token.unwrap().stdout.trim());
    run_within(&mut command, TIMEOUT).unwrap().ok().unwrap().json().unwrap()
}

#[test]
fn a_service_grows_under_load_and_shrinks_without_it() {
    let Some(mut lab) = cluster_of(2, 2) else { return };
    let (one, other) = (lab.machine(0), lab.machine(1));
    let file = app_file(&lab, "shop", APP).to_string_lossy().into_owned();
    one.set_up(&["deploy", "--app", "shop", "-f", &file]).unwrap();
    other.ps_until("two tasks", RESIZE, |rows| exactly(rows, "shop", 2)).unwrap();

    one.done(&["namespace", "create", "idle", "--guaranteed", "cpus=0.5"]).unwrap();
    let is_measured = || {
        let usage: ClusterUsage = one.json(&["usage"]).map_err(|error| error.to_string())?;
        let [shop, idle] = &usage.namespaces[..] else { return Err(format!("{usage:?}")) };
        // One task alone cannot use this much, so both machines have measured.
        let is_used = (60..=150).contains(&shop.used.get(CPU_MILLIS)) && shop.used.get(MEMORY_BYTES) > 0;
        let is_right = shop.allocated.get(CPU_MILLIS) == 100 && shop.share > 0.0 && idle.used.0.is_empty();
        if is_used && is_right && usage.unanswered.is_empty() { Ok(()) } else { Err(format!("{usage:?}")) }
    };
    eventually("the use of both tasks", RESIZE, is_measured).unwrap();
    let own = usage_of(one, "idle").namespaces;
    assert!(own.len() == 1 && own[0].guaranteed.get(CPU_MILLIS) == 500, "{own:?}");
    let metrics = one.metrics().unwrap();
    assert!(metrics[r#"rialto_namespace_share{namespace="default"}"#] > 0.0, "{metrics:?}");

    let plan: Value = other.json(&["plan", "--app", "shop", "-f", &file]).unwrap();
    assert_eq!(plan["plan"]["services"][0]["change"], "unchanged", "{plan}");
    let deployed: Value = other.json(&["deploy", "--detach", "--app", "shop", "-f", &file]).unwrap();
    assert_eq!(deployed["changed"], false, "{deployed}");
    for refused in [&["scale", "shop.web=3"][..], &["rollback", "shop"]] {
        assert!(other.done(refused).is_err(), "{refused:?}");
    }

    for task in ["shop.web.1", "shop.web.2"] {
        other.done(&["exec", task, "touch", "/tmp/idle"]).unwrap();
    }
    let (rows, _) = other.ps_until("one task", RESIZE, |rows| exactly(rows, "shop", 1)).unwrap();
    let history: History = other.json(&["history", "shop"]).unwrap();
    let steps: Vec<&str> = history.revisions.iter().filter_map(|row| row.summary.split(" (CPU ").next()).collect();
    assert_eq!(steps, ["deploy", "autoscale web from 1 to 2", "autoscale web from 2 to 1"]);
    let events: Vec<AppEvent> = other.json(&["events", "shop"]).unwrap();
    assert!(events.iter().any(|event| event.what == "autoscaled" && event.text.contains("target 20%")), "{events:?}");

    let host = live(&rows, "shop")[0].machine.clone().unwrap();
    let killed = lab.index_of(&host).unwrap();
    lab.machine_mut(killed).kill_peer();
    let usage: ClusterUsage = lab.machine(1 - killed).json(&["usage"]).unwrap();
    assert_eq!(usage.unanswered, [host.as_str()]);

    // Once the machine counts as down, the commands succeed and still name it.
    let warning = format!("warning: no answer from {host}");
    for command in [["image", "gc"], ["stats", "--no-stream"]] {
        crate::wait_for_output("the warning", lab.machine(1 - killed), &command, |output| {
            output.code == 0 && output.stderr.contains(&warning)
        });
    }
}
