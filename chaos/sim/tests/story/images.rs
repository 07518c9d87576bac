//! The copies and the retention of images, and deploys, rollbacks and forecasts that depend on them.

use rialto_operations::findings::findings;
use rialto_protocol::api::findings::Finding;
use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::event::{Description, Request};
use rialto_protocol::model::constraint::ARCHITECTURE;
use rialto_protocol::model::sidecar::PreStartStep;
use rialto_protocol::model::{AppSpec, Executor, PullPolicy, Restart, RolloutCommand, Schedule, ServiceSpec};
use rialto_protocol::view::{ImageBuild, RevisionImages, SpareCopy};
use rialto_sim::World;
use rialto_sim::duties::images::{digest, record_of, record_of_pulled};
use rialto_sim::foresee::{WhatIf, foresee};
use rialto_sim::preparation::outage_suffix;
use rialto_sim::test_cluster::{TestCluster, service};

fn accepts(cluster: &mut TestCluster, at: usize, request: Request) -> bool {
    let is_accepted = cluster.world.call(at, request).expect("a reply").is_ok();
    cluster.run(1_000);
    is_accepted
}

fn record(cluster: &mut TestCluster, at: usize, name: &str, build: u8, present: bool, brought: bool) {
    assert!(accepts(cluster, at, record_of(name, build, present, brought)));
}

/// Imports a build at the first machine, which keeps the one before it.
fn import(cluster: &mut TestCluster, name: &str, build: u8) {
    record(cluster, 0, name, build, true, true);
    if build > 1 {
        record(cluster, 0, &format!("{name}@{}", digest(build - 1)), build - 1, true, false);
    }
}

fn app(image: &str, replicas: u32) -> AppSpec {
    let web = ServiceSpec { image: image.into(), ..service(replicas, 100) };
    AppSpec { services: [("web".to_string(), web)].into(), single_run: false }
}

/// Resolves and deploys a spec as the revision `change`.
fn deploy(cluster: &mut TestCluster, change: u8, spec: AppSpec) {
    let spec = cluster.view(0).with_told("shop", spec, false, &Default::default());
    let (change, author) = (ChangeId([change; 16]), "test".into());
    assert!(accepts(cluster, 0, Request::Deploy { change, author, app: "shop".into(), spec }));
}

fn pinned(cluster: &TestCluster) -> String {
    cluster.view(0).app_spec("shop").unwrap().services["web"].image_digest.clone().unwrap()
}

fn roll_back(cluster: &mut TestCluster, to: u8) -> bool {
    let (change, to) = (ChangeId([100 + to; 16]), ChangeId([to; 16]).hex());
    accepts(cluster, 0, Request::Rollback { change, author: "test".into(), app: "shop".into(), to })
}

/// The builds on the first machine that a collection deletes.
fn expired(cluster: &TestCluster, known: &mut RevisionImages) -> Vec<String> {
    let (survey, earlier) = (cluster.view(0).image_survey().unwrap(), cluster.view(0).histories().images(known));
    let is_expired =
        |build: &&ImageBuild| build.is_superseded && !survey.deployed.contains(build) && !earlier.contains(build);
    survey.builds.iter().filter(is_expired).map(|build| build.digest.clone()).collect()
}

#[test]
fn copies_are_completed_after_an_import_a_drain_and_a_loss() {
    const NAME: &str = "r.example/web:1";
    let mut cluster = TestCluster::new(1, 5);
    for at in 0..5 {
        let machine = &cluster.world.machines[at];
        let description = Description {
            name: machine.name.clone(),
            addresses: vec![format!("203.0.113.{}:7400", at + 1)],
            labels: Default::default(),
            capacity: machine.capacity.clone(),
            allows: Vec::new(),
            version: "test".into(),
            executor: Executor::Container,
            network: None,
        };
        assert!(accepts(&mut cluster, at, Request::Describe(description)));
    }
    let wanted = |cluster: &TestCluster, name: &str| -> Vec<usize> {
        let place = |peer: &PeerId| cluster.world.machines.iter().position(|machine| machine.id == *peer).unwrap();
        cluster.view(0).image_builds(name)[0].wanted_on.iter().map(place).collect()
    };
    let (name, layers) = ("r.example/pulled".into(), Vec::new());
    let pulled = Request::Image { name, digest: digest(9), bytes: 7, layers, present: true, brought: true };
    assert!(accepts(&mut cluster, 0, pulled));
    assert!(wanted(&cluster, "r.example/pulled").is_empty(), "its registry has it");

    import(&mut cluster, NAME, 1);
    let first = wanted(&cluster, NAME);
    assert_eq!(first.len(), 2);
    first.iter().for_each(|at| record(&mut cluster, *at, NAME, 1, true, false));
    assert!(wanted(&cluster, NAME).is_empty());
    assert_eq!(cluster.view(0).image_bytes(None), [("default".to_string(), 10)].into());

    assert!(accepts(&mut cluster, first[0], Request::Drain { on: true }));
    assert_eq!(wanted(&cluster, NAME).len(), 1);
    cluster.world.crash(first[1], true);
    cluster.wait("two missing copies", 60_000, |cluster| wanted(cluster, NAME).len() == 2);
    assert!(wanted(&cluster, NAME).iter().all(|at| *at != 0 && !first.contains(at)));
}

#[test]
fn a_deploy_follows_imports_and_ten_earlier_revisions_keep_their_builds() {
    let (mut cluster, mut known) = (TestCluster::new(2, 3), RevisionImages::default());
    for build in 1..=13 {
        import(&mut cluster, "web", build);
        deploy(&mut cluster, build, app("web:latest", 1));
        assert_eq!(pinned(&cluster), digest(build));
    }
    cluster.run(30_000);
    assert_eq!(expired(&cluster, &mut known), [digest(1), digest(2)]);
    let earlier = cluster.view(0).histories().images(&mut known);
    let warnings = |build| cluster.view(0).image_removal_warnings(&format!("web@{}", digest(build)), &earlier).len();
    assert_eq!((warnings(2), warnings(3)), (0, 1));

    record(&mut cluster, 0, &format!("web@{}", digest(1)), 1, false, false);
    assert!(!roll_back(&mut cluster, 1));
    assert_eq!(pinned(&cluster), digest(13));
    assert!(roll_back(&mut cluster, 2));
    cluster.run(30_000);
    assert_eq!((pinned(&cluster), expired(&cluster, &mut known)), (digest(2), vec![digest(3)]));

    // The undo of a rollout needs its image too.
    record(&mut cluster, 0, "web", 13, false, false);
    let (change, author, app) = (ChangeId([99; 16]), "test".into(), "shop".into());
    let undo = Request::Rollout { change, author, app, service: Some("web".into()), word: RolloutCommand::Back };
    let refusal = cluster.world.call(0, undo).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("no reachable machine has the image"), "{refusal}");
}

#[test]
fn built_images_expire_and_other_tags_stay() {
    let mut cluster = TestCluster::new(3, 3);
    record(&mut cluster, 0, "web:1", 50, true, true);
    // A user's imports, one of which another app runs.
    for build in [51, 52] {
        record(&mut cluster, 0, &format!("own:build-{build:012x}"), build, true, true);
    }
    cluster.world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms += 7_200_000);
    let (change, author, spec) = (ChangeId([52; 16]), "test".into(), app(&format!("own:build-{:012x}", 52), 0));
    assert!(accepts(&mut cluster, 0, Request::Deploy { change, author, app: "own".into(), spec }));
    for build in 1..=13 {
        let name = format!("web:build-{build:012x}");
        record(&mut cluster, 0, &name, build, true, true);
        // The deploy of the last one is still to come.
        if build < 13 {
            let mut spec = app(&name, 0);
            spec.services.get_mut("web").unwrap().pull = PullPolicy::Never;
            deploy(&mut cluster, build, spec);
        }
    }
    assert_eq!(expired(&cluster, &mut RevisionImages::default()), [digest(1)]);
}

#[test]
fn a_name_with_a_registry_follows_only_imports_since_its_last_deploy() {
    const NAME: &str = "localhost/web";
    let mut cluster = TestCluster::new(4, 3);
    for build in 1..=2 {
        import(&mut cluster, NAME, build);
        deploy(&mut cluster, build, app(NAME, 1));
        assert_eq!(pinned(&cluster), digest(build));
    }
    assert!(cluster.view(0).import_notes("shop", &app(NAME, 1)).is_empty());
    let resolved = cluster.view(0).with_told("shop", app(NAME, 1), true, &[(NAME.to_string(), digest(7))].into());
    deploy(&mut cluster, 3, resolved);
    deploy(&mut cluster, 4, app(NAME, 2));
    assert_eq!(pinned(&cluster), digest(7));
    assert!(cluster.view(0).import_notes("shop", &app(NAME, 2))[0].contains("not the imported build"));
}

#[test]
fn stopped_services_and_steps_need_their_images() {
    let mut cluster = TestCluster::new(5, 3);
    import(&mut cluster, "web", 1);
    import(&mut cluster, "tools", 1);
    let (mut spec, mut step) = (app("web", 0), PreStartStep::default());
    step.image = Some("tools".into());
    spec.services.get_mut("web").unwrap().container.pre_start.push(step);
    deploy(&mut cluster, 1, spec.clone());
    import(&mut cluster, "web", 2);
    let users = |image: &str| cluster.view(1).image_dependents(image).dependents.len();
    assert_eq!([users("web"), users(&format!("web@{}", digest(1))), users("tools"), users("other")], [1, 1, 1, 0]);
    assert_eq!(cluster.view(1).machine_dependents(&cluster.world.machines[0].id).dependents.len(), 2);

    import(&mut cluster, "tools", 2);
    let resolved = cluster.view(0).with_told("shop", spec, false, &Default::default());
    let notes = cluster.view(0).import_notes("shop", &resolved);
    assert!(matches!(&notes[..], [note] if note.contains("pre_start")), "{notes:?}");
}

#[test]
fn a_task_waits_while_its_image_is_unreachable_and_a_forecast_says_so() {
    let mut cluster = TestCluster::new(6, 3);
    record(&mut cluster, 2, "web", 1, true, true);
    deploy(&mut cluster, 1, app("web", 3));
    cluster.wait("three tasks", 20_000, |cluster| cluster.running("shop") == 3);
    let what_if = WhatIf { lose: vec![cluster.world.machines[2].name.clone()], seed: 1, ..Default::default() };
    let forecast = foresee(&cluster.view(0).snapshot(), &what_if).unwrap();
    assert_eq!(forecast.waiting.len(), cluster.by_machine("shop")[2]);
    assert!(!forecast.waiting.is_empty() && forecast.remarks[0].contains("its image web"), "{forecast:?}");

    record(&mut cluster, 1, "web", 1, true, false);
    let forecast = foresee(&cluster.view(0).snapshot(), &what_if).unwrap();
    assert!(forecast.waiting.is_empty() && forecast.remarks.is_empty(), "{forecast:?}");
}

const PULLED: &str = "r.example/web:1";

/// A cluster of machines that store images, with these architectures.
fn stores(architectures: &[&str]) -> TestCluster {
    let mut world = World::new(7, architectures.len());
    for (machine, architecture) in world.machines.iter_mut().zip(architectures) {
        machine.described_executor = Executor::Container;
        machine.labels.insert(ARCHITECTURE.into(), (*architecture).into());
    }
    world.gather();
    TestCluster::of(world)
}

/// Deploys a build of the pulled image, whose task may run anywhere but on `m1`. Returns the task's machine, which has
/// then pulled the build.
fn deploy_pulled(cluster: &mut TestCluster, build: u8) -> usize {
    let mut spec = app(PULLED, 1);
    let web = spec.services.get_mut("web").unwrap();
    web.image_digest = Some(digest(build));
    web.constraints.push("node.hostname != m1".parse().unwrap());
    web.constraints.push("node.platform.arch == amd64".parse().unwrap());
    let (change, author) = (ChangeId([build; 16]), "test".into());
    assert!(accepts(cluster, 0, Request::Deploy { change, author, app: "shop".into(), spec }));

    let host = |cluster: &TestCluster| {
        let runs =
            |at: &usize| cluster.containers(*at, "shop").iter().any(|one| one.spec.image_digest == Some(digest(build)));
        (0..cluster.world.machines.len()).find(runs)
    };
    cluster.wait("the task", 60_000, |cluster| host(cluster).is_some());
    let at = host(cluster).unwrap();
    record_pulled(cluster, at, build, true);
    at
}

fn record_pulled(cluster: &mut TestCluster, at: usize, build: u8, present: bool) {
    let name = format!("{PULLED}@{}", digest(build));
    assert!(accepts(cluster, at, record_of_pulled(&name, &digest(build), present)));
}

/// The machines that are due to fetch a spare copy, in the order of their turns.
fn turns(cluster: &TestCluster) -> Vec<(usize, SpareCopy)> {
    let mut all = Vec::new();
    for at in (0..cluster.world.machines.len()).filter(|at| cluster.world.machines[*at].answers()) {
        let wanted = cluster.view(at).image_survey().unwrap().spares.wanted;
        all.extend(wanted.into_iter().map(|spare| (at, spare)));
    }
    all.sort_by_key(|(_, spare)| spare.wait);
    all
}

fn lacks_second_copy(cluster: &TestCluster, at: usize) -> bool {
    findings(&cluster.view(at), "default", Some("shop")).iter().any(|one| one.kind == Finding::SINGLE_IMAGE_COPY)
}

#[test]
fn a_running_image_gets_a_second_copy_where_its_service_could_run() {
    let mut cluster = stores(&["amd64", "amd64", "amd64", "arm64"]);
    let host = deploy_pulled(&mut cluster, 1);
    let other = 2 - host;
    let needs_registry = |cluster: &TestCluster| {
        let view = cluster.view(1);
        view.lasting_apps().any(|(app, _)| view.failover_needs_registry(app))
    };

    // The machine that the constraint excludes only stands in, and that of the other architecture has no turn.
    let wanted = turns(&cluster);
    let order: Vec<(usize, bool)> = wanted.iter().map(|(at, spare)| (*at, spare.wait.is_zero())).collect();
    assert_eq!(order, [(other, true), (1, false)]);
    assert_eq!(wanted[0].1.build.holders, [cluster.world.machines[host].id]);

    assert!(!lacks_second_copy(&cluster, 1), "the copy may still be on its way");
    cluster.run(30_000);
    assert!(lacks_second_copy(&cluster, 1) && needs_registry(&cluster));

    record_pulled(&mut cluster, other, 1, true);
    assert!(turns(&cluster).is_empty() && !lacks_second_copy(&cluster, 1) && !needs_registry(&cluster));
    let may_give_up = |at: usize| cluster.view(at).image_survey().unwrap().spares.held.contains(&digest(1));
    assert_eq!((may_give_up(host), may_give_up(other)), (false, true));

    cluster.world.crash(host, true);
    cluster.wait("another copy", 60_000, |cluster| matches!(turns(cluster)[..], [(1, _)]));
}

#[test]
fn a_scheduled_job_without_any_copy_is_a_finding_and_one_holder_keeps_its_image() {
    let mut cluster = stores(&["amd64"; 5]);
    let mut spec = app(PULLED, 1);
    let job = spec.services.get_mut("web").unwrap();
    job.image_digest = Some(digest(1));
    job.restart = Restart::No;
    job.schedule = Some(Schedule { cron: "0 0 0 15 6 *".into(), ..Schedule::default() });
    let (change, author) = (ChangeId([1; 16]), "test".into());
    assert!(accepts(&mut cluster, 0, Request::Deploy { change, author, app: "shop".into(), spec }));
    cluster.run(30_000);
    assert!(lacks_second_copy(&cluster, 0));

    (0..5).for_each(|at| record_pulled(&mut cluster, at, 1, true));
    assert!(!lacks_second_copy(&cluster, 0));
    let keeps = |at: &usize| cluster.view(*at).image_survey().unwrap().spares.kept.contains(&digest(1));
    assert_eq!((0..5).filter(keeps).count(), 1);
}

#[test]
fn a_rollout_that_cannot_pull_its_image_is_a_finding() {
    let mut cluster = stores(&["amd64", "amd64"]);
    deploy_pulled(&mut cluster, 1);
    record_pulled(&mut cluster, 1, 1, true);
    cluster.run(30_000);
    assert!(!lacks_second_copy(&cluster, 0));

    let mut spec = AppSpec::clone(&cluster.view(0).app_spec("shop").unwrap());
    let suffix = outage_suffix(cluster.world.now_ms() + 600_000);
    spec.services.get_mut("web").unwrap().image_digest = Some(format!("sha256:{suffix:0>64}"));
    let (change, author) = (ChangeId([2; 16]), "test".into());
    assert!(accepts(&mut cluster, 0, Request::Deploy { change, author, app: "shop".into(), spec }));
    cluster.run(30_000);
    assert!(lacks_second_copy(&cluster, 0));
}

#[test]
fn a_cluster_of_one_machine_wants_no_second_copy() {
    let mut cluster = stores(&["amd64"]);
    deploy_pulled(&mut cluster, 1);
    cluster.run(30_000);
    assert!(turns(&cluster).is_empty() && !lacks_second_copy(&cluster, 0));
}

#[test]
fn the_last_good_image_leaves_a_draining_machine_and_its_loss_is_a_finding() {
    let mut cluster = stores(&["amd64", "amd64"]);
    for build in 1..=2 {
        assert_eq!(deploy_pulled(&mut cluster, build), 0);
        cluster.run(60_000);
    }
    record_pulled(&mut cluster, 1, 2, true);
    let earlier = cluster.view(0).history_of_images("shop").images(&mut RevisionImages::default());
    assert_eq!(Vec::from_iter(earlier.last_good_digests()), [digest(1)]);
    assert!(turns(&cluster).is_empty() && cluster.view(1).rollback_image_findings(&earlier).is_empty());

    assert!(accepts(&mut cluster, 0, Request::Drain { on: true }));
    let wanted = turns(&cluster);
    assert!(matches!(&wanted[..], [(1, spare)] if spare.build.digest == digest(1) && !spare.is_running), "{wanted:?}");

    record_pulled(&mut cluster, 0, 1, false);
    let kinds: Vec<&str> = cluster.view(1).rollback_image_findings(&earlier).iter().map(|one| one.kind).collect();
    assert_eq!(kinds, [Finding::NO_ROLLBACK_IMAGE]);
}
