//! Kills one machine in each of many random labs. A client outside the cluster judges the forecast and the messages.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Machine, can_mirror, until};
use rialto_operations::forecast::StandingForecast;
use rialto_operations::notify::NotifyState;
use rialto_protocol::api::{TaskRow, Tasks};
use rialto_sim::SimRng;

use super::scenes::{Entry, Scene};
use super::{PATIENCE, answer};
use crate::require_lab;

/// An outage of this length must have caused a message.
const OUTAGE: Duration = Duration::from_secs(60);
/// The time after that in which no incident of a lasting outage may end. A schedule runs within it.
const AFTERWARDS: Duration = Duration::from_secs(35);
const JOBS: usize = 3;
/// These apps run after the loss, but without their data or their address. Only the machine's message tells of them.
const DISPLACED: [&str; 5] = ["bind.web", "anonymous.web", "port.web", "address.web", "floating.web"];

/// The running tasks of each service. `None` while a task starts or stops.
fn running(machine: &Machine) -> Option<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    for namespace in ["default", "team"] {
        let listed: Tasks = machine.api(&format!("/v1/tasks?namespace={namespace}")).ok()?;
        for TaskRow { app, service, state, .. } in listed.tasks {
            match state.as_str() {
                _ if app == "schedule" => {}
                "running" => *counts.entry(format!("{app}.{service}")).or_default() += 1,
                "starting" | "stopping" => return None,
                _ => {}
            }
        }
    }
    Some(counts)
}

/// The services that do not give the client their data. A schedule must have called more than `calls` times.
fn failing(scene: &Scene, through: usize, calls: usize) -> BTreeSet<String> {
    let fetch = |address: (std::net::Ipv4Addr, u16)| {
        let limit = Duration::from_secs(3);
        let mut stream =
            scene.lab.machine(scene.client).within(|| TcpStream::connect_timeout(&address.into(), limit)).unwrap()?;
        stream.set_read_timeout(Some(limit))?;
        stream.write_all(b"GET /mark HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response.ends_with("kept\n"))
    };
    let works = |entry: Entry| match entry {
        Entry::Any(port) => fetch((scene.lab.machine(through).address(), port)).unwrap_or(false),
        Entry::At(address, port) => fetch((address, port)).unwrap_or(false),
        Entry::Calls => scene.receiver.gets("/schedule") > calls,
    };
    scene.apps.iter().filter(|(_, entry)| !works(*entry)).map(|(app, _)| format!("{app}.web")).collect()
}

/// Runs one lab. Returns whether it had an outage, and whether it had a false alarm.
fn trial(seed: u64) -> (bool, bool) {
    let mut rng = SimRng::new(seed, "forecast lab");
    let mut scene = Scene::draw(seed, &mut rng);
    let is_aimed = scene.client != scene.peers || seed <= 15 || rng.chance(0.3);
    let victim = if is_aimed { scene.needed } else { rng.below(scene.peers as u64) as usize };
    let name = scene.lab.machine(victim).name().to_owned();
    let witness = (victim + 1) % scene.peers;
    let settled = || {
        sleep(Duration::from_secs(1));
        let machine = scene.lab.machine(witness);
        let absent = failing(&scene, witness, 0);
        let answer = answer(machine, |_| true);
        let before = running(machine).ok_or("tasks are starting")?;
        let is_same = machine.api::<StandingForecast>("/v1/forecast").is_ok_and(|now| now == answer);
        (absent.is_empty() && is_same).then_some((answer, before)).ok_or(format!("SEED={seed}: {absent:?} fail"))
    };
    let (forecast, before) = until("a settled cluster", PATIENCE, settled).unwrap().0;
    let risks: Vec<_> = forecast.risks.iter().filter(|risk| risk.machines.contains(&name)).collect();
    let earlier = scene.receiver.messages().len();

    let began = Instant::now();
    scene.lab.die(victim).unwrap();
    let events = || Vec::from_iter(scene.receiver.messages().into_iter().skip(earlier).flat_map(|one| one.events));
    sleep(OUTAGE.saturating_sub(began.elapsed()));
    let told = events();
    let calls = scene.receiver.gets("/schedule");
    let mut down = failing(&scene, witness, 0);
    sleep(AFTERWARDS);
    let mut lasting = failing(&scene, witness, calls);
    // The client cannot see that some replicas are missing.
    let after =
        until("settled tasks", PATIENCE, || running(scene.lab.machine(witness)).ok_or_else(String::new)).unwrap().0;
    lasting.extend(before.keys().filter(|service| after.get(*service) < before.get(*service)).cloned());
    down.extend(lasting.clone());

    let said: Vec<_> = risks.iter().map(|risk| &risk.text).collect();
    let messages = scene.receiver.messages().len() - earlier;
    println!(
        "SEED={seed}: {name} of {}; survives: {:?}; down: {down:?}; {messages} messages; {said:?}",
        scene.peers, forecast.survives
    );
    for service in &down {
        let is_foreseen = risks.iter().any(|risk| risk.service.as_ref().is_none_or(|named| named == service));
        assert!(
            is_foreseen && forecast.survives == Some(false),
            "SEED={seed}: nothing foretold the outage of {service}"
        );
        let subject = if DISPLACED.contains(&service.as_str()) { &name } else { service };
        assert!(
            told.iter().any(|event| event.subject == *subject),
            "SEED={seed}: no message on {service} in {told:#?}"
        );
        let is_early = |about: &str| lasting.contains(service) && [subject, "forecast"].contains(&about);
        let ended = events().into_iter().find(|event| event.state == NotifyState::Resolved && is_early(&event.subject));
        assert_eq!(ended, None, "SEED={seed}");
    }
    let came_true = |service: &Option<String>| service.as_ref().map_or(!down.is_empty(), |one| down.contains(one));
    (!down.is_empty(), !risks.iter().all(|risk| came_true(&risk.service)))
}

/// `RIALTO_FORECAST_SEEDS=FIRST..LAST` selects other labs.
#[test]
#[ignore = "takes half an hour"]
fn the_answer_matches_the_death_of_a_machine_in_thirty_random_labs() {
    let Ok(()) = can_mirror().map_err(rialto_test_support::skip) else { return };
    if !require_lab() {
        return;
    }
    let seeds = std::env::var("RIALTO_FORECAST_SEEDS").unwrap_or("1..30".into());
    let (first, last) = seeds.split_once("..").expect("FIRST..LAST");
    let next = AtomicU64::new(first.parse().unwrap());
    let last: u64 = last.parse().unwrap();
    let work = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed <= last);
        Vec::from_iter(seeds.map(|seed| std::panic::catch_unwind(|| trial(seed)).map_err(|_| seed)))
    };
    let results =
        std::thread::scope(|scope| [(); JOBS].map(|()| scope.spawn(work)).map(|job| job.join().unwrap())).concat();
    let outages = results.iter().flatten().filter(|(is_down, _)| *is_down).count();
    let false_alarms = results.iter().flatten().filter(|(_, is_false)| *is_false).count();
    let unconfirmed = results.iter().flatten().filter(|result| **result == (false, true)).count();
    println!("{} labs: {outages} with an outage, {false_alarms} with a false alarm", results.len());
    assert_eq!(Vec::from_iter(results.into_iter().filter_map(Result::err)), [0; 0], "these seeds failed");
    assert!(unconfirmed <= 1, "{unconfirmed} labs had an alarm and no outage");
}
