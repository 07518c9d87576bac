//! Soft limits and guarantees, with each kind of service.

use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{Mode, OnLost, Pace, Restart, Sequence, ServiceSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::view::explain::Subject;
use rialto_sim::foresee::{WhatIf, foresee};
use rialto_sim::test_cluster::{TestCluster, service};

fn limit(millis: u64) -> Quota {
    let mut quota = Quota::default();
    quota.limit.set(CPU_MILLIS, millis);
    quota
}

fn guarantee(millis: u64) -> Quota {
    let mut quota = Quota::default();
    quota.guaranteed.set(CPU_MILLIS, millis);
    quota
}

/// The millicores of a namespace's containers, in any phase.
fn held(cluster: &TestCluster, namespace: &str) -> u64 {
    let live = cluster.world.machines.iter().flat_map(|machine| machine.executor.live.values());
    live.filter(|one| one.spec.task.app.namespace == namespace).map(|one| one.spec.reserved_cpu_millis).sum()
}

/// Waits for a condition, and checks meanwhile that the namespace `team` holds at most `most` millicores.
fn wait_within(cluster: &mut TestCluster, what: &str, most: u64, is_so: impl Fn(&TestCluster) -> bool) {
    cluster.wait(what, 120_000, |cluster| {
        assert!(held(cluster, "team") <= most, "{what}: {:?}", cluster.all());
        is_so(cluster)
    });
}

/// The number of an app's running containers that have this image.
fn with_image(cluster: &TestCluster, app: &str, image: &str) -> usize {
    let all = (0..cluster.world.machines.len()).flat_map(|at| cluster.containers(at, app));
    all.filter(|one| one.spec.image == image).count()
}

fn explained(cluster: &TestCluster, namespace: &str, app: &str) -> String {
    let steward = cluster.view(0).in_namespace(namespace).steward(app).unwrap();
    let view = cluster.view(cluster.world.machine_of(&steward).unwrap());
    serde_json::to_string(&view.in_namespace(namespace).explain(&Subject::of(app)).unwrap()).unwrap()
}

#[test]
fn a_deploy_stops_at_the_limit_and_follows_it_up_and_down() {
    let mut cluster = TestCluster::new(1, 5);
    cluster.set_quota("team", limit(1_050));
    cluster.deploy_in("team", "first", vec![("web", service(100, 100))]);
    wait_within(&mut cluster, "the limit", 1_000, |cluster| cluster.running("first") == 10);
    for (app, priority) in [("second", 0), ("third", 5)] {
        cluster.deploy_in("team", app, vec![("web", ServiceSpec { priority, ..service(5, 100) })]);
    }
    cluster.run(15_000);
    assert_eq!(cluster.world.counts.containers, 10);
    let reason = "quota: namespace team has a cpu limit of 1.05 cores, with 1 core allocated; the task needs 0.1 cores";
    assert!(explained(&cluster, "team", "first").contains(reason), "{}", explained(&cluster, "team", "first"));
    let rows = cluster.view(3).in_namespace("team").tasks(&TaskFilter::default());
    assert!(
        rows.iter().filter(|row| row.state == "pending").all(|row| row.reason.as_deref() == Some(reason)),
        "{rows:?}"
    );
    assert_eq!(cluster.view(2).share_of("team").unwrap().pending_tasks, 100);

    // The new room goes to the highest priority, and then to the oldest.
    cluster.set_quota("team", limit(1_800));
    wait_within(&mut cluster, "the higher limit", 1_800, |cluster| cluster.running_in("team") == 18);
    assert_eq!(["first", "second", "third"].map(|app| cluster.running(app)), [13, 0, 5]);
    cluster.deploy_in("team", "urgent", vec![("web", ServiceSpec { priority: 10, ..service(2, 100) })]);
    wait_within(&mut cluster, "a preemption at the limit", 1_800, |cluster| cluster.running("urgent") == 2);

    let started = cluster.world.counts.containers;
    cluster.set_quota("team", limit(800));
    cluster.run(30_000);
    assert_eq!(["first", "third", "urgent"].map(|app| cluster.running(app)), [1, 5, 2]);
    assert_eq!(cluster.world.counts.containers, started, "no more tasks were stopped than necessary");
}

#[test]
fn healing_corrects_a_limit_that_a_partition_exceeded() {
    let mut cluster = TestCluster::new(2, 4);
    cluster.set_quota("team", limit(1_000));
    cluster.cut_off(3);
    for (at, app) in [(0, "majority"), (3, "minority")] {
        cluster.at = at;
        cluster.deploy_in("team", app, vec![("web", service(8, 100))]);
    }
    cluster.wait("both sides run their app", 120_000, |cluster| cluster.running_in("team") == 16);
    cluster.world.network.mend_all();
    cluster.wait("the limit holds again", 60_000, |cluster| held(cluster, "team") == 1_000);
    cluster.run(20_000);
    assert_eq!((cluster.running_in("team"), cluster.world.counts.containers), (10, 16));
}

#[test]
fn rollouts_and_drains_finish_at_the_limit() {
    for (seed, order, replicas) in
        [(3, Sequence::StopFirst, 4), (4, Sequence::StartFirst, 4), (5, Sequence::StopFirst, 9)]
    {
        let mut cluster = TestCluster::new(seed, 3);
        cluster.set_quota("team", limit(2_000));
        let revision = |image: &str, millis| {
            let mut web = ServiceSpec { image: image.into(), ..service(replicas, millis) };
            web.rollout.update = Some(Pace { order, parallelism: 1, ..Pace::default() });
            vec![("web", web)]
        };
        let images = ["registry.test/web:1", "registry.test/web:2", "registry.test/web:3"];
        for image in &images[..2] {
            cluster.deploy_in("team", "shop", revision(image, 500));
            wait_within(&mut cluster, image, 2_000, |cluster| with_image(cluster, "shop", image) == 4);
        }
        let busiest = (0..3).max_by_key(|at| cluster.containers(*at, "shop").len()).unwrap();
        cluster.world.call(busiest, Request::Drain { on: true });
        let has_moved =
            |cluster: &TestCluster| cluster.running("shop") == 4 && cluster.by_machine("shop")[busiest] == 0;
        wait_within(&mut cluster, "the drain", 2_000, has_moved);

        // Larger tasks do not fit under the limit, so the old ones keep running.
        cluster.deploy_in("team", "shop", revision(images[2], 600));
        cluster.run(20_000);
        assert_eq!(with_image(&cluster, "shop", images[1]), 4, "{order:?} with {replicas} replicas");
        assert!(explained(&cluster, "team", "shop").contains("the growth of the task needs 0.1 cores"));
    }
}

#[test]
fn gangs_and_global_services_respect_the_limit() {
    let mut cluster = TestCluster::new(6, 5);
    cluster.set_quota("team", limit(1_500));
    cluster.deploy_in("team", "crew", vec![("work", ServiceSpec { gang: true, ..service(4, 500) })]);
    cluster.run(3_000);
    assert!(explained(&cluster, "team", "crew").contains("the gang needs 2 cores"));
    cluster.deploy_in("team", "agent", vec![("agent", ServiceSpec { mode: Mode::Global, ..service(1, 500) })]);
    wait_within(&mut cluster, "the global service", 1_500, |cluster| cluster.running("agent") == 3);
    cluster.run(10_000);
    assert_eq!(cluster.world.counts.containers, 3);
    cluster.set_quota("team", limit(4_500));
    wait_within(&mut cluster, "all tasks", 4_500, |cluster| cluster.running_in("team") == 9);
}

/// Three machines whose 12 cores a borrower holds, and an idle owner with a guarantee of 6.
fn borrowed(seed: u64, borrower: ServiceSpec) -> TestCluster {
    let mut cluster = TestCluster::new(seed, 3);
    cluster.set_quota("team", guarantee(6_000));
    let mut heavy = Quota::default();
    heavy.weight = 1_000;
    cluster.set_quota("borrower", heavy);
    cluster.deploy_in("borrower", "load", vec![("work", borrower)]);
    cluster.wait("the cluster is full", 10_000, |cluster| held(cluster, "borrower") == 12_000);
    cluster.run(2_000);
    cluster
}

#[test]
fn every_kind_of_service_reclaims_its_guarantee() {
    let plain = service(6, 1_000);
    let gang = ServiceSpec { gang: true, ..plain.clone() };
    let global = ServiceSpec { mode: Mode::Global, ..service(1, 2_000) };
    for (seed, owner, apps, tasks) in
        [(1, plain, 1, 6), (2, gang, 1, 6), (3, global, 1, 3), (4, service(1, 250), 24, 24)]
    {
        // The drain period is capped.
        let borrower = ServiceSpec { priority: 500, drain_ms: Some(600_000), ..service(12, 1_000) };
        let mut cluster = borrowed(seed, borrower);
        (0..apps).for_each(|app| cluster.deploy_in("team", &format!("owner{app}"), vec![("work", owner.clone())]));
        cluster.wait("the guarantee is back", 6_000, |cluster| cluster.running_in("team") == tasks);
        cluster.run(20_000);
        assert_eq!((held(&cluster, "team"), held(&cluster, "borrower")), (6_000, 6_000), "seed {seed}");
    }
}

#[test]
fn a_rollout_reclaims_the_guarantee_for_larger_tasks() {
    let mut cluster = borrowed(5, service(12, 1_000));
    for millis in [1_000, 2_000] {
        cluster.deploy_in("team", "shop", vec![("web", service(3, millis))]);
        let is_done = |cluster: &TestCluster| cluster.running("shop") == 3 && held(cluster, "team") == 3 * millis;
        wait_within(&mut cluster, "the revision runs", 6_000, is_done);
    }
}

#[test]
fn work_that_cannot_be_preempted_never_borrows() {
    let mut cluster = TestCluster::new(7, 3);
    let once = |replicas| ServiceSpec { restart: Restart::No, on_lost: OnLost::Retry(0), ..service(replicas, 1_000) };
    cluster.deploy("before", vec![("work", once(2))]);
    cluster.wait("the first run", 10_000, |cluster| cluster.running("before") == 2);
    cluster.set_quota("team", guarantee(7_000));
    cluster.set_quota("fresh", Quota::default());
    cluster.run(2_000);
    cluster.deploy_in("fresh", "job", vec![("work", once(12))]);
    cluster.run(10_000);
    assert_eq!(cluster.running("job"), 3, "the capacity that is guaranteed to no namespace");
    assert!(explained(&cluster, "fresh", "job").contains("may not borrow guaranteed cpu"));
    cluster.deploy_in("team", "shop", vec![("web", service(12, 1_000))]);
    cluster.run(30_000);
    assert_eq!(["before", "job", "shop"].map(|app| cluster.running(app)), [2, 3, 7]);
    let text = explained(&cluster, "team", "shop");
    assert!(text.contains("cpu 7 cores of 7 cores in use") && !text.contains("fresh"), "{text}");
}

#[test]
fn a_forecast_follows_quotas_and_names_the_namespaces() {
    [false, true].into_iter().for_each(forecast_reclaims);
}

fn forecast_reclaims(hard: bool) {
    let mut cluster = borrowed(8, service(12, 1_000));
    let mut quota = guarantee(4_000);
    (quota.limit, quota.hard) = (quota.guaranteed.clone(), hard);
    cluster.set_quota("team", quota);
    let spec =
        rialto_protocol::model::AppSpec { services: [("web".into(), service(5, 1_000))].into(), single_run: false };
    let what_if = WhatIf { deploy: vec![("team/load".into(), spec)], ..WhatIf::default() };
    let forecast = foresee(&cluster.view(0).snapshot(), &what_if).unwrap();
    let waiting = |prefix| forecast.waiting.iter().filter(|task| task.starts_with(prefix)).count();
    assert_eq!((waiting("borrower/load.work."), waiting("team/load.web."), forecast.unmoved), (4, 1, 8));
    let why = forecast.why.iter().find(|why| why.app == "team/load").unwrap();
    assert_eq!(why.services[0].machines[0].code, "quota");
}
