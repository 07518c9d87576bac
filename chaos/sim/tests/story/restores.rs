//! Tests the restore of volumes: the choice of a machine, and the records that let the tasks start there.

use std::collections::BTreeSet;

use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::compose;
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::access::Scope;
use rialto_sim::test_cluster::TestCluster;

/// Deploys the service `shop.db`, and waits until its replicas run.
pub fn deployed(machines: usize, keys: &str, volumes: &str) -> TestCluster {
    let text = format!(
        "services: {{db: {{image: host, command: [forever], stop_grace_period: 1s, {keys}}}}}\nvolumes: {{{volumes}}}"
    );
    let db = compose::parse(&text, "f").unwrap().spec.services["db"].clone();
    let (mut cluster, replicas) = (TestCluster::new(1, machines), db.replicas as usize);
    cluster.deploy("shop", vec![("db", db)]);
    cluster.wait("the replicas", 30_000, |cluster| cluster.running("shop") == replicas);
    cluster.run(2_000);
    cluster
}

pub fn home(cluster: &TestCluster) -> usize {
    cluster.by_machine("shop").iter().position(|tasks| *tasks > 0).unwrap()
}

/// Switches a machine off, and runs until the others consider it down. Returns one of them.
fn lose(cluster: &mut TestCluster, machine: usize) -> usize {
    let others = cluster.world.machines.len() - 1;
    cluster.world.crash(machine, true);
    cluster.wait("the loss", 60_000, |cluster| {
        (0..=others).filter(|at| *at != machine).all(|at| cluster.view(at).members_seen() as usize == others)
    });
    cluster.run(10_000);
    (machine + 1) % (others + 1)
}

fn target(cluster: &TestCluster, at: usize, name: &str) -> usize {
    cluster.world.machine_of(&cluster.view(at).plan_restore(name, None).unwrap().peer).unwrap()
}

/// Reports that a machine has the data of a new volume, whose ID repeats `number`.
fn record(cluster: &mut TestCluster, machine: usize, name: &str, number: u8) -> Result<Reply, RequestError> {
    let (scope, ticket) = (Scope::administrator("ada"), 1_000 + u64::from(number));
    let request = ClientRequest::VolumeRestored { scope, name: name.into(), id: VolumeId([number; 16]) };
    cluster.world.submit(machine, ticket, request);
    cluster.run(3_000);
    cluster.world.answers.iter().find(|answer| answer.ticket == ticket).expect("a reply").reply.clone()
}

#[test]
fn the_volumes_of_a_dead_machine_are_restored_together() {
    let mut cluster = deployed(4, "volumes: ['data:/data', 'log:/log']", "data: {}, log: {}");
    let dead = home(&cluster);
    let other = (dead + 1) % 4;
    assert_eq!(target(&cluster, other, "shop/data"), dead, "a volume stays on a machine that is up");
    assert!(record(&mut cluster, other, "shop/data", 1).unwrap_err().to_string().contains("which is up now"));

    let at = lose(&mut cluster, dead);
    assert!(cluster.view(at).remarks().concat().contains("`rialto volume restore shop/data FILE`"));
    let removal = cluster.view(at).machine_dependents(&cluster.world.machines[dead].id).warnings.concat();
    assert!(removal.contains("tasks start with empty volumes") && removal.contains("volume restore"), "{removal}");
    let chosen = target(&cluster, at, "shop/data");
    assert_eq!(record(&mut cluster, chosen, "shop/data", 2), Ok(Reply::Done));
    assert_eq!(cluster.running("shop"), 0, "the task still needs its other volume");
    for at in (0..4).filter(|at| *at != dead) {
        assert_eq!(target(&cluster, at, "shop/log"), chosen);
    }
    assert_eq!(record(&mut cluster, chosen, "shop/log", 3), Ok(Reply::Done));
    cluster.wait("the task", 60_000, |cluster| cluster.running("shop") == 1);
    let used: Vec<VolumeId> = cluster.containers(chosen, "shop")[0].spec.volumes.values().copied().collect();
    assert_eq!(used, [VolumeId([2; 16]), VolumeId([3; 16])]);

    cluster.world.start(dead);
    cluster.run(30_000);
    let states: Vec<String> = cluster.view(dead).volumes().into_iter().map(|row| row.state).collect();
    assert_eq!((states.len(), states.iter().filter(|state| *state == "given up").count()), (4, 2));
    assert_eq!((cluster.running("shop"), home(&cluster)), (1, chosen));
}

const SPREAD: &str = "volumes: ['d:/d'], deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}";
pub const PER_REPLICA: &str = "d: {x-rialto: {per_replica: true}}";

#[test]
fn the_replicas_of_a_restored_cluster_are_spread() {
    let mut cluster = deployed(3, SPREAD, PER_REPLICA);
    let backup = cluster.view(0).backup();
    cluster.world = cluster.world.restore(&backup, 2, 3, 30_000);
    cluster.run(5_000);
    let names = ["shop/d-1", "shop/d-2", "shop/d-3"];
    let concurrent: BTreeSet<usize> = names.iter().map(|name| target(&cluster, 0, name)).collect();
    assert_eq!(concurrent.len(), 3);

    // The user puts the first volume where the second would go.
    let first = target(&cluster, 0, names[1]);
    assert_eq!(record(&mut cluster, first, names[0], 1), Ok(Reply::Done));
    let crowded = cluster.view(0).plan_restore(names[1], Some(cluster.world.machines[first].id)).unwrap();
    assert!(crowded.warnings.concat().contains("cannot start"), "{crowded:?}");
    for (name, number) in [(names[1], 2), (names[2], 3)] {
        let chosen = target(&cluster, 0, name);
        assert_eq!(record(&mut cluster, chosen, name, number), Ok(Reply::Done));
    }
    cluster.wait("a replica on each machine", 60_000, |cluster| cluster.by_machine("shop") == [1, 1, 1]);
}

#[test]
fn a_restore_is_refused_if_no_machine_could_run_the_replica() {
    let mut cluster = deployed(3, SPREAD, PER_REPLICA);
    let name = format!("shop/d-{}", cluster.containers(2, "shop")[0].spec.task.slot);
    let at = lose(&mut cluster, 2);
    let refusal = cluster.view(at).plan_restore(&name, None).unwrap_err().to_string();
    assert!(refusal.contains("cannot run shop.db") && refusal.contains("--machine"), "{refusal}");
}

#[test]
fn a_restore_waits_only_for_a_task_that_is_going_to_stop() {
    let mut cluster = deployed(2, "volumes: ['data:/data']", "data: {}");
    let at = home(&cluster);
    let id = cluster.view(at).own_volumes()[0].id;
    let stops = |cluster: &TestCluster| cluster.view(at).restore_blocker(&id).map(|user| user.stop_ms.is_some());
    assert_eq!(stops(&cluster), Some(false));
    cluster.scale("shop", 0);
    cluster.wait("the scale-down", 10_000, |cluster| stops(cluster) == Some(true));
    cluster.wait("the stop", 10_000, |cluster| stops(cluster).is_none());
}
