//! Autoscaling with a task that really uses the CPU.

use std::time::Duration;

use rialto_protocol::api::{AppEvent, History};
use serde_json::Value;

use crate::{app_file, cluster_of, exactly};

/// The timeout for a change of size, which follows several measurements.
const RESIZE: Duration = Duration::from_secs(120);

/// Each task spins, at a twentieth of a core, until the file `/tmp/idle` exists in its container.
const APP: &str = "services:
  web:
    image: host
    command: [sh, -c, 'until [ -e /tmp/idle ]; do :; done; exec sleep 999']
    stop_grace_period: 1s
    cpus: 0.05
    x-rialto:
      autoscale: {min: 1, max: 2, cpu: 20%, scale_down_delay: 5s}
";

#[test]
fn a_service_grows_under_load_and_shrinks_without_it() {
    let Some((_permit, lab)) = cluster_of(2, 2) else { return };
    let (one, other) = (lab.machine(0), lab.machine(1));
    let file = app_file(&lab, "shop", APP).to_string_lossy().into_owned();
    one.done(&["deploy", "--app", "shop", "-f", &file]).unwrap();
    other.ps_until("two tasks", RESIZE, |rows| exactly(rows, "shop", 2)).unwrap();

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
    other.ps_until("one task", RESIZE, |rows| exactly(rows, "shop", 1)).unwrap();
    let history: History = other.json(&["history", "shop"]).unwrap();
    let steps: Vec<&str> = history.revisions.iter().filter_map(|row| row.summary.split(" (CPU ").next()).collect();
    assert_eq!(steps, ["deploy", "autoscale web from 1 to 2", "autoscale web from 2 to 1"]);
    let events: Vec<AppEvent> = other.json(&["events", "shop"]).unwrap();
    assert!(events.iter().any(|event| event.what == "autoscaled" && event.text.contains("target 20%")), "{events:?}");
}
