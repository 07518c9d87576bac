//! The standing forecast on real peers: its answer follows the cluster, and matches what a machine's death does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, Machine, can_mirror, until};
use rialto_operations::forecast::{Cause, StandingForecast, State};
use rialto_protocol::api::{Locks, TaskRow, Tasks};
use rialto_sim::SimRng;

use crate::{app_file, in_namespace, require_lab, three, wait_for_output};

/// A check runs at the lowest priority, so a loaded host delays it.
const PATIENCE: Duration = Duration::from_secs(300);
/// How long a service must stay down to confirm an alarm.
const OUTAGE: Duration = Duration::from_secs(45);
/// How often a lab is built again to confirm an alarm that depends on the order of auctions.
const REPEATS: usize = 4;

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

/// Fills a lab with a quota, a disruption budget, an imported image and a volume, which is usually mirrored.
fn fill(lab: &Lab, rng: &mut SimRng) {
    let (first, machines) = (lab.machine(0), lab.len() as u64);
    let votes = || match first.json::<Locks>(&["locks", "status"]) {
        Ok(status) if status.voters.len() >= 3 && status.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", PATIENCE, votes).unwrap();
    let cpus = format!("cpus={}", rng.between(8, 24) as f64 / 10.0);
    let quota: &[&str] = match rng.below(4) {
        0 => &["--limit", &cpus],
        1 => &["--guaranteed", &cpus],
        _ => &["--limit", &cpus, "--hard"],
    };
    first.done(&[&["namespace", "create", "team", "--allow", "image=host"], quota].concat()).unwrap();
    lab.import_web(rng.below(machines) as usize).unwrap();

    let is_mirrored = rng.chance(0.75);
    let singleton = if rng.chance(0.5) { "x-rialto: {singleton: strict}, " } else { "" };
    let mut size = || (rng.between(2, machines), rng.between(2, 8) * 50);
    let web = service("web", "web", size(), "x-rialto: {max_unavailable: 1}, ");
    let db = service("db", "host", (1, 100), "volumes: ['data:/data'], ");
    let volume = if is_mirrored { "{x-rialto: {copies: 2, size: 64m}}" } else { "{}" };
    deploy(lab, "default", "shop", &format!("{web}{db}volumes: {{data: {volume}}}\n"));
    let (api, leader) = (service("api", "host", size(), ""), service("leader", "host", (1, 50), singleton));
    deploy(lab, "default", "site", &format!("{api}{leader}"));
    deploy(lab, "team", "batch", &service("work", "host", size(), ""));
    if is_mirrored {
        first.healthy_mirror("shop/data", PATIENCE).unwrap();
    }
}

/// The running tasks of each service. `None` while a task starts or stops.
fn running(machine: &Machine) -> Option<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    for namespace in ["default", "team"] {
        let listed: Tasks = machine.api(&format!("/v1/tasks?namespace={namespace}")).ok()?;
        for TaskRow { app, service, state, .. } in listed.tasks {
            match state.as_str() {
                "running" => *counts.entry(format!("{app}.{service}")).or_default() += 1,
                "starting" | "stopping" => return None,
                _ => {}
            }
        }
    }
    Some(counts)
}

/// The forecast for one machine's death, and its real effect.
struct Trial {
    seed: u64,
    /// The services that were foreseen to stay down, and those that did.
    foreseen: BTreeSet<String>,
    down: BTreeSet<String>,
    /// Whether lack of room is the only foreseen cause.
    is_for_room: bool,
}

/// Kills one machine of a random lab.
fn trial(seed: u64) -> Trial {
    let mut rng = SimRng::new(seed, "forecast lab");
    let mut lab = Lab::new(rng.between(3, 5) as usize).unwrap();
    lab.set_flags(&["--cpus", "1"]);
    lab.found().unwrap();
    fill(&lab, &mut rng);
    let victim = rng.below(lab.len() as u64) as usize;
    let (name, witness) = (lab.machine(victim).name().to_owned(), (victim + 1) % lab.len());
    let settled = || {
        let answer = answer(lab.machine(witness), |_| true);
        let before = running(lab.machine(witness)).ok_or("tasks are starting")?;
        let is_same = lab.machine(witness).api::<StandingForecast>("/v1/forecast").is_ok_and(|now| now == answer);
        is_same.then_some((answer, before)).ok_or("the cluster has changed".to_string())
    };
    let (answer, before) = until("a settled cluster", PATIENCE, settled).unwrap().0;
    let risks = answer.risks.iter().filter(|risk| risk.machines.contains(&name));
    let foreseen: BTreeSet<String> = risks.clone().map(|risk| risk.service.clone().unwrap_or_default()).collect();

    lab.die(victim).unwrap();
    lab.machine(witness).sees(lab.len() as u32 - 1, PATIENCE).unwrap();
    let (began, mut down) = (Instant::now(), before.keys().cloned().collect::<BTreeSet<String>>());
    // A slow recovery is no outage, so an unexpected one gets more time.
    while !down.is_empty() && began.elapsed() < if down.is_subset(&foreseen) { OUTAGE } else { 3 * OUTAGE } {
        std::thread::sleep(Duration::from_secs(3));
        if let Some(now) = running(lab.machine(witness)) {
            down = before.keys().filter(|service| now.get(*service) < before.get(*service)).cloned().collect();
        }
    }
    let causes: Vec<_> = risks.map(|risk| risk.cause).collect();
    println!("SEED={seed}: {name} of {} machines; foreseen {foreseen:?} for {causes:?}; down {down:?}", lab.len());
    Trial { seed, foreseen, down, is_for_room: causes.iter().all(|cause| *cause == Cause::Room) }
}

/// `RIALTO_FORECAST_SEEDS=FIRST..LAST` selects other labs.
#[test]
#[ignore = "takes half an hour"]
fn the_answer_matches_the_death_of_a_machine_in_thirty_random_labs() {
    let Ok(()) = can_mirror().map_err(rialto_test_support::skip_without_external_data) else { return };
    if !require_lab() {
        return;
    }
    let seeds = std::env::var("RIALTO_FORECAST_SEEDS").unwrap_or("1..30".into());
    let (first, last) = seeds.split_once("..").expect("FIRST..LAST");
    let seeds = first.parse::<u64>().unwrap()..=last.parse().unwrap();
    let trials: Vec<Trial> = seeds.map(trial).collect();
    let unconfirmed: Vec<&Trial> =
        trials.iter().filter(|one| !one.foreseen.is_empty() && one.down.is_empty()).collect();
    let mut repeats = Vec::new();
    let mut false_alarms = 0;
    for alarm in &unconfirmed {
        // When the tasks only just fit, the forecast warns if one of several orders of their auctions leaves no room.
        // One recovery does not refute such an alarm. It refutes any other.
        let tries = if alarm.is_for_room { REPEATS } else { 0 };
        let outage = (0..tries).map(|_| trial(alarm.seed)).find(|repeat| !repeat.down.is_empty());
        // A repeat can place a volume on the victim, and that outage says nothing about room.
        false_alarms += usize::from(!outage.as_ref().is_some_and(|repeat| repeat.is_for_room));
        repeats.extend(outage);
    }
    let missed = trials.iter().chain(&repeats).filter(|one| one.foreseen.is_empty() && !one.down.is_empty()).count();
    let outages = trials.iter().filter(|one| !one.down.is_empty()).count();
    println!("{} labs: {outages} outages, {missed} missed", trials.len());
    println!("{} alarms without an outage at the first kill, {false_alarms} never confirmed", unconfirmed.len());
    assert!(missed == 0 && false_alarms <= 1);
}
