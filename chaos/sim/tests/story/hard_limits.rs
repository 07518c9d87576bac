//! Tests hard limits: random faults in many seeds, and the life cycle of a limit.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::Namespace;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{AppSpec, Pace, RolloutPolicy, Sequence, ServiceSpec};
use rialto_protocol::rights::{Operation, RightsRequest};
use rialto_protocol::view::explain::Subject;
use rialto_sim::InjectedBug;
use rialto_sim::hard_limits::run;
use rialto_sim::invariants::HARD_LIMIT;
use rialto_sim::test_cluster::{TestCluster, service};

use super::disruption_budgets::{check_seeds, check_seeds_of_environment};

#[test]
fn hard_limits_hold_and_are_reached_under_random_faults() {
    // Seed 858 found a successor that started without rights after a reboot, and 1086 a stale entry in the queue.
    check_seeds(run, (1..=rialto_test_support::quick_or_full(8, 34)).chain([858, 1_086]), false);
    let is_caught =
        |seed| run(seed, InjectedBug::named("spend-undrawn"), false).iter().any(|one| one.promise == HARD_LIMIT);
    assert!((1..=36).any(is_caught));
}

#[test]
#[ignore = "slow"]
fn hard_limits_hold_in_many_seeds() {
    check_seeds_of_environment(run);
}

/// Gives the default namespace a hard limit on CPU, or removes its limit.
fn set_limit(cluster: &mut TestCluster, cpu_millis: Option<u64>) {
    let (at, mut namespace) = (cluster.at, Namespace::new("default"));
    if let Some(cpu_millis) = cpu_millis {
        namespace.quota.limit.set(CPU_MILLIS, cpu_millis);
        namespace.quota.hard = true;
    }
    for request in cluster.view(at).hard_limit_requests("default", &namespace.quota.limit) {
        cluster.world.request_rights(at, &request).expect("the lock group has a quorum");
    }
    cluster.world.call(at, Request::SetNamespace(namespace)).unwrap().unwrap();
    cluster.run(500);
}

/// The rights to CPU that all machines hold.
fn held(cluster: &mut TestCluster) -> u64 {
    let request = RightsRequest::new("default", Operation::List);
    cluster.world.request_rights(cluster.at, &request).unwrap().held.get(CPU_MILLIS)
}

/// The texts of the reasons with this code that the app's steward gives.
fn reasons(cluster: &TestCluster, app: &str, code: &str) -> Vec<String> {
    let explanation = cluster.view(cluster.steward(app)).explain(&Subject::of(app)).unwrap();
    let rows = explanation.services.into_iter().flat_map(|service| service.machines);
    rows.filter(|row| row.code == code).map(|row| row.text).collect()
}

#[test]
fn placement_continues_without_a_quorum_until_the_chunks_run_out() {
    let mut cluster = TestCluster::with_spares(1, 3, 0);
    cluster.world.minority_hold_ms = Some(1_000);
    // A chunk is a sixth of the limit, which is four tasks.
    set_limit(&mut cluster, Some(2_400));
    cluster.deploy("web", vec![("main", service(1, 100))]);
    cluster.wait("the first task", 2_000, |cluster| cluster.running("web") == 1);
    cluster.run(2_000);
    cluster.at = cluster.by_machine("web").iter().position(|tasks| *tasks == 1).unwrap();
    let (at, others) = (cluster.at, [1, 2].map(|step| (cluster.at + step) % 3));
    let accounts = cluster.world.request_rights(at, &RightsRequest::new("default", Operation::List)).unwrap().accounts;
    let (_, rights) = accounts.iter().find(|(machine, _)| *machine == cluster.world.machines[at].id).unwrap();
    let covered = (rights.get(CPU_MILLIS) / 100) as usize;
    assert!((4..=5).contains(&covered), "a chunk, perhaps in addition to the first task: {covered}");
    others.into_iter().for_each(|other| cluster.world.crash(other, true));
    // The rights outlast a restart of the daemon.
    cluster.world.crash(at, false);
    cluster.world.start(at);
    cluster.scale("web", 20);
    cluster.wait("the spare rights are spent", 60_000, |cluster| cluster.running("web") == covered);
    cluster.run(20_000);
    assert_eq!(cluster.running("web"), covered);
    let expected = "needs 0.1 cores under the hard limit of 2.4 cores, and has spare rights to 0 cores; more rights need \
                    a quorum of the lock group";
    assert_eq!(reasons(&cluster, "web", "no-quorum"), [expected]);

    // They do not outlast a reboot.
    cluster.world.crash(at, true);
    cluster.world.start(at);
    cluster.run(30_000);
    assert_eq!(cluster.running("web"), 0);
    others.into_iter().for_each(|other| cluster.world.start(other));
    cluster.wait("all tasks run", 30_000, |cluster| cluster.running("web") == 20);
}

#[test]
fn the_tasks_of_an_unreachable_machine_count_until_it_is_removed() {
    let mut cluster = TestCluster::with_spares(2, 3, 0);
    cluster.deploy("web", vec![("main", service(6, 100))]);
    cluster.wait("the tasks are spread", 2_000, |cluster| cluster.by_machine("web") == [2, 2, 2]);
    cluster.run(1_000);
    cluster.cut_off(2);
    set_limit(&mut cluster, Some(700));
    cluster.wait("one task is replaced", 40_000, |cluster| cluster.running("web") == 7);
    cluster.run(15_000);
    assert_eq!(cluster.running("web"), 7);
    let texts = reasons(&cluster, "web", "hard-limit");
    assert!(texts.iter().any(|text| text.ends_with("machines hold rights to 0.7 cores")), "{texts:?}");

    cluster.world.crash(2, true);
    cluster.world.depart(2);
    cluster.wait("the other task is replaced", 15_000, |cluster| cluster.running("web") == 6);

    // A forced new group has lost every account.
    cluster.world.locks = Default::default();
    cluster.run(61_000);
    assert!(held(&mut cluster) >= 600);

    set_limit(&mut cluster, None);
    cluster.scale("web", 12);
    cluster.wait("the limit is gone", 5_000, |cluster| cluster.running("web") == 12);
    assert_eq!(held(&mut cluster), 0);
}

#[test]
fn one_task_can_use_the_whole_limit_among_many_machines_and_be_replaced() {
    let mut cluster = TestCluster::with_spares(3, 12, 0);
    set_limit(&mut cluster, Some(1_000));
    cluster.deploy("small", vec![("main", service(1, 100))]);
    cluster.wait("the small task", 2_000, |cluster| cluster.running("small") == 1);
    cluster.run(1_000);
    assert!(held(&mut cluster) > 500, "the bidders hold spare rights");
    let remove = Request::Remove { change: ChangeId([200; 16]), author: "test".into(), app: "small".into() };
    cluster.ask(remove);
    for (number, order) in [(201, Sequence::StopFirst), (202, Sequence::StopFirst), (203, Sequence::StartFirst)] {
        let version = number.to_string();
        let rollout = RolloutPolicy { update: Some(Pace { order, ..Pace::default() }), ..RolloutPolicy::default() };
        let environment = [("VERSION".to_string(), version.clone())].into();
        let services = [("main".to_string(), ServiceSpec { environment, rollout, ..service(1, 1_000) })].into();
        let (change, spec) = (ChangeId([number; 16]), AppSpec { services, single_run: false });
        cluster.ask(Request::Deploy { change, author: "test".into(), app: "large".into(), spec });
        cluster.wait("the large task", 60_000, |cluster| {
            let mut running = (0..12).flat_map(|machine| cluster.containers(machine, "large"));
            running.any(|container| container.spec.environment["VERSION"] == version)
        });
        assert_eq!(cluster.all(), [("large".to_string(), 1)].into());
    }

    // A machine that shuts down returns its rights first.
    let at = cluster.by_machine("large").iter().position(|tasks| *tasks == 1).unwrap();
    cluster.world.call(at, Request::ShutDown).unwrap().unwrap();
    cluster.wait("the task has ended", 15_000, |cluster| cluster.world.machines[at].executor.live.is_empty());
    cluster.run(20);
    cluster.wait("the rights are returned", 2_000, |cluster| !cluster.view(at).is_settling_rights());
    cluster.world.crash(at, true);
    cluster.wait("the task is replaced", 15_000, |cluster| cluster.running("large") == 1);
}
