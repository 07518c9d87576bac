//! Decisions from the requests of routes: a target of concurrent requests, the canaries' share, and the error limit.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::autoscale::Autoscale;
use rialto_protocol::model::traffic::{ErrorLimit, Traffic};
use rialto_protocol::model::{Pace, RolloutCommand, ServiceSpec};
use rialto_sim::sleep::routed;
use rialto_sim::test_cluster::{TestCluster, service};

use super::sleep::{APP, app_id, events, tasks};

fn deployed(seed: u64, web: ServiceSpec) -> TestCluster {
    let mut cluster = TestCluster::new(seed, 3);
    cluster.deploy(APP, vec![("web", web)]);
    cluster.run(3_000);
    cluster
}

/// Two machines have `open` requests each, and the tasks use `millis` millicores in all.
fn load(cluster: &mut TestCluster, open: u64, millis: u64, seconds: u64) -> usize {
    let mut traffic = Traffic::of(app_id(cluster), "web".into());
    (traffic.is_used, traffic.concurrency_milli) = (open > 0, open * 1_000);
    for _ in 0..seconds {
        let each = millis / tasks(cluster, "web").max(1) as u64;
        for at in 0..3 {
            let tasks = cluster.view(at).own_autoscaled_tasks().into_iter().map(|claim| (claim, each)).collect();
            cluster.world.tell(at, rialto_protocol::Event::CpuMeasured { tasks }.into());
        }
        cluster.world.run_with_traffic(&[(0, traffic.clone()), (2, traffic.clone())]);
    }
    cluster.run(1);
    tasks(cluster, "web")
}

fn scaling(min: u32, cpu_percent: u32) -> ServiceSpec {
    let mut policy = Autoscale::new(min, 6, cpu_percent);
    (policy.requests, policy.scale_down_delay_ms) = (Some(10), Some(30_000));
    policy.idle_ms = (min == 0).then_some(5_000);
    routed(ServiceSpec { autoscale: Some(policy), ..service(1, 100) }, "shop.test")
}

#[test]
fn the_size_follows_the_open_requests_of_all_machines() {
    let mut cluster = deployed(1, scaling(1, 0));
    assert_eq!(load(&mut cluster, 20, 9_000, 30), 4, "the CPU use does not count");
    assert_eq!(load(&mut cluster, 0, 0, 20), 4);
    assert_eq!(load(&mut cluster, 0, 0, 25), 1);
    let history = cluster.view(0).history(APP, false).unwrap().revisions;
    assert_eq!(history[1].summary, "autoscale web from 1 to 4 (40 open requests, target 10 for each task)");
}

#[test]
fn of_two_targets_the_one_that_needs_more_tasks_wins() {
    let mut cluster = deployed(2, scaling(1, 50));
    assert_eq!(load(&mut cluster, 15, 100, 50), 3);
    assert_eq!(load(&mut cluster, 15, 250, 50), 5);
    assert_eq!(load(&mut cluster, 15, 0, 50), 3);
}

#[test]
fn a_service_shrinks_while_it_sleeps() {
    let mut cluster = deployed(3, scaling(0, 0));
    assert_eq!(load(&mut cluster, 20, 0, 30), 4);
    assert_eq!(load(&mut cluster, 0, 0, 15), 0);
    assert_eq!(load(&mut cluster, 0, 0, 40), 0);
    assert_eq!(load(&mut cluster, 1, 0, 3), 1);
}

/// Three replicas with a limit of 5%.
fn guarded(version: &str, canary: u32, pause: bool) -> ServiceSpec {
    let mut web = routed(service(3, 100), "shop.test");
    web.environment.insert("VERSION".into(), version.into());
    web.rollout.canary = canary;
    let (mut options, mut limit) = (web.options().clone(), ErrorLimit::new(50_000));
    limit.pause = pause;
    (options.error_limit, options.canary_share) = (Some(limit), (canary > 0).then_some(10));
    web.set_options(options);
    web
}

fn revision(cluster: &TestCluster) -> u64 {
    cluster.view(1).app(APP).unwrap().spec.services["web"].revision()
}

fn phase(cluster: &TestCluster) -> String {
    cluster.view(1).rollouts(APP).unwrap().pop().map(|row| row.phase).unwrap_or_default()
}

/// One machine gets these responses from a revision in one second. Then the cluster runs for `ms`.
fn respond(cluster: &mut TestCluster, responses: (u64, u64, u64), ms: u64) {
    let mut traffic = Traffic::of(app_id(cluster), "web".into());
    traffic.responses.push(responses);
    cluster.world.run_with_traffic(&[((cluster.steward(APP) + 1) % 3, traffic)]);
    cluster.run(ms);
}

/// Returns the cluster while a canary waits for promotion, with the old and the new revision.
fn with_canary(seed: u64, pause: bool) -> (TestCluster, u64, u64) {
    let mut cluster = deployed(seed, guarded("1", 1, pause));
    let old = revision(&cluster);
    cluster.deploy(APP, vec![("web", guarded("2", 1, pause))]);
    cluster.wait("the canary", 30_000, |cluster| phase(cluster) == "canary");
    let new = revision(&cluster);
    (cluster, old, new)
}

#[test]
fn a_canary_with_too_many_errors_is_rolled_back() {
    let (mut cluster, old, new) = with_canary(4, false);
    assert_eq!(cluster.view(2).canary_share(&app_id(&cluster), "web"), Some((new, 10)));
    respond(&mut cluster, (old, 1_000, 1_000), 3_000);
    respond(&mut cluster, (new, 19, 19), 3_000);
    assert_eq!(phase(&cluster), "canary", "neither the old revision nor too few requests count");
    respond(&mut cluster, (new, 1, 0), 20_000);
    let row = cluster.view(1).rollouts(APP).unwrap().remove(0);
    let cause = "19 of 20 responses of the new revision had a 5xx status, and the limit is 5%";
    assert_eq!((revision(&cluster), row.back, &*row.phase, row.reason.as_deref()), (old, true, "done", Some(cause)));
    assert!(events(&cluster).iter().any(|event| event.contains(cause)));
    assert_eq!(cluster.view(2).canary_share(&app_id(&cluster), "web"), None);

    cluster.deploy(APP, vec![("web", guarded("2", 1, false))]);
    cluster.wait("another attempt is judged anew", 30_000, |cluster| phase(cluster) == "canary");
}

#[test]
fn promotion_ends_the_canaries_share_and_a_limit_can_pause() {
    let (mut cluster, _, new) = with_canary(5, true);
    let (change, author) = (ChangeId([200; 16]), "test".to_string());
    cluster.ask(Request::Rollout { change, author, app: APP.into(), service: None, word: RolloutCommand::Promote });
    cluster.run(500);
    assert_eq!(cluster.view(2).canary_share(&app_id(&cluster), "web"), None);
    respond(&mut cluster, (new, 100, 6), 10_000);
    assert_eq!((phase(&cluster).as_str(), revision(&cluster)), ("failed", new));
}

#[test]
fn a_limit_that_pauses_keeps_the_old_task_of_a_handover() {
    let mut cluster = deployed(6, guarded("1", 0, true));
    let mut web = guarded("2", 0, true);
    let order = rialto_protocol::model::Sequence::StartFirst;
    web.rollout.update = Some(Pace { order, monitor_ms: 20_000, ..Pace::default() });
    cluster.deploy(APP, vec![("web", web)]);
    cluster.wait("the successor", 30_000, |cluster| cluster.running(APP) == 4);
    cluster.run(2_000);

    let new = revision(&cluster);
    respond(&mut cluster, (new, 100, 100), 40_000);
    assert_eq!((phase(&cluster).as_str(), cluster.running(APP)), ("failed", 4));

    // Only the steward's memory holds the errors.
    let steward = cluster.steward(APP);
    cluster.world.crash(steward, false);
    cluster.world.start(steward);
    cluster.run(60_000);
    assert_eq!((phase(&cluster).as_str(), cluster.running(APP)), ("failed", 4));

    let (change, author) = (ChangeId([200; 16]), "test".to_string());
    cluster.ask(Request::Rollout { change, author, app: APP.into(), service: None, word: RolloutCommand::Resume });
    cluster.wait("the end", 120_000, |cluster| phase(cluster) == "done" && cluster.running(APP) == 3);
}

#[test]
fn errors_count_until_the_last_task_has_been_monitored() {
    for (after_ms, is_rolled_back) in [(15_000, true), (25_000, false)] {
        let mut cluster = deployed(6, guarded("1", 0, false));
        let mut web = guarded("2", 0, false);
        web.rollout.update = Some(Pace { parallelism: 0, monitor_ms: 20_000, ..Pace::default() });
        cluster.deploy(APP, vec![("web", web)]);
        cluster.run(after_ms);
        let new = revision(&cluster);
        respond(&mut cluster, (new, 100, 100), 5_000);
        assert_eq!(revision(&cluster) != new, is_rolled_back);
    }
}
