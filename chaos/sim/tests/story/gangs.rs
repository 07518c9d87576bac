//! Tests the variables of a gang's tasks, gangs that restart together, and how gangs end.

use std::collections::BTreeMap;

use rialto_protocol::api::JobState;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::base::injected_bug::GangBug;
use rialto_protocol::model::gang::EndsWith;
use rialto_protocol::model::{Condition, NetworkMode, Restart, ServiceSpec, TaskSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::wire::Message;
use rialto_sim::executor::Phase;
use rialto_sim::gangs::{restarting_together, run, run_with};
use rialto_sim::invariants::GANG_ROUNDS;
use rialto_sim::test_cluster::{TestCluster, service};

use super::disruption_budgets::{check_seeds, check_seeds_of_environment};

const APP: &str = "train";

/// The running members of `work` by slot, each with its machine.
fn members(cluster: &TestCluster) -> BTreeMap<u32, (usize, ClaimId, TaskSpec)> {
    let mut members = BTreeMap::new();
    for (at, machine) in cluster.world.machines.iter().enumerate() {
        for (claim, one) in &machine.executor.live {
            if one.spec.task.service == "work" && one.phase == Phase::Running {
                members.insert(one.spec.task.slot.parse().unwrap(), (at, *claim, TaskSpec::clone(&one.spec)));
            }
        }
    }
    members
}

fn exit(cluster: &mut TestCluster, slot: u32, code: i32) {
    let (at, claim, _) = members(cluster)[&slot];
    cluster.world.exit_task(at, claim, code);
}

/// Waits until `size` members run with this attempt number, and checks their variables.
fn await_round(cluster: &mut TestCluster, attempt: u32, size: usize) {
    cluster.wait("the round", 60_000, |cluster| {
        members(cluster).values().map(|(.., spec)| spec.attempt).eq(vec![attempt; size])
    });
    (1..=size as u32).for_each(|slot| assert_knows_the_others(cluster, slot));
}

fn assert_knows_the_others(cluster: &TestCluster, slot: u32) {
    let members = members(cluster);
    let addresses: Vec<&str> = members.values().map(|(.., spec)| spec.environment["RIALTO_ADDRESS"].as_str()).collect();
    let variables = ["RANK", "SIZE", "FIRST_ADDRESS", "ADDRESSES"];
    assert_eq!(
        variables.map(|name| members[&slot].2.environment[&format!("RIALTO_GANG_{name}")].clone()),
        [(slot - 1).to_string(), members.len().to_string(), addresses[0].to_string(), addresses.join(",")]
    );
}

/// Three tasks, of which a machine fits one.
fn job(retries: Option<u32>) -> ServiceSpec {
    let mut job = ServiceSpec { restart: Restart::No, lost_after_ms: Some(2_000), ..service(3, 3_000) };
    job.batch.retries = retries;
    restarting_together(job)
}

/// The exit codes of the slots that are finished for good.
fn results(cluster: &TestCluster) -> Vec<Option<i32>> {
    let rows = cluster.view(cluster.at).tasks(&TaskFilter::default());
    rows.iter().filter(|row| row.done && row.service == "work").map(|row| row.exit_code).collect()
}

#[test]
fn members_and_their_replacements_know_the_gang() {
    for network_mode in [NetworkMode::default(), NetworkMode::Host] {
        let mut cluster = TestCluster::new(1, 3);
        cluster.deploy(APP, vec![("work", ServiceSpec { gang: true, network_mode, ..service(3, 3_000) })]);
        await_round(&mut cluster, 1, 3);
        for slot in [2, 1] {
            exit(&mut cluster, slot, 1);
            cluster.wait("the replacement", 10_000, |cluster| members(cluster).len() == 3);
            assert_knows_the_others(&cluster, slot);
        }
        assert_eq!(members(&cluster)[&3].2.attempt, 1, "the other members keep running");
    }
}

#[test]
fn a_member_that_starts_after_another_has_succeeded_gets_the_same_addresses() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.deploy(APP, vec![("work", job(None))]);
    cluster.lose(|message| matches!(message, Message::Framework(_)));
    cluster.wait("the members that got their start command", 1_000, |cluster| members(cluster).len() == 2);
    let (slot, (.., first)) = members(&cluster).pop_first().unwrap();
    exit(&mut cluster, slot, 0);
    cluster.run(5_000);
    let lists = members(&cluster).into_values().map(|(.., spec)| spec.environment["RIALTO_GANG_ADDRESSES"].clone());
    assert_eq!(lists.collect::<Vec<_>>(), vec![first.environment["RIALTO_GANG_ADDRESSES"].clone(); 2]);
}

#[test]
fn a_failed_round_uses_one_retry() {
    let mut cluster = TestCluster::new(2, 3);
    cluster.deploy(APP, vec![("work", job(Some(2)))]);
    await_round(&mut cluster, 1, 3);
    (1..=3).for_each(|slot| exit(&mut cluster, slot, 1));
    await_round(&mut cluster, 2, 3);
    exit(&mut cluster, 1, 1);
    await_round(&mut cluster, 3, 3);
    exit(&mut cluster, 2, 7);
    cluster.wait("the failure", 10_000, |cluster| results(cluster).len() == 3);
    assert_eq!(results(&cluster)[1], Some(7));
    cluster.run(10_000);
    assert_eq!(cluster.all().get(APP), None);
}

#[test]
fn a_job_succeeds_only_in_one_round() {
    let mut cluster = TestCluster::new(3, 3);
    let depends_on = [("work".to_string(), Condition::ServiceCompletedSuccessfully)].into();
    cluster.deploy(APP, vec![("work", job(Some(1))), ("after", ServiceSpec { depends_on, ..service(1, 1) })]);
    await_round(&mut cluster, 1, 3);
    exit(&mut cluster, 1, 0);
    cluster.run(5_000);
    assert_eq!(members(&cluster).len(), 2, "a success stops no other member");
    exit(&mut cluster, 2, 1);
    await_round(&mut cluster, 2, 3);
    (2..=3).for_each(|slot| exit(&mut cluster, slot, 0));
    cluster.run(5_000);
    assert_eq!((cluster.running(APP), results(&cluster)), (1, Vec::new()), "each slot has succeeded, but not together");
    exit(&mut cluster, 1, 0);
    cluster.wait("the dependent", 10_000, |cluster| results(cluster) == [Some(0); 3] && cluster.running(APP) == 1);
    assert!(members(&cluster).is_empty());
}

#[test]
fn a_gang_that_cannot_succeed_ends_and_starts_again_as_a_whole() {
    let with_retries = |retries: u32| {
        let mut work = ServiceSpec { gang: true, restart: Restart::No, ..service(3, 3_000) };
        work.batch.retries = Some(retries);
        vec![("work", work)]
    };
    let mut cluster = TestCluster::new(8, 3);
    cluster.deploy(APP, with_retries(1));
    await_round(&mut cluster, 1, 3);

    exit(&mut cluster, 2, 3);
    cluster.wait("the retry", 10_000, |cluster| members(cluster).get(&2).is_some_and(|member| member.2.attempt == 2));
    assert_eq!(cluster.starts(APP), 4, "the others go on while a retry is left");

    exit(&mut cluster, 2, 3);
    cluster.wait("the end", 20_000, |cluster| results(cluster).len() == 3 && !cluster.all().contains_key(APP));
    cluster.run(10_000);
    assert_eq!((results(&cluster)[1], cluster.starts(APP)), (Some(3), 4));
    let findings = cluster.view(0).findings();
    let failure = findings.iter().find(|finding| finding.kind == "job_failed");
    assert!(format!("{failure:?}").contains("train.work.2"), "{findings:?}");
    let failed = cluster.view(0).runs_named("train.work").remove(0);
    assert_eq!((failed.state, failed.reason.as_deref()), (JobState::Failed, Some("train.work.2: exit code 3")));

    cluster.deploy(APP, with_retries(5));
    cluster.wait("the whole gang", 30_000, |cluster| members(cluster).len() == 3);
    (1..=3).for_each(|slot| assert_knows_the_others(&cluster, slot));
}

#[test]
fn the_exit_of_the_first_member_can_be_the_result() {
    for code in [0, 7] {
        let mut work = ServiceSpec { gang: true, restart: Restart::No, ..service(3, 3_000) };
        let mut options = work.container.options().clone();
        options.ends_with = EndsWith::First;
        work.container.set_options(options);
        let depends_on = [("work".to_string(), Condition::ServiceCompletedSuccessfully)].into();

        let mut cluster = TestCluster::new(9, 3);
        cluster.deploy(APP, vec![("work", work), ("after", ServiceSpec { depends_on, ..service(1, 1) })]);
        await_round(&mut cluster, 1, 3);
        exit(&mut cluster, 1, code);
        cluster.wait("the end", 20_000, |cluster| results(cluster).len() == 3 && members(cluster).is_empty());
        cluster.run(10_000);

        let has_failed = cluster.view(0).findings().iter().any(|finding| finding.kind == "job_failed");
        assert_eq!((results(&cluster)[0], has_failed), (Some(code), code != 0));
        assert_eq!(results(&cluster) == [Some(0); 3], code == 0);
        let expected = if code == 0 { JobState::Succeeded } else { JobState::Failed };
        assert_eq!(cluster.view(0).runs_named("train.work")[0].state, expected);
        assert_eq!(cluster.running(APP), usize::from(code == 0), "the dependent starts only after a success");
    }
}

#[test]
fn a_lost_machine_restarts_the_gang_without_a_retry() {
    let mut cluster = TestCluster::new(4, 5);
    cluster.deploy(APP, vec![("work", job(None))]);
    await_round(&mut cluster, 1, 3);
    let lost = members(&cluster)[&1].0;
    cluster.at = (lost + 1) % 5;
    cluster.world.crash(lost, true);
    // The other members often notice the loss before the cluster does.
    exit(&mut cluster, 2, 1);
    await_round(&mut cluster, 2, 3);
}

#[test]
fn a_member_that_returns_from_a_partition_does_not_join_the_next_round() {
    let mut cluster = TestCluster::new(5, 5);
    cluster.deploy(APP, vec![("work", ServiceSpec { restart: Restart::Always, ..job(None) })]);
    await_round(&mut cluster, 1, 3);
    let away = members(&cluster)[&3].0;
    cluster.cut_off(away);
    cluster.wait("the next round beside the lost member", 60_000, |cluster| cluster.running(APP) == 4);
    cluster.world.network.mend_all();
    cluster.run(30_000);
    assert_eq!(cluster.running(APP), 3);
    await_round(&mut cluster, 2, 3);
}

#[test]
fn preemption_and_a_new_size_restart_the_gang_without_a_retry() {
    let mut cluster = TestCluster::new(6, 3);
    cluster.deploy(APP, vec![("work", job(None))]);
    await_round(&mut cluster, 1, 3);
    cluster.deploy("urgent", vec![("main", ServiceSpec { priority: 100, ..service(1, 3_000) })]);
    cluster.wait("the whole gang to stop", 20_000, |cluster| {
        cluster.running("urgent") == 1 && !cluster.all().contains_key(APP)
    });
    cluster.scale("urgent", 0);
    await_round(&mut cluster, 2, 3);
    for (attempt, size) in [(3, 2), (4, 3)] {
        cluster.world.promises.gangs.expect(APP, "work", size);
        cluster.scale(APP, size);
        await_round(&mut cluster, attempt, size as usize);
    }
}

#[test]
fn a_gang_that_keeps_failing_backs_off() {
    let mut cluster = TestCluster::new(7, 3);
    let failing = ServiceSpec { restart: Restart::Always, command: vec!["false".into()], ..job(None) };
    cluster.deploy(APP, vec![("work", failing)]);
    cluster.run(30_000);
    let attempts = cluster.view(0).tasks(&TaskFilter::default()).iter().map(|row| row.attempt).max();
    assert!(attempts.is_some_and(|attempts| (5..=10).contains(&attempts)), "{attempts:?}");
}

#[test]
fn a_gang_is_whole_after_random_faults() {
    check_seeds(run, 1..=8, false);
    assert!((1..=8).any(|seed| run_with(seed, GangBug::KeepSurvivors).iter().any(|one| one.promise == GANG_ROUNDS)));
}

#[test]
#[ignore = "slow"]
fn a_gang_is_whole_in_many_seeds() {
    check_seeds_of_environment(run);
}
