//! The standing forecast on real peers: its answer follows the cluster, and matches what a machine's death does.

mod random;
mod scenes;

use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_operations::forecast::{StandingForecast, State};

use crate::{app_file, in_namespace, three, wait_for_output};

/// A check runs at the lowest priority, so a loaded host delays it.
const PATIENCE: Duration = Duration::from_secs(300);

fn service(name: &str, image: &str, (replicas, millis): (u64, u64), more: &str) -> String {
    let command = if image == "host" { "command: [sleep, '3600'], " } else { "" };
    let resources = format!("resources: {{reservations: {{cpus: '{}', memory: 8M}}}}", millis as f64 / 1000.0);
    format!(
        "  {name}: {{image: {image}, {command}{more}stop_grace_period: 100ms, deploy: {{replicas: {replicas}, {resources}}}}}\n"
    )
}

fn deploy(lab: &Lab, namespace: &str, app: &str, services: &str) {
    let file = app_file(lab, app, &format!("name: {app}\nservices:\n{services}"));
    let arguments = ["deploy", "--yes", "--detach", "-f", file.to_str().unwrap()];
    in_namespace(lab.machine(0), namespace, &arguments).ok().unwrap();
}

/// Waits for a current answer that `is_expected` accepts.
fn answer(machine: &Machine, is_expected: impl Fn(&StandingForecast) -> bool) -> StandingForecast {
    let probe = || match machine.api::<StandingForecast>("/v1/forecast") {
        Ok(answer) if answer.state == State::Current && is_expected(&answer) => Ok(answer),
        other => {
            std::thread::sleep(Duration::from_millis(500));
            Err(format!("{other:?}"))
        }
    };
    until("a current forecast", PATIENCE, probe).unwrap().0
}

#[test]
fn the_answer_follows_the_cluster_and_outlives_its_worker() {
    let Some(mut lab) = three() else { return };
    let db = service("db", "host", (1, 10), "volumes: ['data:/data'], ");
    deploy(&lab, "default", "shop", &format!("{db}volumes: {{data: {{}}}}\n"));
    let risks = answer(lab.machine(1), |answer| answer.risks.iter().any(|risk| risk.service.is_some())).risks;
    let holder = lab.machine(1).ps().unwrap().remove(0).machine.unwrap();
    let text = format!("if {holder} is lost, shop.db stays down: the only copy of volume shop/data");
    assert!(risks.iter().any(|risk| risk.text == text), "{risks:?}");
    wait_for_output("the risk", lab.machine(2), &["status"], |output| output.stdout.contains(&text));

    deploy(&lab, "default", "shop", &service("db", "host", (1, 10), ""));
    assert_eq!(answer(lab.machine(0), |answer| answer.risks.is_empty()).survives, Some(true));
    let survives = "survives the loss of any one machine";
    wait_for_output("the answer", lab.machine(2), &["status"], |output| output.stdout.contains(survives));
    let has_event = |machine: &Machine| machine.done(&["events"]).unwrap().stdout.contains(survives);
    let worker = lab.machines().iter().position(has_event).expect("the change is an event");

    // Two of three voters are left.
    lab.die(worker).unwrap();
    let survivor = lab.machine((worker + 1) % 3);
    let risks = answer(survivor, |answer| !answer.risks.is_empty()).risks;
    assert!(
        risks[0].text.ends_with("the lock group stays down: no quorum") && risks[0].machines.len() == 2,
        "{risks:?}"
    );
    assert_eq!(survivor.metrics().unwrap()["rialto_forecast_risks{}"], risks.len() as f64);
    let off: StandingForecast = survivor.json(&["forecast", "off"]).unwrap();
    assert_eq!((off.state, off.risks.len()), (State::Off, 0));
}
