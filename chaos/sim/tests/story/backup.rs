//! Tests restoring a lost cluster from a backup. The strict invariant spans the old and the new cluster.

use rialto_protocol::backup::LedgerBackup;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{CatchUp, OnLost, Restart, Schedule, ServiceSpec, Singleton};
use rialto_protocol::steward::array;
use rialto_sim::test_cluster::{TestCluster, service};

fn restore(mut cluster: TestCluster, backup: &LedgerBackup, seed: u64) -> TestCluster {
    cluster.world = cluster.world.restore(backup, seed, 3, 30_000);
    cluster
}

fn job(command: &[&str]) -> ServiceSpec {
    let command = command.iter().map(|word| word.to_string()).collect();
    ServiceSpec { command, restart: Restart::No, ..service(1, 100) }
}

fn every_ten_seconds(exactly_once: bool) -> ServiceSpec {
    let schedule =
        Schedule { cron: "*/10 * * * * *".into(), catch_up: CatchUp::All, exactly_once, ..Schedule::default() };
    ServiceSpec { schedule: Some(schedule), ..job(&["true"]) }
}

/// The slots of an app for which this cluster has created a container.
fn started(cluster: &TestCluster, app: &str) -> Vec<String> {
    let tasks = cluster.world.promises.history.all().map(|(task, _)| task);
    tasks.filter(|task| task.app.name == app).map(|task| task.slot.clone()).collect()
}

fn version(number: u32, replicas: u32) -> ServiceSpec {
    ServiceSpec { environment: [("VERSION".to_string(), number.to_string())].into(), ..service(replicas, 100) }
}

/// The versions of an app's running tasks, sorted.
fn versions(cluster: &TestCluster, app: &str) -> Vec<String> {
    let containers = (0..cluster.world.machines.len()).flat_map(|machine| cluster.containers(machine, app));
    let mut versions: Vec<String> = containers.map(|one| one.spec.environment["VERSION"].clone()).collect();
    versions.sort();
    versions
}

#[test]
fn restoring_one_backup_twice_repeats_no_run_and_no_token() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.deploy("bill", vec![("run", every_ten_seconds(true))]);
    cluster.deploy("report", vec![("run", every_ten_seconds(false))]);
    cluster.deploy("db", vec![("one", ServiceSpec { singleton: Singleton::Strict, ..service(1, 100) })]);
    cluster.run(35_000);
    let (backup, reported) = (cluster.view(1).backup(), started(&cluster, "report"));
    assert!(reported.len() >= 3, "{reported:?}");
    for seed in [2, 3] {
        // These runs are not in the backup.
        cluster.run(25_000);
        let billed = started(&cluster, "bill");
        cluster = restore(cluster, &backup, seed);
        cluster.wait("new runs", 60_000, |cluster| started(cluster, "bill").len() >= 2 && cluster.running("db") == 1);
        assert!(array::instant(&started(&cluster, "bill")[0]) > array::instant(billed.last().unwrap()));
        let again = started(&cluster, "report");
        assert!(!again.is_empty() && !again.iter().any(|run| reported.contains(run)), "{again:?} {reported:?}");
    }
    assert_eq!(cluster.world.promises.strict.runs("db", "one"), 3);
}

#[test]
fn finished_and_unrepeatable_jobs_do_not_run_again() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.deploy("unfinished", vec![("run", job(&["forever"]))]);
    cluster.deploy("unrepeatable", vec![("run", ServiceSpec { on_lost: OnLost::Retry(0), ..job(&["forever"]) })]);
    // The steward records outcomes once a second, so the backup is taken before it has recorded the second one.
    cluster.deploy("finished", vec![("first", job(&["sleep", "2000"])), ("second", job(&["sleep", "2300"]))]);
    let exited = |cluster: &TestCluster| {
        let rows = cluster.view(0).tasks(&rialto_protocol::view::TaskFilter { all: true, ..Default::default() });
        rows.iter().filter(|row| row.app == "finished" && row.state == "exited").count()
    };
    cluster.wait("both exits", 20_000, |cluster| exited(cluster) == 2);
    let backup = cluster.view(0).backup();
    let mut cluster = restore(cluster, &backup, 5);
    cluster.run(20_000);
    assert_eq!(["finished", "unrepeatable", "unfinished"].map(|app| started(&cluster, app).len()), [0, 0, 1]);
    assert_eq!(exited(&cluster), 2);
}

#[test]
fn a_service_waits_for_the_data_of_its_volume() {
    let mut cluster = TestCluster::new(6, 3);
    let mut db = service(1, 100);
    let name = Some(Named::Own("data".into()));
    db.container.mounts.volumes = vec![VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false }];
    cluster.deploy("shop", vec![("db", db)]);
    cluster.wait("the database", 20_000, |cluster| cluster.running("shop") == 1);
    // The wait also survives a backup of the restored cluster.
    for seed in [7, 8] {
        let backup = cluster.view(2).backup();
        cluster = restore(cluster, &backup, seed);
        cluster.run(15_000);
        assert_eq!(started(&cluster, "shop").len(), 0);
    }
    assert!(cluster.view(1).remarks().concat().contains("rialto volume restore shop/data"));
    // At a peer of protocol 3, `rialto volume restore` creates the volume, copies the data and then releases the tasks.
    cluster.at = 2;
    cluster.ask(Request::VolumeMake { name: "shop/data".into() });
    cluster.run(15_000);
    let states: Vec<String> = cluster.view(0).volumes().into_iter().map(|row| row.state).collect();
    assert_eq!((started(&cluster, "shop").len(), states), (0, vec!["awaited".to_string()]));
    cluster.ask(Request::VolumeRelease { name: "shop/data".into() });
    cluster.wait("the database on its volume", 10_000, |cluster| cluster.by_machine("shop") == [0, 0, 1]);
    assert_eq!(cluster.view(0).volumes()[0].state, "here");
}

#[test]
fn a_removal_that_is_still_being_written_is_part_of_the_backup() {
    let mut cluster = TestCluster::new(13, 3);
    cluster.deploy("shop", vec![("web", version(1, 1))]);
    cluster.run(5_000);
    cluster.ask(Request::Remove { change: ChangeId([0xef; 16]), author: "ada".into(), app: "shop".into() });
    let backup = cluster.view(0).backup();
    assert_eq!(restore(cluster, &backup, 14).view(0).apps().len(), 0);
}

#[test]
fn a_canary_stays_a_canary() {
    let mut cluster = TestCluster::new(9, 3);
    for number in [1, 2] {
        let mut web = version(number, 3);
        web.rollout.canary = 1;
        cluster.deploy("shop", vec![("web", web)]);
        cluster.run(15_000);
    }
    assert_eq!(versions(&cluster, "shop"), ["1", "1", "2"]);
    let backup = cluster.view(0).backup();
    let mut cluster = restore(cluster, &backup, 10);
    cluster.run(30_000);
    assert_eq!(versions(&cluster, "shop"), ["1", "1", "2"]);
}

#[test]
fn a_change_that_two_peers_wrote_can_be_rolled_back_to() {
    let mut cluster = TestCluster::new(11, 3);
    cluster.deploy("shop", vec![("web", version(1, 1))]);
    cluster.run(5_000);
    // A client retries its request at a peer that has not received the first attempt.
    let retried = ChangeId([0xab; 16]);
    for at in [0, 1] {
        cluster.at = at;
        cluster.ask(Request::Scale {
            change: retried,
            author: "ada".into(),
            app: "shop".into(),
            service: None,
            replicas: 2,
        });
    }
    cluster.run(5_000);
    cluster.deploy("shop", vec![("web", version(2, 1))]);
    cluster.run(5_000);
    let (backup, history) = (cluster.view(2).backup(), cluster.view(2).history("shop", true).unwrap());
    assert_eq!(history.revisions.iter().filter(|row| row.revision == retried.hex()).count(), 2);
    let mut cluster = restore(cluster, &backup, 12);
    cluster.wait("the latest revision", 30_000, |cluster| versions(cluster, "shop") == ["2"]);
    assert_eq!(cluster.view(2).history("shop", true).unwrap(), history);
    let (change, author) = (ChangeId([0xcd; 16]), "ada".into());
    cluster.ask(Request::Rollback { change, author, app: "shop".into(), to: "abab".into() });
    cluster.wait("the earlier revision", 30_000, |cluster| versions(cluster, "shop") == ["1", "1"]);
}
