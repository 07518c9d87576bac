//! Tests that a service follows its image's tag, but never to a digest that has failed or was rolled back.

use rialto_operations::followed_images::{AUTHOR, Followed, keep_from_refused};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::images::is_pull_failure;
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::model::{AppSpec, FailureAction, Pace, Sequence};
use rialto_sim::duties::followed_images::{APP, FollowedImages};
use rialto_sim::preparation::{REGISTRY_DOWN, SLOW_IMAGE, SLOW_PULL_MS};
use rialto_sim::test_cluster::TestCluster;
use serde_json::json;

fn run(cluster: &mut TestCluster, driver: &mut FollowedImages, ms: u64) {
    for _ in 0..ms / 200 {
        driver.drive(&mut cluster.world);
        cluster.run(200);
    }
}

#[test]
fn a_failed_digest_and_a_manual_rollback_stay_although_the_worker_crashes() {
    for update in [None, Some(Pace { failure_action: FailureAction::Rollback, ..Pace::default() })] {
        let mut cluster = TestCluster::new(1, 3);
        let mut driver = FollowedImages::new("default", None);
        let mut web = driver.service();
        web.rollout.update = update;
        cluster.deploy(APP, vec![("web", web)]);
        let good = driver.push(true);
        run(&mut cluster, &mut driver, 40_000);
        assert_eq!(driver.deployed(&cluster.world, 0).unwrap(), good);
        let revision = cluster.view(0).history(APP, false).unwrap().revisions.pop().unwrap().revision;

        let bad = driver.push(false);
        while !driver.deploys.contains(&bad) {
            assert!(cluster.world.now_ms() < 120_000);
            run(&mut cluster, &mut driver, 200);
        }
        let worker = cluster.world.machine_of(&cluster.view(0).worker_for("images/default/watched").unwrap()).unwrap();
        cluster.run(500);
        cluster.world.crash(worker, true);
        run(&mut cluster, &mut driver, 90_000);
        cluster.world.start(worker);
        run(&mut cluster, &mut driver, 40_000);
        assert_eq!((driver.deployed(&cluster.world, 0).unwrap(), cluster.running(APP)), (good.clone(), 1));
        assert!(driver.failure(&cluster.world, 0).unwrap().contains("did not roll out"));
        assert_eq!(driver.deploys.iter().filter(|digest| **digest == bad).count(), 1);

        let mut resolved = AppSpec { services: [("web".into(), driver.service())].into(), single_run: false };
        assert_eq!(keep_from_refused(cluster.view(0), APP, &mut resolved, &["web".into()]).len(), 1);
        assert_eq!(resolved.services["web"].image_digest.as_ref(), Some(&good));

        let unwanted = driver.push(true);
        run(&mut cluster, &mut driver, 40_000);
        assert_eq!((driver.deployed(&cluster.world, 0), driver.failure(&cluster.world, 0)), (Some(unwanted), None));
        let back = Request::Rollback { change: ChangeId([7; 16]), author: "ada".into(), app: APP.into(), to: revision };
        cluster.world.call(0, back).unwrap().unwrap();
        run(&mut cluster, &mut driver, 60_000);
        assert_eq!((driver.deployed(&cluster.world, 0), driver.failure(&cluster.world, 0)), (Some(good), None));

        let next = driver.push(true);
        run(&mut cluster, &mut driver, 20_000);
        assert_eq!(driver.deployed(&cluster.world, 0), Some(next));
    }
}

#[test]
fn a_good_digest_that_was_undone_with_a_bad_one_comes_with_the_fix() {
    let mut cluster = TestCluster::new(2, 3);
    let mut driver = FollowedImages::new("default", None);
    let first = Some(driver.tag.clone());
    cluster.deploy(APP, vec![("web", driver.service()), ("api", driver.service())]);
    driver.other_tag = Some(driver.push(true));
    for (is_good, expected, deploys) in [(false, first, 2), (true, driver.other_tag.clone(), 3)] {
        driver.push(is_good);
        run(&mut cluster, &mut driver, 90_000);
        assert_eq!(cluster.view(0).app_spec(APP).unwrap().services["api"].image_digest, expected);
        assert_eq!((driver.failure(&cluster.world, 0).is_none(), driver.deploys.len()), (is_good, deploys));
    }
}

#[test]
fn a_bad_digest_is_undone_although_the_report_of_its_trial_is_lost() {
    let mut cluster = TestCluster::new(3, 3);
    let mut driver = FollowedImages::new("default", None);
    let first = Some(driver.tag.clone());
    cluster.deploy(APP, vec![("web", driver.service())]);
    run(&mut cluster, &mut driver, 10_000);
    driver.push(false);
    let spec = AppSpec { services: [("web".into(), driver.service())].into(), single_run: false };
    cluster.ask(Request::Deploy { change: ChangeId([8; 16]), author: AUTHOR.into(), app: APP.into(), spec });
    cluster.run(1_000);
    run(&mut cluster, &mut driver, 90_000);
    assert_eq!((driver.deployed(&cluster.world, 0), driver.deploys.len()), (first, 1));
}

#[test]
fn a_digest_that_could_not_be_pulled_is_tried_again() {
    for order in [Sequence::StopFirst, Sequence::StartFirst] {
        for failure_action in [FailureAction::Continue, FailureAction::Pause, FailureAction::Rollback] {
            let case = format!("{order:?}, {failure_action:?}");
            let mut cluster = TestCluster::new(4, 3);
            let mut driver = FollowedImages::new("default", None);
            let mut web = driver.service();
            web.rollout.update = Some(Pace { order, failure_action, ..Pace::default() });
            cluster.deploy(APP, vec![("web", web)]);
            run(&mut cluster, &mut driver, 10_000);

            let good = driver.push_before_outage(cluster.world.now_ms() + 60_000);
            run(&mut cluster, &mut driver, 55_000);
            let failure = driver.failure(&cluster.world, 0).unwrap_or_default();
            assert!(failure.contains(REGISTRY_DOWN), "{case}: {failure}");
            assert_eq!(cluster.running(APP), 1, "{case}");

            let history = cluster.view(0).history(APP, false).unwrap().revisions;
            let tried = history.iter().find(|revision| revision.author == AUTHOR).unwrap();
            let result = cluster.view(0).watch_change_of(APP, &tried.revision, &mut Default::default()).unwrap();
            assert!(result.reason.as_ref().is_some_and(|reason| reason.contains(REGISTRY_DOWN)), "{case}: {result:?}");

            run(&mut cluster, &mut driver, 120_000);
            assert_eq!(driver.deployed(&cluster.world, 0), Some(good), "{case}");
            assert_eq!(driver.failure(&cluster.world, 0), None, "{case}");
        }
    }
}

#[test]
fn a_failure_is_reported_although_a_rival_report_has_replaced_it() {
    let mut cluster = TestCluster::new(5, 3);
    let mut driver = FollowedImages::new("default", None);
    let running = driver.tag.clone();
    cluster.deploy(APP, vec![("web", driver.service())]);
    let bad = driver.push(false);
    run(&mut cluster, &mut driver, 90_000);
    assert!(driver.failure(&cluster.world, 0).is_some());

    // A follower on the other side of a partition has seen nothing of that trial, and has reported more often.
    let worker = cluster.world.machine_of(&cluster.view(0).worker_for("images/default/watched").unwrap()).unwrap();
    let rival: Followed = serde_json::from_value(json!({"turn": 1_000, "running": {"web": running}})).unwrap();
    let report = ClientRequest::Setting(SettingChange::report("default", APP, Some(&rival)));
    cluster.world.submit((worker + 1) % 3, u64::MAX, report);
    cluster.run(3_000);
    assert_eq!(driver.failure(&cluster.world, 0), None);

    run(&mut cluster, &mut driver, 20_000);
    assert!(driver.failure(&cluster.world, 0).unwrap().contains("did not roll out"));
    assert_eq!(driver.deploys.iter().filter(|digest| **digest == bad).count(), 1);
}

#[test]
fn a_pull_that_outlasts_the_progress_deadline_counts_as_a_failed_pull() {
    let mut cluster = TestCluster::new(6, 3);
    let mut web = FollowedImages::new("default", None).service();
    web.rollout.progress_deadline_ms = Some(SLOW_PULL_MS / 2);
    cluster.deploy(APP, vec![("web", web.clone())]);
    cluster.run(20_000);

    web.image = SLOW_IMAGE.into();
    cluster.deploy(APP, vec![("web", web)]);
    cluster.run(SLOW_PULL_MS * 2 / 3);

    let reason = cluster.view(0).rollouts(APP).unwrap().remove(0).reason.unwrap_or_default();
    assert!(is_pull_failure(&reason), "{reason}");
}
