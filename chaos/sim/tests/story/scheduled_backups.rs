//! Tests the decisions about the cluster's scheduled backup, and about the recovery of volumes after a restore.

use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::compose;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::cluster_backup::{BackupChange, ClusterBackupPolicy, Saved};
use rialto_protocol::model::protection::Retention;
use rialto_protocol::view::RecoveryTurn;
use rialto_sim::test_cluster::TestCluster;

const TARGET: &str = "s3:https://s3.example/backups";

fn submit(cluster: &mut TestCluster, machine: usize, request: ClientRequest) {
    let ticket = 1_000_000 + cluster.world.now_ms();
    cluster.world.submit(machine, ticket, request);
    cluster.run(3_000);
    cluster.world.answers.iter().find(|answer| answer.ticket == ticket).expect("a reply").reply.clone().unwrap();
}

fn change(cluster: &mut TestCluster, machine: usize, change: BackupChange) {
    let at = cluster.view(machine).cluster_time();
    submit(cluster, machine, ClientRequest::ClusterBackup { at, change });
}

/// The machines among `up` at which a backup is due.
fn due(cluster: &TestCluster, up: &[usize]) -> Vec<usize> {
    up.iter().copied().filter(|at| cluster.view(*at).backup_turn().is_some_and(|turn| turn.delay_ms == 0)).collect()
}

fn warnings(cluster: &TestCluster, at: usize) -> String {
    cluster.view(at).status().warnings.concat()
}

#[test]
fn one_machine_backs_up_and_another_takes_over() {
    let (mut cluster, mut up) = (TestCluster::new(1, 3), vec![0, 1, 2]);
    assert!(cluster.view(0).backup_turn().is_none() && cluster.view(0).cluster_backup().is_none());
    let policy = ClusterBackupPolicy::new(TARGET.into(), "* * * * *".into(), Retention::of_last(3), true);
    change(&mut cluster, 0, BackupChange::Set { user: "ada".into(), policy: Some(policy.clone()) });
    cluster.run(60_000);
    let [first] = due(&cluster, &up)[..] else { panic!("{:?}", due(&cluster, &up)) };
    change(&mut cluster, first, BackupChange::Begin);
    assert_eq!(due(&cluster, &up), [0; 0]);

    cluster.world.crash(first, true);
    up.retain(|at| *at != first);
    cluster.wait("a successor", 60_000, |cluster| due(cluster, &up).len() == 1);
    cluster.run(5_000);
    let second = due(&cluster, &up)[0];
    change(&mut cluster, second, BackupChange::Begin);
    change(&mut cluster, second, BackupChange::End(Err("restic is not installed".into())));
    let third = up.iter().copied().find(|at| *at != second).unwrap();
    assert!(warnings(&cluster, third).contains("restic is not installed"));
    assert!(cluster.view(third).namespace_status().status.warnings.iter().all(|text| !text.contains("restic")));
    cluster.wait("the retry elsewhere", 20_000, |cluster| due(cluster, &up) == [third]);
    change(&mut cluster, third, BackupChange::Begin);
    change(&mut cluster, third, BackupChange::End(Ok(Saved::new("0a1b2c3d", 7, None))));
    let status = cluster.view(second).cluster_backup().unwrap();
    assert_eq!((status.error, status.last.unwrap().id), (None, "0a1b2c3d".into()));

    let backup = cluster.view(second).backup();
    cluster.world = cluster.world.restore(&backup, 2, 1, 30_000);
    assert_eq!(cluster.view(0).backup_turn().unwrap().policy, policy);
    change(&mut cluster, 0, BackupChange::Set { user: "ada".into(), policy: None });
    assert!(cluster.view(0).backup_turn().is_none());
}

#[test]
fn a_directory_needs_a_machine_that_allows_it() {
    let mut cluster = TestCluster::new(3, 1);
    let policy = ClusterBackupPolicy::new("/nowhere".into(), "@daily".into(), Retention::of_last(3), true);
    assert!(cluster.view(0).backup_machine(&policy.to).unwrap_err().to_string().contains("bind=/nowhere/*"));
    change(&mut cluster, 0, BackupChange::Set { user: "ada".into(), policy: Some(policy) });
    assert!(cluster.view(0).backup_turn().is_none() && warnings(&cluster, 0).contains("bind=/nowhere/*"));
}

/// Loses a cluster whose service `shop.db` has these keys, and restores it on `machines` new ones.
fn restored(keys: &str, volumes: &str, machines: usize) -> TestCluster {
    let volumes = volumes.replace("BACKUP", &format!("backup: {{to: '{TARGET}', secret: keys}}"));
    let text = format!(
        "services: {{db: {{image: host, command: [forever], {keys}}}}}\nvolumes: {{{volumes}}}\n\
         secrets: {{keys: {{external: true}}}}"
    );
    let db = compose::parse(&text, "f").unwrap().spec.services["db"].clone();
    let (mut cluster, replicas) = (TestCluster::new(4, 3), db.replicas as usize);
    cluster.deploy("shop", vec![("db", db)]);
    cluster.wait("the replicas", 30_000, |cluster| cluster.running("shop") == replicas);
    cluster.run(3_000);
    let backup = cluster.view(0).backup();
    cluster.world = cluster.world.restore(&backup, 5, machines, 30_000);
    cluster.run(5_000);
    cluster
}

/// The machine whose turn it is. It fails if there are several.
fn turn(cluster: &TestCluster) -> Option<(usize, RecoveryTurn)> {
    let mut all = (0..cluster.world.machines.len()).filter_map(|at| Some((at, cluster.view(at).recovery_turn()?)));
    all.next().inspect(|_| assert_eq!(all.next(), None))
}

/// Plays the daemon's part in all recoveries. Returns each volume with its machine.
fn recover(cluster: &mut TestCluster) -> Vec<(String, usize)> {
    let mut recovered = Vec::new();
    while let Some((at, RecoveryTurn { volume, .. })) = turn(cluster) {
        change(cluster, at, BackupChange::Recovering { volume: volume.clone(), done: 1 << 20, total: 4 << 20 });
        assert_eq!(turn(cluster), None, "one volume at a time");
        assert!(cluster.view(0).awaited_reason(&volume).unwrap().contains("1 MiB of 4 MiB"));
        let (scope, id) = (Scope::administrator("ada"), VolumeId([recovered.len() as u8 + 1; 16]));
        submit(cluster, at, ClientRequest::VolumeRestored { scope, name: volume.clone(), id });
        change(cluster, at, BackupChange::Recovered { volume: volume.clone(), result: Ok(()) });
        recovered.push((volume, at));
    }
    recovered
}

#[test]
fn volumes_with_a_repository_come_back_together_and_the_others_are_named() {
    let volumes = "a: {x-rialto: {BACKUP}}, b: {x-rialto: {BACKUP}}, c: {}";
    let mut cluster = restored("volumes: ['a:/a', 'b:/b', 'c:/c']", volumes, 3);
    let recovered = recover(&mut cluster);
    assert_eq!(recovered, [("shop/a".into(), recovered[0].1), ("shop/b".into(), recovered[0].1)]);
    let reasons = cluster.view(0).awaited_reasons();
    assert!(cluster.running("shop") == 0 && reasons.len() == 1 && reasons[0].contains("shop/c"), "{reasons:?}");
}

#[test]
fn replicas_spread_and_wait_for_the_machines_that_they_need() {
    let keys = "volumes: ['data:/data'], deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}";
    let mut cluster = restored(keys, "data: {x-rialto: {per_replica: true, BACKUP}}", 2);
    let recovered = recover(&mut cluster);
    assert!(recovered.len() == 2 && recovered[0].1 != recovered[1].1, "{recovered:?}");
    cluster.wait("two replicas", 30_000, |cluster| cluster.running("shop") == 2);
    assert!(cluster.view(0).awaited_reasons().concat().contains("once a machine can take it"));
}

#[test]
fn a_recovery_that_keeps_failing_stops_until_its_peer_restarts() {
    let mut cluster = restored("volumes: ['data:/data']", "data: {x-rialto: {BACKUP}}", 1);
    let mut delays = Vec::new();
    while let Some((at, RecoveryTurn { volume, delay_ms, .. })) = turn(&cluster).filter(|_| delays.len() < 20) {
        delays.push(delay_ms);
        change(&mut cluster, at, BackupChange::Recovered { volume, result: Err("wrong password".into()) });
    }
    assert!(delays.len() == 8 && delays.is_sorted(), "{delays:?}");
    let warnings = warnings(&cluster, 0);
    assert!(warnings.contains("wrong password; restart the peer") && cluster.running("shop") == 0, "{warnings}");
    change(&mut cluster, 0, BackupChange::Restarted);
    assert_eq!(recover(&mut cluster).len(), 1);
    cluster.wait("the database", 30_000, |cluster| cluster.running("shop") == 1);
}
