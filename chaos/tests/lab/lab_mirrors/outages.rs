//! Short outages of the network and planned reboots interrupt no client.

use std::thread::sleep;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, run_within, until};

use super::databases::Databases;
use super::{OUTSIDE, PATIENCE, kills_or, settle, wait_for_voters};
use crate::{app_file, mirroring_cluster_of};

/// `web`, `worker` and `cron` share a mirror. The job holds it for a while in every minute.
const SHOP: &str = "name: shop
x-service: &service {image: host, init: true, volumes: ['uploads:/uploads']}
services:
  web:
    <<: *service
    command: [python3, -m, http.server, '8000', -d, /uploads]
    expose: [8000]
    x-rialto: {routes: [shop.localhost]}
  worker:
    <<: *service
    command: [sh, -c, 'while sleep 1; do date >>/uploads/log; done']
  cron:
    <<: *service
    command: [sleep, '15']
    x-rialto: {schedule: '* * * * *'}
volumes:
  uploads: {x-rialto: {copies: 2, size: 64m}}
";

fn claims(lab: &Lab) -> Vec<String> {
    let mut claims: Vec<String> = lab.machine(0).ps().unwrap().into_iter().filter_map(|row| row.claim).collect();
    claims.sort();
    claims
}

#[test]
#[ignore = "takes ten minutes"]
fn databases_and_their_connections_survive_short_outages() {
    let Some(mut lab) = mirroring_cluster_of(3, 4) else { return };
    let Some(databases) = Databases::deploy(&lab) else { return };
    let primary = settle(&lab);
    let before = claims(&lab);
    for round in 1..=kills_or(30) {
        let at = (primary + 1 + round as usize % 2) % OUTSIDE;
        let mut load = databases.load(&lab, at, round);
        // The link of the primary, the link of another machine, and the switch, for 7, 6, … 1 s.
        let cut = [vec![primary], vec![(primary + 1) % OUTSIDE], vec![0, 1, 2]];
        let (cut, seconds) = (&cut[(round as usize - 1) % 3], 7 - u64::from(round - 1) % 7);
        cut.iter().for_each(|machine| lab.isolate(*machine).unwrap());
        sleep(Duration::from_secs(seconds));
        lab.heal().unwrap();
        let healed = Instant::now();
        load.continues();
        println!("outage {round}: {cut:?} for {seconds} s; commits again after {:.1?}", healed.elapsed());
        databases.verify(&lab, at, round, load.stop());
        assert_eq!((settle(&lab), claims(&lab)), (primary, before.clone()), "outage {round}");
    }
}

/// Requests the route at a machine. Returns the time that the response took.
fn get(lab: &Lab, at: usize) -> Result<Duration, String> {
    let (mut curl, began) = (lab.machine(OUTSIDE).inside("curl"), Instant::now());
    // curl would resolve the name to its own host.
    curl.args(["--fail", "--silent", "--show-error", "--insecure", "--noproxy", "*", "--connect-to"]);
    curl.arg(format!("::{}:", lab.machine(at).address())).arg("https://shop.localhost/");
    let output = run_within(&mut curl, PATIENCE).and_then(|output| output.ok());
    output.map(|_| began.elapsed()).map_err(|error| error.to_string())
}

#[test]
#[ignore = "takes three minutes"]
fn three_machines_are_drained_and_rebooted_without_a_failed_request() {
    let Some(mut lab) = mirroring_cluster_of(3, 4) else { return };
    let file = app_file(&lab, "shop", SHOP);
    let mut deploy = lab.machine(0).cli_command(&["deploy", "--timeout", "120s", "-f", file.to_str().unwrap()]);
    run_within(&mut deploy, PATIENCE).unwrap().ok().unwrap();
    wait_for_voters(&lab);
    let first = lab.machine(0).healthy_mirror("shop/uploads", PATIENCE).unwrap().copies.remove(0).machine;
    let first = lab.index_of(&first).unwrap();
    for at in 0..OUTSIDE {
        until("the route", PATIENCE, || get(&lab, at)).unwrap();
    }
    let mut times = Vec::new();
    for victim in (0..OUTSIDE).map(|step| (first + step) % OUTSIDE) {
        let (at, name) = ((victim + 1) % OUTSIDE, lab.machine(victim).name().to_string());
        let mut drain = lab.machine(at).cli_command(&["machine", "drain", &name, "--wait"]).spawn().unwrap();
        while drain.try_wait().unwrap().is_none() {
            times.push(get(&lab, at).unwrap());
        }
        assert!(drain.wait().unwrap().success());
        lab.machine(victim).start_in_vain(&["--stop-tasks"], PATIENCE).unwrap().ok().unwrap();
        lab.die(victim).unwrap();
        (0..20).for_each(|_| times.push(get(&lab, at).unwrap()));
        lab.revive(victim).unwrap();
        let undrain = || lab.machine(at).done(&["machine", "undrain", &name]).map_err(|error| error.to_string());
        until("the undrain", PATIENCE, undrain).unwrap();
        times.push(get(&lab, at).unwrap());
    }
    println!("{} requests; the slowest took {:.1?}", times.len(), times.iter().max().unwrap());
}
