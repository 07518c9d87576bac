//! What ties work to a machine, and the losses that the standing forecast decides without a simulation.

use rialto_operations::findings::{FindingList, findings, list, list_ahead_of_forecast, list_despite_slow_forecast};
use rialto_operations::forecast::{Cause, Facts, Job, State, standing};
use rialto_protocol::compose;
use rialto_protocol::event::Description;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::model::{Resources, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::{SimRng, World};

use super::mirrors::{DATA, GIB, cluster, db, holder, secondary, synced};
use super::standing_forecast::{check, kill, texts};

/// Three machines that run an app file. Each is in its own rack, and only m0 has four cores.
fn running(seed: u64, file: &str) -> TestCluster {
    let spec = compose::parse(file, "compose.yaml").unwrap().spec;
    let mut world = World::new(seed, 3);
    for (machine, millis) in world.machines.iter_mut().zip([4_000, 2_000, 2_000]) {
        machine.capacity = Resources::of(millis, 8 * GIB);
        machine.capacity.set(DISK_BYTES, 100 * GIB);
        let allows = spec.services.values().flat_map(|service| service.container.asks()).collect();
        machine.own = Some(Description { allows, ..machine.description() });
    }
    world.gather();
    let mut cluster = TestCluster::of(world);
    cluster.deploy("shop", spec.services.iter().map(|(name, service)| (name.as_str(), service.clone())).collect());
    cluster.run(10_000);
    cluster
}

#[test]
fn each_tie_to_a_machine_is_a_risk_and_the_certain_ones_need_no_check() {
    let rack = "placement: {constraints: [node.labels.rack == r1]}";
    let yearly = "x-rialto: {schedule: '@yearly'}";
    for (keys, cause, is_certain) in [
        ("volumes: ['data:/data']", Some(Cause::Volume), true),
        ("volumes: ['/srv/db:/data']", Some(Cause::LocalData), true),
        ("volumes: ['/srv/films:/data:ro']", Some(Cause::LocalData), true),
        ("volumes: ['/data']", Some(Cause::LocalData), true),
        ("volumes: ['nfs:/data']", Some(Cause::LocalData), true),
        ("devices: ['/dev/ttyUSB0']", Some(Cause::LocalData), true),
        ("ports: [{target: 80, published: 8080, mode: host}]", Some(Cause::Address), true),
        ("deploy: {placement: {constraints: [node.hostname == m1]}}", Some(Cause::Placement), true),
        (&format!("deploy: {{mode: global, {rack}}}"), Some(Cause::Placement), false),
        (&format!("{yearly}, deploy: {{{rack}}}"), Some(Cause::Placement), false),
        (&format!("{yearly}, cpus: 3"), Some(Cause::Room), false),
        (yearly, None, true),
        ("volumes: ['/srv/db:/data'], x-rialto: {accept: [local_data]}", None, true),
        ("volumes: ['/srv/films:/data:ro'], deploy: {mode: global}", None, true),
        ("volumes: ['/etc/localtime:/etc/localtime:ro'], ports: ['8080:80']", None, true),
    ] {
        let volumes = "{data: {}, nfs: {driver_opts: {type: nfs, device: 'm2:/export'}}}";
        let file = format!("services: {{db: {{image: host, command: serve, {keys}}}}}\nvolumes: {volumes}");
        let mut cluster = running(1, &file);
        let early = standing(&cluster.view(1), CLUSTER);
        assert_eq!(
            (early.state, early.risks.len()),
            (State::Pending, usize::from(cause.is_some() && is_certain)),
            "{keys}"
        );
        let answer = check(&mut cluster);
        let found: Vec<_> = answer.risks.iter().map(|risk| (risk.cause, risk.machines.len())).collect();
        assert_eq!(found, Vec::from_iter(cause.map(|cause| (cause, 1))), "{keys}");
        assert_eq!(answer.survives, Some(cause.is_none()), "{keys}: {answer:?}");
    }
}

#[test]
fn the_data_of_every_kind_of_service_is_a_risk() {
    let kinds = ["deploy: {mode: global}", "deploy: {replicas: 0}", "restart: 'no'", "x-rialto: {schedule: '@yearly'}"];
    for kind in kinds {
        let mut cluster = running(1, &format!("services: {{db: {{image: host, command: 'true', {kind}}}}}"));
        cluster.run(60_000);

        // Only the image declares the volume.
        let view = cluster.view(1);
        let ties = view.machine_ties(&|_, _| vec!["/data".into()]);
        assert!(ties.iter().any(|tie| tie.object == "an anonymous volume at /data"), "{kind}: {ties:?}");
    }
}

#[test]
fn an_outage_does_not_hide_the_loss_of_data_on_the_same_machine() {
    let file = "services: {db: {image: host, command: serve, volumes: ['data:/a', '/b']}}\nvolumes: {data: {}}";
    let risks = standing(&running(1, file).view(1), CLUSTER).risks;
    assert_eq!(Vec::from_iter(risks.iter().map(|risk| risk.cause)), [Cause::Volume, Cause::LocalData]);
}

#[test]
fn an_outage_is_no_all_clear_and_stands_under_its_cause() {
    let mut cluster = cluster(2, 5);
    cluster.deploy("shop", vec![("db", db(&[("data", 0)]))]);
    cluster.deploy("site", vec![("web", service(1, 100))]);
    cluster.run(10_000);
    let lost = holder(&cluster, DATA);
    cluster.at = (lost + 1) % 5;
    kill(&mut cluster, lost);
    let answer = check(&mut cluster);
    assert_eq!((answer.survives, &*answer.summary), (Some(false), "no all-clear during the outage of shop.db"));

    let view = cluster.view(cluster.at);
    assert_eq!(standing(&view, "other").survives, Some(true));
    let cause = |app| findings(&view, "default", Some(app)).into_iter().find(|one| one.kind == "service_down")?.cause;
    assert_eq!([cause("shop"), cause("site")], [Some(("machine_down", format!("m{lost}"))), None]);
    assert_eq!([view.remarks_for("shop").len(), view.remarks_for("site").len()], [1, 0]);
}

/// The findings of `shop` at a peer that does not wait for the forecast. The first `voters` machines vote.
fn ahead(cluster: &TestCluster, voters: usize) -> Option<FindingList> {
    let mut facts = Facts::default();
    facts.voters = cluster.world.machines[..voters].iter().map(|machine| machine.id).collect();
    list_ahead_of_forecast(&cluster.view(1), "shop", facts)
}

#[test]
fn an_app_is_checked_ahead_of_the_forecast_with_the_same_result() {
    for keys in ["cpus: 0.1", "volumes: ['/srv/db:/data']", "deploy: {placement: {constraints: [node.hostname == m1]}}"]
    {
        let mut cluster = running(1, &format!("services: {{db: {{image: host, command: serve, {keys}}}}}"));
        cluster.run(60_000);
        let listed = |cluster: &TestCluster| list(&cluster.view(1), "default", Some("shop"), Vec::new());
        assert!(listed(&cluster).is_checking, "{keys}");

        let early = ahead(&cluster, 3);
        check(&mut cluster);
        assert_eq!(early, Some(listed(&cluster)), "{keys}");
    }
}

#[test]
fn an_app_is_not_checked_ahead_of_the_forecast_if_arithmetic_cannot_tell() {
    let file = |cpus: &str| format!("services: {{db: {{image: host, command: serve, cpus: {cpus}}}}}");
    assert_eq!(ahead(&running(1, &file("3")), 3), None, "only m0 is large enough");

    let mut cluster = running(1, &file("0.1"));
    cluster.run(60_000);
    assert!(ahead(&cluster, 3).is_some());
    assert_eq!(ahead(&cluster, 0), None, "no voter answers");
    assert_eq!(ahead(&cluster, 1), None, "one loss ends the quorum");

    cluster.deploy("large", vec![("web", service(1, 9_000))]);
    cluster.run(10_000);
    assert_eq!(ahead(&cluster, 3), None, "a pending task competes for room");
}

/// The forecast's findings of `shop` at a peer that does not wait for a slow forecast. The first `voters` machines vote.
fn despite_slow(cluster: &TestCluster, voters: usize) -> Option<String> {
    let mut facts = Facts::default();
    facts.voters = cluster.world.machines[..voters].iter().map(|machine| machine.id).collect();
    let listed = list_despite_slow_forecast(&cluster.view(1), "shop", facts)?;
    assert!(listed.is_checking && listed.is_slow);

    let rows = listed.findings.into_iter().filter(|row| row.kind == "forecast");
    Some(rows.map(|row| format!("{} {}", row.severity.word(), row.subject)).collect::<Vec<_>>().join(", "))
}

/// A settled cluster in which `shop.db` reserves `cpus`.
fn reserving(cpus: &str) -> TestCluster {
    let db = format!("image: host, command: serve, deploy: {{resources: {{reservations: {{cpus: '{cpus}'}}}}}}");
    let mut cluster = running(1, &format!("services: {{db: {{{db}}}}}"));
    cluster.run(60_000);
    cluster
}

#[test]
fn an_app_is_checked_beside_waiting_work_without_an_all_clear() {
    let mut cluster = reserving("0.1");
    assert_eq!(despite_slow(&cluster, 3), None, "a small and calm cluster gets its forecast soon");

    cluster.deploy("large", vec![("web", service(1, 9_000))]);
    cluster.run(10_000);
    assert_eq!(despite_slow(&cluster, 3).as_deref(), Some("warning forecast"));
    assert_eq!(despite_slow(&cluster, 0), None, "no voter answers");
}

#[test]
fn a_check_waits_for_a_slow_forecast_if_other_tasks_compete_for_the_room() {
    // The fillers leave between 0.1 and 0.7 cores on each machine.
    for (cpus, expected) in [("0.1", None), ("1", Some("serious shop.db, warning forecast"))] {
        let mut cluster = reserving(cpus);
        cluster.deploy("filler", vec![("web", service(20, 700))]);
        cluster.run(10_000);
        assert_eq!(despite_slow(&cluster, 3).as_deref(), expected, "{cpus}");
    }
}

#[test]
fn a_check_does_not_report_a_risk_that_a_change_may_have_cured() {
    let mut cluster = reserving("1");
    cluster.deploy("large", vec![("web", service(1, 9_000))]);
    cluster.deploy("filler", vec![("web", service(20, 700))]);
    let answer = check(&mut cluster);
    assert!(answer.risks.iter().any(|risk| risk.service.as_deref() == Some("shop.db")), "{answer:?}");

    cluster.deploy("filler", vec![("web", service(0, 700))]);
    cluster.run(60_000);
    assert_eq!(despite_slow(&cluster, 3), None);

    check(&mut cluster);
    cluster.deploy("large", vec![("web", service(2, 9_000))]);
    cluster.run(10_000);
    assert_eq!(despite_slow(&cluster, 3).as_deref(), Some("warning forecast"));
}

#[test]
fn a_copy_on_a_drained_machine_is_named_as_the_cause() {
    let file = "services:
  db: &db {image: host, command: serve, volumes: ['data:/data']}
  dump: {<<: *db, x-rialto: {schedule: '@yearly'}}
volumes: {data: {x-rialto: {copies: 2}}}";
    let mut cluster = running(3, file);
    synced(&mut cluster, DATA, 2);
    let copy = secondary(&cluster, DATA);
    let primary = holder(&cluster, DATA);
    [3 - primary - copy, copy].into_iter().for_each(|at| super::drains::drain(&mut cluster, at));
    let text =
        format!("if m{primary} is lost, shop.dump stays down: its volume's other copy is on m{copy}, which is drained");
    assert_eq!(texts(&check(&mut cluster)), [text]);
    assert!(kill(&mut cluster, primary).is_empty());
}

#[test]
fn a_mirror_that_needs_both_copies_depends_on_both_machines() {
    let db = "image: host, command: serve, volumes: ['data:/data'], deploy: {placement: {constraints: [node.hostname != m2]}}";
    let file = format!("services: {{db: {{{db}}}}}\nvolumes: {{data: {{x-rialto: {{copies: 2, min_copies: 2}}}}}}");
    let text = "if m0 or m1 is lost, shop.db stays down: too few copies of volume shop/data";
    assert_eq!(texts(&check(&mut running(4, &file))), [text]);
}

/// A task that stayed unready in the simulator kept its dependents down, which was a false alarm.
#[test]
fn every_simulated_health_check_passes() {
    let file = "services: {db: {image: host, command: serve, cpus: 0.01, mem_limit: 8m, healthcheck: {test: ping}, scale: 300}}";
    let cluster = running(1, file);
    assert_eq!((cluster.running("shop"), cluster.view(0).outages()), (300, vec![]));
}

/// Kills a machine of a random cluster whose loss needs no simulation. Returns whether there was one.
fn decided_loss_matches(seed: u64) -> bool {
    let mut rng = SimRng::new(seed, "screening");
    let machines = rng.between(3, 6) as usize;
    let mut cluster = cluster(seed, machines);
    for app in 0..rng.between(3, 8) {
        let mut one: ServiceSpec = service(rng.between(1, 2) as u32, rng.between(2, 16) * 100);
        match rng.below(7) {
            0 => one.constraints.push(format!("node.labels.rack != r{}", rng.below(3)).parse().unwrap()),
            1 => one.placement.max_per_machine = 1,
            2 => one.priority = 20,
            3 | 4 => rialto_sim::mirrors::mount(&mut one, "data", if rng.chance(0.8) { 2 } else { 0 }),
            _ => {}
        }
        cluster.deploy(&format!("app{app}"), vec![("web", one)]);
    }
    cluster.run(60_000);
    let mut facts = Facts::default();
    facts.voters = cluster.world.machines.iter().map(|machine| machine.id).collect();
    let mut losses = Job::new(&cluster.view(0), facts).losses;
    losses.retain(|loss| loss.is_decided && !loss.is_rack);
    let Some(loss) = losses.get(seed as usize % losses.len().max(1)) else { return false };
    let risks = standing(&cluster.view(0), CLUSTER).risks.into_iter().filter(|risk| risk.machines.contains(&loss.name));
    let victim = cluster.world.machine_of(&loss.machines[0]).unwrap();
    assert_eq!(kill(&mut cluster, victim), risks.filter_map(|risk| risk.service).collect(), "SEED={seed}");
    true
}

#[test]
fn a_loss_that_needs_no_simulation_has_the_foreseen_outcome() {
    let seeds = rialto_test_support::quick_or_full(12, 300);
    let decided = (1..=seeds).filter(|seed| decided_loss_matches(*seed)).count();
    println!("{decided} of {seeds} clusters had such a loss");
    assert!(3 * decided as u64 >= seeds);
}
