//! Tests holds: large tasks and gangs start although a stream of small jobs fills the cluster.

use rialto_protocol::base::injected_bug::HoldBug;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::options::Tier;
use rialto_protocol::model::resources::{CPU_MILLIS, GPU_PREFIX, GPUS};
use rialto_protocol::model::{Resources, ServiceSpec};
use rialto_protocol::rights::{Operation, RightsRequest};
use rialto_protocol::view::explain::Subject;
use rialto_sim::World;
use rialto_sim::holds::{job, run};
use rialto_sim::invariants::HOLDS;
use rialto_sim::oracle::AppEdit;
use rialto_sim::test_cluster::{TestCluster, service};
use rialto_sim::usage::Usage;

const MINUTE_MS: u64 = 60_000;

fn deploy(cluster: &mut TestCluster, app: &str, spec: ServiceSpec) {
    cluster.deploy(app, vec![("main", spec)]);
    cluster.run(3_000);
}

fn deploy_in(cluster: &mut TestCluster, namespace: &str, app: &str, spec: ServiceSpec) {
    cluster.deploy_in(namespace, app, vec![("main", spec)]);
    cluster.run(3_000);
}

/// Tasks of one core and one minute that keep the whole cluster busy for 20 minutes.
fn stream(cluster: &TestCluster) -> ServiceSpec {
    job(80 * cluster.world.machines.len() as u32, 1_000, MINUTE_MS)
}

fn with_deadline(mut job: ServiceSpec, ms: u64) -> ServiceSpec {
    job.batch.deadline_ms = Some(ms);
    job
}

fn cpu(millis: u64) -> Resources {
    Resources([(CPU_MILLIS.to_string(), millis)].into())
}

/// The machines that hold capacity for an app.
fn held_for(cluster: &TestCluster, app: &str) -> Vec<usize> {
    let machines = (0..cluster.world.machines.len()).filter(|at| cluster.world.machines[*at].is_up());
    machines.filter(|at| cluster.view(*at).holds_capacity_for().is_some_and(|held| held.name == app)).collect()
}

fn await_hold(cluster: &mut TestCluster, app: &str) -> Vec<usize> {
    cluster.wait("a hold", 5 * MINUTE_MS, |cluster| !held_for(cluster, app).is_empty());
    cluster.run(200);
    held_for(cluster, app)
}

/// What the steward of an app says about it and about the machines.
fn explained(cluster: &TestCluster, namespace: &str, app: &str) -> String {
    let steward = cluster.view(cluster.at).in_namespace(namespace).steward(app).unwrap();
    let view = cluster.view(cluster.world.machine_of(&steward).unwrap());
    let told = view.in_namespace(namespace).explain(&Subject::of(app)).unwrap().services.remove(0);
    let rows = told.machines.into_iter().map(|row| format!("{}: {}", row.code, row.text));
    told.steward.into_iter().chain(rows).collect::<Vec<_>>().join("\n")
}

#[track_caller]
fn assert_explains(cluster: &TestCluster, (namespace, app): (&str, &str), expected: &str) {
    let text = explained(cluster, namespace, app);
    assert!(text.contains(expected), "{text}");
}

#[test]
fn gangs_start_under_random_faults_and_the_invariant_catches_its_bugs() {
    for seed in 1..=3 {
        assert_eq!(run(seed, None), [], "seed {seed}");
    }
    for (bug, text) in [(HoldBug::Ignore, "starves"), (HoldBug::OutliveSteward, "outlived")] {
        let violations = run(3, Some(bug));
        assert!(violations.iter().any(|one| one.promise == HOLDS && one.text.contains(text)), "{violations:?}");
    }
}

#[test]
fn a_whole_machine_task_gets_the_machine_that_no_service_occupies() {
    let mut cluster = TestCluster::new(1, 3);
    deploy(&mut cluster, "web", service(2, 1_000));
    let free = cluster.by_machine("web").iter().position(|tasks| *tasks == 0).unwrap();
    let small = stream(&cluster);
    deploy(&mut cluster, "small", small);
    deploy(&mut cluster, "large", service(1, 4_000));
    cluster.run(2 * MINUTE_MS);
    assert_eq!(cluster.view(0).holds(), []);
    assert_eq!(await_hold(&mut cluster, "large"), [free]);
    let name = &cluster.world.machines[free].name;
    assert_explains(&cluster, ("default", "large"), &format!("capacity is held for 1 task on {name};"));
    assert_explains(&cluster, ("default", "small"), "held: holds its capacity for large.main");
    cluster.wait("the large task", 2 * MINUTE_MS, |cluster| cluster.running("large") == 1);
    cluster.run(2_000);
    assert_eq!((cluster.view(0).holds(), cluster.running("small")), (vec![], 6));
    assert!(cluster.view(0).events("large").iter().any(|event| event.what == "held"));
}

#[test]
fn nothing_is_held_for_a_task_that_cannot_fit_or_only_waits_its_turn() {
    let mut cluster = TestCluster::new(2, 2);
    deploy(&mut cluster, "web", service(2, 1_000));
    deploy(&mut cluster, "small", job(20, 1_000, 10 * MINUTE_MS));
    deploy(&mut cluster, "large", service(1, 4_000));
    deploy(&mut cluster, "later", job(1, 1_000, MINUTE_MS));
    cluster.run(4 * MINUTE_MS);
    assert_eq!(cluster.view(0).holds(), []);
    assert_explains(&cluster, ("default", "large"), "too few machines would have room");
    assert_explains(&cluster, ("default", "later"), "no smaller job is in its way");
}

#[test]
fn two_gangs_that_need_the_same_machines_run_in_turn() {
    let mut cluster = TestCluster::new(3, 4);
    let small = stream(&cluster);
    deploy(&mut cluster, "small", small);
    for app in ["older", "newer"] {
        deploy(&mut cluster, app, ServiceSpec { gang: true, ..job(3, 4_000, 20_000) });
    }
    assert_eq!(await_hold(&mut cluster, "older").len(), 3);
    cluster.wait("the older gang", 2 * MINUTE_MS, |cluster| cluster.running("older") == 3);
    assert_eq!(cluster.running("newer"), 0);
    cluster.wait("the newer gang", 2 * MINUTE_MS, |cluster| cluster.running("newer") == 3);
}

#[test]
fn a_large_service_gets_its_machines_a_few_at_a_time() {
    let mut cluster = TestCluster::new(4, 4);
    let small = stream(&cluster);
    deploy(&mut cluster, "small", small);
    deploy(&mut cluster, "large", service(3, 4_000));
    assert_eq!(await_hold(&mut cluster, "large").len(), 2);
    cluster.wait("all three tasks", 3 * MINUTE_MS, |cluster| cluster.running("large") == 3);
}

#[test]
fn gpus_are_held_while_other_tasks_use_the_rest_of_the_machine() {
    let mut capacity = Resources::of(8_000, 8 << 30);
    (0..2).for_each(|number| capacity.set(format!("{GPU_PREFIX}{number}"), 1_000));
    let mut cluster = TestCluster::with_capacity(5, 1, &capacity);
    let with_gpus = |mut spec: ServiceSpec, gpus| {
        spec.reservations.set(GPUS, gpus);
        spec
    };
    deploy(&mut cluster, "long", with_gpus(job(1, 1_000, 6 * MINUTE_MS), 1));
    deploy(&mut cluster, "small", with_gpus(job(30, 1_000, MINUTE_MS), 1));
    deploy(&mut cluster, "large", with_gpus(service(1, 1_000), 2));
    await_hold(&mut cluster, "large");
    cluster.run(MINUTE_MS + 5_000);
    deploy(&mut cluster, "web", service(2, 1_000));
    assert_eq!([cluster.running("small"), cluster.running("web")], [0, 2]);
    cluster.wait("the large task", 3 * MINUTE_MS, |cluster| cluster.running("large") == 1);
}

#[test]
fn spare_tasks_jobs_that_end_in_time_and_higher_priorities_use_held_capacity() {
    let mut cluster = TestCluster::new(6, 1);
    cluster.world.set_usage("long", "main", |_, _| Usage::new(100, 1 << 20));
    deploy(&mut cluster, "long", with_deadline(job(1, 1_000, 9 * MINUTE_MS), 10 * MINUTE_MS));
    deploy(&mut cluster, "large", service(1, 4_000));
    await_hold(&mut cluster, "large");
    assert_explains(&cluster, ("default", "large"), "by the deadlines of the jobs there");
    let mut spare = service(1, 1_000);
    spare.set_tier(Tier::Spare);
    for (app, spec, runs) in [
        ("open", job(1, 1_000, MINUTE_MS), 0),
        ("late", with_deadline(job(1, 1_000, MINUTE_MS), 8 * MINUTE_MS), 0),
        ("short", with_deadline(job(1, 1_000, MINUTE_MS), 2 * MINUTE_MS), 1),
        ("urgent", ServiceSpec { priority: 5, ..job(1, 1_000, MINUTE_MS) }, 1),
        ("spare", spare, 1),
    ] {
        deploy(&mut cluster, app, spec);
        cluster.run(12_000);
        assert_eq!(cluster.running(app), runs, "{app}");
    }
    cluster.wait("the long job ends", 6 * MINUTE_MS, |cluster| cluster.running("long") == 0);
    cluster.wait("the large task", 5_000, |cluster| cluster.running("large") == 1);
}

#[test]
fn a_successor_renews_the_hold_of_a_dead_steward() {
    let mut cluster = TestCluster::new(7, 4);
    deploy(&mut cluster, "long", job(4, 1_000, 6 * MINUTE_MS));
    deploy(&mut cluster, "large", service(1, 4_000));
    await_hold(&mut cluster, "large");
    let dead = cluster.steward("large");
    let dead_id = cluster.world.machines[dead].id;
    cluster.at = (dead + 1) % 4;
    cluster.world.crash(dead, false);
    cluster.wait("the hold expires", 15_000, |cluster| cluster.view(cluster.at).holds().is_empty());
    cluster.wait("a new hold", MINUTE_MS, |cluster| !held_for(cluster, "large").is_empty());
    assert_ne!(cluster.view(cluster.at).holds()[0].steward, dead_id);

    cluster.edit_in("default", "large", &AppEdit::Remove);
    cluster.wait("the hold ends with its app", 2_000, |cluster| held_for(cluster, "large").is_empty());
}

#[test]
fn a_hold_that_makes_no_progress_moves_to_another_machine() {
    let mut cluster = TestCluster::new(8, 2);
    deploy(&mut cluster, "long", job(2, 1_000, 600 * MINUTE_MS));
    deploy(&mut cluster, "large", service(1, 4_000));
    let first = await_hold(&mut cluster, "large");
    cluster.run(14 * MINUTE_MS);
    assert_eq!(held_for(&cluster, "large"), first);
    cluster.run(2 * MINUTE_MS);
    assert_eq!(held_for(&cluster, "large"), [1 - first[0]]);
}

#[test]
fn a_namespace_gets_no_hold_beyond_its_fair_share_and_learns_nothing_about_others() {
    let mut cluster = TestCluster::new(9, 3);
    ["a", "b"].into_iter().for_each(|namespace| cluster.set_quota(namespace, Quota::default()));
    let small = stream(&cluster);
    deploy_in(&mut cluster, "b", "small", small);
    deploy_in(&mut cluster, "a", "greedy", ServiceSpec { gang: true, ..service(2, 4_000) });
    cluster.run(4 * MINUTE_MS);
    assert_eq!(cluster.view(0).holds(), []);
    assert_explains(&cluster, ("a", "greedy"), "it would exceed the fair share of its namespace");

    // No namespace can preempt its own jobs for fair share.
    deploy_in(&mut cluster, "b", "large", service(1, 4_000));
    deploy_in(&mut cluster, "a", "pending", job(400, 1_000, MINUTE_MS));
    await_hold(&mut cluster, "large");
    assert_explains(&cluster, ("a", "pending"), "held: holds its capacity for a task of another namespace");
    cluster.wait("the large task", 2 * MINUTE_MS, |cluster| cluster.running("large") == 1);
}

#[test]
fn a_hold_counts_against_a_limit_and_needs_rights_under_a_hard_one() {
    for hard in [false, true] {
        let mut cluster = TestCluster::with_spares(10, 3, 0);
        let mut quota = Quota::default();
        (quota.limit, quota.hard) = (cpu(9_000), hard);
        for request in cluster.view(0).hard_limit_requests("a", &quota.limit).into_iter().filter(|_| hard) {
            cluster.world.request_rights(0, &request).unwrap();
        }
        cluster.set_quota("a", quota);
        deploy_in(&mut cluster, "a", "long", job(3, 1_000, 8 * MINUTE_MS));
        assert_eq!(cluster.by_machine("long"), [1, 1, 1]);
        deploy_in(&mut cluster, "a", "small", job(200, 1_000, MINUTE_MS));
        deploy_in(&mut cluster, "a", "large", service(1, 4_000));
        // The stream fills the limit, so the hold gathers room under it before it takes a machine.
        let held = await_hold(&mut cluster, "large")[0];
        cluster.run(MINUTE_MS + 10_000);
        assert_eq!((cluster.running_in("a"), cluster.by_machine("small")[held]), (5, 0), "hard: {hard}");
        if hard {
            let book = cluster.world.request_rights(0, &RightsRequest::new("a", Operation::List)).unwrap();
            let own = book.accounts.iter().find(|(machine, _)| *machine == cluster.world.machines[held].id);
            assert!(own.unwrap().1.get(CPU_MILLIS) >= 5_000 && book.held.get(CPU_MILLIS) <= 9_000, "{book:?}");
        }
        cluster.wait("the large task", 4 * MINUTE_MS, |cluster| cluster.running("large") == 1);
    }
}

#[test]
fn a_machine_of_an_older_version_is_not_held() {
    let mut world = World::new(11, 2);
    world.earlier.insert(1);
    world.gather();
    let mut cluster = TestCluster::of(world);
    deploy(&mut cluster, "long", job(2, 1_000, 60 * MINUTE_MS));
    deploy(&mut cluster, "large", ServiceSpec { gang: true, ..service(2, 4_000) });
    cluster.run(4 * MINUTE_MS);
    assert_eq!((cluster.by_machine("long"), cluster.view(0).holds()), (vec![1, 1], vec![]));
    cluster.world.crash(1, false);
    cluster.world.start(1);
    cluster.wait("both machines are held", 2 * MINUTE_MS, |cluster| held_for(cluster, "large") == [0, 1]);
}
