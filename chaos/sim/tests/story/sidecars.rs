//! Tests that each task of a sidecar runs next to the same slot of its owner, whatever happens to the owner.

use rialto_protocol::api::ChangeState;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::compose;
use rialto_protocol::event::Request;
use rialto_protocol::view::explain::Subject;
use rialto_sim::SimRng;
use rialto_sim::test_cluster::TestCluster;

const APP: &str = "services:
  db:
    image: host
    command: [forever, OWNER]
    deploy: {replicas: 3, placement: {max_replicas_per_node: 2}, resources: {reservations: {cpus: '1'}}}
  agent:
    image: host
    command: [forever, SIDECAR]
    x-rialto: {sidecar_of: db}
";

fn deploy(cluster: &mut TestCluster, text: &str) {
    let spec = compose::parse(text, "compose.yaml").unwrap().spec;
    cluster.deploy("shop", spec.services.iter().map(|(name, service)| (name.as_str(), service.clone())).collect());
}

/// Whether the app runs exactly `count` pairs of tasks with the same slot, none of which has the argument `old`.
fn has_pairs(cluster: &TestCluster, count: usize, old: &str) -> bool {
    let mut pairs = 0;
    for (at, machine) in cluster.world.machines.iter().enumerate() {
        for sidecar in cluster.containers(at, "shop") {
            let Some(owner) = sidecar.spec.network_of.and_then(|owner| machine.executor.live.get(&owner)) else {
                continue;
            };
            assert_eq!(sidecar.spec.task.slot, owner.spec.task.slot);
            pairs += usize::from(sidecar.spec.command[1] != old && owner.spec.command[1] != old);
        }
    }
    pairs == count && cluster.all().get("shop") == Some(&(2 * count))
}

fn scale(cluster: &mut TestCluster, service: &str, replicas: u8) -> Result<(), String> {
    let (change, author, app) = (ChangeId([100 + replicas; 16]), "test".into(), "shop".into());
    let request = Request::Scale { change, author, app, service: Some(service.into()), replicas: replicas.into() };
    cluster.world.call(0, request).unwrap().map(drop).map_err(|error| error.to_string())
}

#[test]
fn sidecars_follow_scaling_rollouts_and_a_drain() {
    let mut cluster = TestCluster::new(1, 3);
    deploy(&mut cluster, APP);
    cluster.wait("three pairs", 10_000, |cluster| has_pairs(cluster, 3, ""));
    assert_eq!(scale(&mut cluster, "agent", 9).unwrap_err(), "cannot scale agent: it is a sidecar; scale its owner db");

    scale(&mut cluster, "db", 7).unwrap();
    cluster.wait("as many pairs as fit", 20_000, |cluster| has_pairs(cluster, 6, ""));
    let explanation = cluster.view(cluster.steward("shop")).explain(&Subject::of("shop.agent")).unwrap();
    let tasks = &explanation.services[0].tasks;
    assert!(tasks.iter().any(|task| task.why.starts_with("waiting for its owner shop.db.")), "{explanation:?}");
    scale(&mut cluster, "db", 2).unwrap();
    cluster.wait("two pairs", 30_000, |cluster| has_pairs(cluster, 2, ""));

    deploy(&mut cluster, &APP.replace("OWNER", "2"));
    cluster.wait("new owners", 60_000, |cluster| has_pairs(cluster, 3, "OWNER"));
    deploy(&mut cluster, &APP.replace("OWNER", "2").replace("SIDECAR", "2"));
    cluster.wait("new sidecars", 60_000, |cluster| has_pairs(cluster, 3, "SIDECAR"));

    let drained = cluster.by_machine("shop").iter().position(|tasks| *tasks > 0).unwrap();
    cluster.world.call(drained, Request::Drain { on: true }).unwrap().unwrap();
    cluster.wait("the drain", 30_000, |cluster| cluster.by_machine("shop")[drained] == 0 && has_pairs(cluster, 3, ""));
}

#[test]
fn a_drain_keeps_an_owner_until_its_successor_is_stable() {
    let mut cluster = TestCluster::new(1, 2);
    deploy(&mut cluster, &APP.replace("replicas: 3", "replicas: 1, update_config: {monitor: 20s}"));
    cluster.wait("the pair", 10_000, |cluster| has_pairs(cluster, 1, ""));
    cluster.run(30_000);

    let home = cluster.by_machine("shop").iter().position(|tasks| *tasks > 0).unwrap();
    cluster.world.call(home, Request::Drain { on: true }).unwrap().unwrap();
    cluster.run(15_000);
    assert_eq!(cluster.by_machine("shop"), [2, 2]);
    cluster.wait("the drain", 40_000, |cluster| cluster.by_machine("shop")[home] == 0 && has_pairs(cluster, 1, ""));
}

#[test]
fn a_sidecar_stays_while_its_owner_waits_for_its_budget() {
    let mut cluster = TestCluster::new(2, 3);
    let guarded = APP.replace("node: 2", "node: 1").replace("OWNER]", "OWNER]\n    x-rialto: {max_unavailable: 0}");
    deploy(&mut cluster, &guarded);
    cluster.wait("three pairs", 10_000, |cluster| has_pairs(cluster, 3, ""));
    cluster.world.call(1, Request::Drain { on: true }).unwrap().unwrap();
    cluster.run(70_000);
    assert!(has_pairs(&cluster, 3, ""), "{:?}", cluster.by_machine("shop"));
}

#[test]
fn a_global_owner_has_a_sidecar_on_every_machine() {
    let mut cluster = TestCluster::new(3, 4);
    deploy(&mut cluster, &APP.replace("replicas: 3, placement: {max_replicas_per_node: 2}", "mode: global"));
    cluster.wait("four pairs", 20_000, |cluster| has_pairs(cluster, 4, ""));
}

#[test]
fn sidecars_and_owners_pair_up_again_after_random_faults() {
    for seed in 1..=4 {
        let (mut cluster, mut rng) = (TestCluster::new(seed, 4), SimRng::new(seed, "sidecars"));
        deploy(&mut cluster, APP);
        cluster.run(2_000);
        for _ in 0..5 {
            let (machine, lasts_ms) = (rng.below(4) as usize, rng.between(100, 15_000));
            match rng.chance(0.5) {
                true => cluster.cut_off(machine),
                false => cluster.world.crash(machine, rng.chance(0.5)),
            }
            cluster.run(lasts_ms);
            cluster.world.network.mend_all();
            cluster.world.start(machine);
            cluster.run(rng.between(100, 5_000));
        }
        cluster.wait("three pairs", 180_000, |cluster| has_pairs(cluster, 3, ""));
    }
}

#[test]
fn an_owner_that_has_ended_for_good_needs_no_sidecar() {
    let wait_for_success = |cluster: &mut TestCluster| {
        cluster.run(1_000);
        let revisions = cluster.view(cluster.at).typed_history("shop", false).unwrap().revisions;
        let id = revisions.into_iter().rfind(|revision| !revision.by_steward).unwrap().row.revision;
        let state = |cluster: &TestCluster| cluster.view(cluster.at).change_result(&id).map(|result| result.state);
        cluster.wait("the success", 60_000, |cluster| state(cluster) == Some(ChangeState::Succeeded));
    };
    let app = APP.replace("OWNER]", "OWNER]\n    restart: on-failure\n    expose: ['80']");
    let mut cluster = TestCluster::new(1, 3);
    deploy(&mut cluster, &app);
    wait_for_success(&mut cluster);

    let first_owner = |at: usize| {
        let mut live = cluster.world.machines[at].executor.live.iter();
        let (claim, _) = live.find(|(_, one)| one.spec.task.service == "db" && one.spec.task.slot == "1")?;
        Some((at, *claim))
    };
    let (machine, claim) = (0..3).find_map(first_owner).unwrap();
    cluster.world.exit_task(machine, claim, 0);
    cluster.run(10_000);
    assert!(has_pairs(&cluster, 2, ""));

    scale(&mut cluster, "db", 4).unwrap();
    wait_for_success(&mut cluster);
    assert!(has_pairs(&cluster, 3, ""));

    let app = app.replace("SIDECAR", "2");
    deploy(&mut cluster, &app);
    wait_for_success(&mut cluster);
    assert!(has_pairs(&cluster, 2, "SIDECAR"));

    // A new version of the owner runs in every slot again.
    deploy(&mut cluster, &app.replace("OWNER", "2"));
    cluster.wait("new owners", 60_000, |cluster| has_pairs(cluster, 3, "OWNER"));
}
