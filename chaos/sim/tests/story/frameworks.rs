//! Tests frameworks: random faults in many seeds, and the rules for groups, gangs, epochs, expiry and partitions.

use std::sync::Arc;

use rialto_protocol::api::FrameworkEvent;
use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::framework::{Call, Cause, GroupRequest, NamedTask, Outcome, Preference, Refusal, TaskState};
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::{Resources, ServiceSpec};
use rialto_protocol::wire::Message;
use rialto_sim::InjectedBug;
use rialto_sim::frameworks::run;
use rialto_sim::invariants::FRAMEWORKS;
use rialto_sim::test_cluster::{TestCluster, service};

use super::dormancy::solicitations;

fn check_seeds(seeds: impl Iterator<Item = u64>, trace: bool) {
    let failure = |seed| run(seed, None, trace).first().map(|violation| format!("SEED={seed}: {violation:?}"));
    let failures = seeds.filter_map(failure).inspect(|failure| println!("{failure}")).count();
    assert_eq!(failures, 0);
}

#[test]
fn no_task_is_lost_left_behind_or_started_twice_under_random_faults() {
    // Seed 82 delays the copy of a repeated submission until its tasks are acknowledged.
    check_seeds((1..=rialto_test_support::quick_or_full(8, 24)).chain([82]), false);
}

/// `SEED=n` replays one seed with a trace, and `SEEDS=a..b` runs a range.
#[test]
#[ignore = "slow"]
fn the_guarantees_hold_in_many_seeds() {
    check_seeds(rialto_test_support::seeds(500), std::env::var_os("SEED").is_some());
}

#[test]
fn injected_bugs_break_the_guarantees() {
    for (bug, first_seed) in [(BrainBug::ActUnconfirmed, 13u64), (BrainBug::MergeUnconfirmed, 23)] {
        let is_caught =
            |seed: &u64| run(*seed, Some(InjectedBug::Brain(bug)), false).iter().any(|one| one.promise == FRAMEWORKS);
        let seed = (first_seed..first_seed + 90).filter(|seed| !seed.is_multiple_of(3)).find(is_caught);
        assert!(seed.is_some(), "{bug:?}");
    }
}

fn call(cluster: &mut TestCluster, call: Call) -> Outcome {
    match cluster.world.call(cluster.at, Request::Framework { name: "jobs".into(), call }) {
        Some(Ok(Reply::Framework(outcome))) => outcome,
        other => panic!("{other:?}"),
    }
}

fn accepted(cluster: &mut TestCluster, request: Call) -> (u64, Vec<String>) {
    match call(cluster, request) {
        Outcome::Accepted { epoch, workers, .. } => (epoch, workers),
        other => panic!("{other:?}"),
    }
}

fn open(cluster: &mut TestCluster, failover_ms: u64) -> u64 {
    accepted(cluster, Call::Open { failover_ms, priority: None, epoch: None, driver: None }).0
}

fn group(epoch: u64, want: u32, cpu_millis: u64, gang: bool, remove: &[&str]) -> Call {
    let mut request = GroupRequest::default();
    (request.epoch, request.want, request.gang) = (epoch, want, Some(gang));
    request.template = Some(Arc::new(service(0, cpu_millis)));
    request.remove = remove.iter().map(|id| id.to_string()).collect();
    Call::Group { name: "w".into(), request }
}

fn task(id: &str, command: &str) -> NamedTask {
    let mut task = NamedTask::default();
    (task.id, task.template, task.command) = (id.into(), Some(Arc::new(service(0, 10))), vec![command.into()]);
    task
}

fn events(cluster: &TestCluster, id: &str) -> Vec<FrameworkEvent> {
    let page = cluster.view(cluster.at).framework_events("jobs", None, usize::MAX).unwrap();
    page.events.into_iter().filter(|event| event.id == id).collect()
}

fn leader(cluster: &TestCluster) -> usize {
    let name = cluster.view(cluster.at).framework("jobs").unwrap().summary.leader;
    cluster.world.machines.iter().position(|machine| machine.name == name).unwrap()
}

/// Runs while the framework keeps in contact with its peer.
fn stay(cluster: &mut TestCluster, seconds: u64) {
    for _ in 0..seconds {
        call(cluster, Call::Touch);
        cluster.run(1_000);
    }
}

#[test]
fn a_lower_want_cancels_only_pending_workers_and_lost_ones_are_not_replaced() {
    assert_eq!(workers_after_a_loss(None), [1, 1, 0]);
    assert_eq!(workers_after_a_loss(Some(BrainBug::KeepLostTasks)), [1, 1, 1]);
}

/// Resizes a group, loses a machine and brings it back. Returns the number of workers on each machine.
fn workers_after_a_loss(bug: Option<BrainBug>) -> Vec<usize> {
    let mut cluster = TestCluster::new(1, 3);
    let epoch = open(&mut cluster, 600_000);
    accepted(&mut cluster, group(epoch, 5, 3_000, false, &[]));
    cluster.wait("each machine runs one", 5_000, |cluster| cluster.running("jobs") == 3);
    assert_eq!(accepted(&mut cluster, group(epoch, 1, 3_000, false, &[])).1, ["w-1", "w-2", "w-3"]);
    assert_eq!(events(&cluster, "w-5").last().unwrap().cause, Some(Cause::Killed));
    assert_eq!(accepted(&mut cluster, group(epoch, 3, 3_000, false, &["w-2"])).1, ["w-1", "w-3", "w-6"]);
    stay(&mut cluster, 4);

    let victim = cluster.containers(2, "jobs")[0].spec.task.slot.clone();
    cluster.world.crash(2, false);
    stay(&mut cluster, 20);
    let end = events(&cluster, &victim).pop().unwrap();
    assert_eq!((end.state, end.cause, end.finished), (TaskState::Lost, Some(Cause::MachineLost), true));
    let leader = leader(&cluster);
    bug.into_iter().for_each(|bug| cluster.world.machines[leader].brain.as_mut().unwrap().plant(bug));
    cluster.world.start(2);
    stay(&mut cluster, 15);
    cluster.by_machine("jobs")
}

#[test]
fn workers_that_fit_nowhere_are_dormant_until_their_number_or_the_room_changes() {
    let mut cluster = TestCluster::new(1, 3);
    cluster.deploy("blocker", vec![("web", service(3, 3_000))]);
    cluster.wait("a large task on each machine", 10_000, |cluster| cluster.running("blocker") == 3);
    let epoch = open(&mut cluster, 600_000);
    accepted(&mut cluster, group(epoch, 2, 3_000, false, &[]));
    cluster.run(15_000);
    assert_eq!(solicitations(&mut cluster, 40_000), 0);

    let pending = |cluster: &TestCluster| cluster.view(0).share_of("default").unwrap().pending_tasks;
    assert_eq!(pending(&cluster), 2);
    accepted(&mut cluster, group(epoch, 3, 3_000, false, &[]));
    cluster.wait("the queue to show the third worker", 10_000, |cluster| pending(cluster) == 3);
    cluster.run(15_000);
    assert_eq!(solicitations(&mut cluster, 20_000), 0);

    cluster.scale("blocker", 0);
    cluster.wait("all workers", 15_000, |cluster| cluster.running("jobs") == 3);
}

#[test]
fn a_gang_starts_whole_and_knows_its_members() {
    let mut cluster = TestCluster::new(2, 3);
    cluster.deploy("blocker", vec![("web", service(1, 3_000))]);
    cluster.run(2_000);
    let epoch = open(&mut cluster, 600_000);
    accepted(&mut cluster, group(epoch, 3, 3_000, true, &[]));
    cluster.run(5_000);
    assert_eq!(cluster.running("jobs"), 0);
    cluster.scale("blocker", 0);
    cluster.wait("the gang runs", 20_000, |cluster| cluster.running("jobs") == 3);
    for machine in 0..3 {
        let variables = &cluster.containers(machine, "jobs")[0].spec.environment;
        let addresses: Vec<&str> = variables["RIALTO_GANG_ADDRESSES"].split(',').collect();
        assert_eq!((addresses.len(), variables["RIALTO_GANG_SIZE"].as_str()), (3, "3"));
        assert_eq!(addresses[variables["RIALTO_GANG_RANK"].parse::<usize>().unwrap()], variables["RIALTO_ADDRESS"]);
    }
}

#[test]
fn preemption_and_drains_are_announced_before_the_signal() {
    let mut cluster = TestCluster::new(3, 2);
    let epoch = open(&mut cluster, 600_000);
    accepted(&mut cluster, group(epoch, 2, 3_000, false, &[]));
    cluster.wait("both run", 5_000, |cluster| cluster.running("jobs") == 2);
    cluster.deploy("urgent", vec![("web", ServiceSpec { priority: 50, ..service(1, 3_000) })]);
    let stopping = |cluster: &TestCluster| {
        let all = ["w-1", "w-2"].into_iter().flat_map(|id| events(cluster, id));
        all.filter(|event| (event.state, event.cause) == (TaskState::Stopping, Some(Cause::Preempted))).count()
    };
    cluster.wait("the preemption is announced", 5_000, |cluster| stopping(cluster) == 1);
    assert_eq!(cluster.running("jobs"), 2);
    cluster.run(4_000);
    let other = cluster.by_machine("jobs").iter().position(|count| *count == 1).unwrap();
    cluster.world.call(other, Request::Drain { on: true }).unwrap().unwrap();
    cluster.wait("the drain is announced", 10_000, |cluster| stopping(cluster) == 2);
    assert_eq!(cluster.running("jobs"), 1);
    cluster.run(4_000);
    for id in ["w-1", "w-2"] {
        assert_eq!(events(&cluster, id).pop().map(|end| (end.state, end.finished)), Some((TaskState::Preempted, true)));
    }
}

#[test]
fn a_deployer_cannot_run_its_command_with_a_template_of_a_higher_role() {
    let mut cluster = TestCluster::new(9, 1);
    let epoch = open(&mut cluster, 600_000);
    let mut request = GroupRequest::default();
    (request.epoch, request.template) =
        (epoch, Some(Arc::new(ServiceSpec { api: Some(Role::Admin), ..service(0, 10) })));
    accepted(&mut cluster, Call::Group { name: "w".into(), request });
    let mut task = task("a", "true");
    (task.template, task.group) = (None, Some("w".into()));
    let request = Box::new(Request::Framework { name: "jobs".into(), call: Call::Submit { epoch, tasks: vec![task] } });
    let reply = cluster.world.call(0, Request::Scoped { scope: Scope::new("default", "ada", Role::Deployer), request });
    assert!(matches!(reply, Some(Ok(Reply::Framework(Outcome::Refused(Refusal::Denied(_)))))), "{reply:?}");
}

#[test]
fn a_task_runs_on_the_machine_that_it_prefers() {
    let mut cluster = TestCluster::new(4, 12);
    let epoch = open(&mut cluster, 600_000);
    for machine in [11, 11, 11, 4] {
        let (mut prefer, before) = (Preference::default(), cluster.by_machine("jobs")[machine]);
        prefer.machines = vec![cluster.world.machines[machine].name.clone()];
        let mut task = task(&format!("t{}", cluster.running("jobs")), "forever");
        task.prefer = Some(prefer);
        accepted(&mut cluster, Call::Submit { epoch, tasks: vec![task] });
        cluster.wait("it runs there", 2_000, |cluster| cluster.by_machine("jobs")[machine] == before + 1);
    }
}

#[test]
fn tasks_outlive_their_framework_for_the_failover_timeout() {
    let mut cluster = TestCluster::new(5, 3);
    let old = open(&mut cluster, 10_000);
    accepted(&mut cluster, group(old, 2, 10, false, &[]));
    cluster.run(8_000);
    cluster.at = 1;
    let new = open(&mut cluster, 10_000);
    for at in 0..3 {
        cluster.at = at;
        let refusal = Refusal::StaleEpoch { given: old, current: new };
        assert_eq!(call(&mut cluster, group(old, 0, 10, false, &[])), Outcome::Refused(refusal));
    }
    stay(&mut cluster, 30);
    cluster.run(8_000);
    assert_eq!(cluster.running("jobs"), 2);
    cluster.wait("the framework expires", 8_000, |cluster| cluster.all().is_empty());
    assert!(matches!(call(&mut cluster, group(new, 1, 10, false, &[])), Outcome::Refused(Refusal::NotFound(_))));
    assert!(open(&mut cluster, 10_000) > new);
}

#[test]
fn a_leader_that_is_cut_off_does_not_close_its_framework() {
    for (bug, survives) in [(None, true), (Some(BrainBug::ExpireWhenCutOff), false)] {
        let mut cluster = TestCluster::new(6, 3);
        let epoch = open(&mut cluster, 2_000);
        accepted(&mut cluster, group(epoch, 3, 3_000, false, &[]));
        stay(&mut cluster, 2);
        let alone = leader(&cluster);
        bug.into_iter().for_each(|bug| cluster.world.machines[alone].brain.as_mut().unwrap().plant(bug));
        cluster.at = (alone + 1) % 3;
        cluster.cut_off(alone);
        stay(&mut cluster, 120);
        assert_eq!(cluster.containers(alone, "jobs").len() == 1, survives);
        cluster.world.network.mend_all();
        stay(&mut cluster, 20);
        assert_eq!(cluster.view(alone).framework("jobs").is_ok(), survives);
        assert_eq!(cluster.running("jobs"), if survives { 2 } else { 0 });
    }
}

#[test]
fn the_highest_epoch_wins_after_a_partition_and_one_copy_of_an_id_stays() {
    let mut cluster = TestCluster::new(7, 3);
    open(&mut cluster, 600_000);
    cluster.run(1_000);
    cluster.cut_off(2);
    cluster.run(15_000);
    let mut epochs = Vec::new();
    for (at, own) in [(0, "left"), (2, "right")] {
        cluster.at = at;
        epochs.push(open(&mut cluster, 600_000));
        let tasks = vec![task("both", "forever"), task(own, "forever")];
        accepted(&mut cluster, Call::Submit { epoch: epochs[epochs.len() - 1], tasks });
        cluster.run(5_000);
    }
    assert_eq!(cluster.running("jobs"), 4, "no call needs a quorum");
    cluster.world.network.mend_all();
    cluster.run(30_000);
    assert_eq!(cluster.running("jobs"), 3);
    for at in 0..3 {
        cluster.at = at;
        assert_eq!(cluster.view(at).framework("jobs").unwrap().summary.epoch, epochs[1]);
        let both = events(&cluster, "both");
        assert!(both.iter().any(|event| event.duplicate) && !both.iter().any(|event| event.finished), "{both:?}");
    }
}

#[test]
fn one_copy_of_an_id_stays_when_two_leaders_merge_at_the_same_time() {
    for seed in 1..=6 {
        let mut cluster = TestCluster::new(seed, 3);
        let epoch = open(&mut cluster, 600_000);
        cluster.run(1_000);
        let first = leader(&cluster);
        let (left, right) = ((first + 1) % 3, (first + 2) % 3);
        cluster.cut_off(right);
        cluster.at = first;
        accepted(&mut cluster, Call::Submit { epoch, tasks: vec![task("both", "forever")] });
        cluster.run(1_000);
        cluster.world.crash(first, false);
        // The restart gives the left leader the higher term.
        cluster.at = left;
        stay(&mut cluster, 8);
        cluster.world.crash(left, false);
        cluster.world.start(left);
        stay(&mut cluster, 8);
        cluster.at = right;
        let epoch = open(&mut cluster, 600_000);
        accepted(&mut cluster, Call::Submit { epoch, tasks: vec![task("both", "forever")] });
        // The right leader merges the first stream, while the left one merges the right stream.
        cluster.run(1_000);
        cluster.world.network.mend_all();
        cluster.run(10_000);
        cluster.world.start(first);
        cluster.run(10_000);
        assert_eq!(cluster.running("jobs"), 1, "SEED={seed}: {:?}", events(&cluster, "both"));
    }
}

/// Cuts the leader and one other peer off until the rest have their own leader. `promise` gets the pair and a call that
/// submits a task, and kills the leader. The leader returns long before the other peer. The task must still exist then.
fn assert_promise_is_kept(promise: impl Fn(&mut TestCluster, (usize, usize), Call)) {
    let mut cluster = TestCluster::new(10, 5);
    let epoch = open(&mut cluster, 600_000);
    cluster.run(1_000);
    let old = leader(&cluster);
    let other = (old + 1) % 5;
    for rest in (2..5).map(|step| (old + step) % 5) {
        for one in [old, other] {
            cluster.world.network.cut(one, rest);
            cluster.world.network.cut(rest, one);
        }
    }
    cluster.world.notice_cuts();
    cluster.run(15_000);
    // The task fits nowhere, so no placement follows its submission in the journal.
    let mut task = task("a", "true");
    task.template = Some(Arc::new(service(0, 100_000)));
    promise(&mut cluster, (old, other), Call::Submit { epoch, tasks: vec![task] });

    cluster.world.network.mend_all();
    cluster.cut_off(other);
    cluster.world.start(old);
    cluster.run(60_000);
    cluster.at = old;
    assert_eq!(events(&cluster, "a"), [], "the leader's records do not state that it was confirmed");
    cluster.world.network.mend_all();
    cluster.run(10_000);
    for at in 0..5 {
        cluster.at = at;
        assert_eq!(events(&cluster, "a").len(), 1, "m{at}");
    }
    let mut records = cluster.world.machines[other].disk.records.iter();
    assert!(
        !records.any(|((_, key), one)| key.kind.name() == "receipt" && one.record.value.is_some()),
        "a receipt is left"
    );
}

#[test]
fn an_accepted_task_survives_a_leader_that_crashes_right_after_its_response_in_a_partition() {
    for restarts in [false, true] {
        assert_promise_is_kept(|cluster, (leader, keeper), submit| {
            cluster.at = leader;
            accepted(cluster, submit);
            cluster.world.crash(leader, true);
            if restarts {
                cluster.world.crash(keeper, true);
                cluster.world.start(keeper);
            }
        });
    }
}

#[test]
fn a_task_that_a_peer_has_shown_survives_although_its_leader_got_no_confirmation() {
    assert_promise_is_kept(|cluster, (leader, reader), submit| {
        cluster.at = reader;
        call(cluster, Call::Touch);
        cluster.world.ask(leader, 0, Request::Framework { name: "jobs".into(), call: submit });
        cluster.lose(|message| matches!(message, Message::Keep { .. }));
        cluster.wait("the peer shows the task", 150, |cluster| !events(cluster, "a").is_empty());
        cluster.world.crash(leader, true);
    });
}

#[test]
fn the_ledger_stays_level_and_a_closed_framework_is_deleted() {
    let mut cluster = TestCluster::with_capacity(8, 3, &Resources::of(100_000, 1 << 40));
    cluster.world.forget_after_ms = 120_000;
    for machine in 0..3 {
        cluster.world.crash(machine, false);
        cluster.world.start(machine);
    }
    cluster.run(10_000);
    let epoch = open(&mut cluster, 600_000);
    let (first, mut held) = (cluster.view(0).framework("jobs").unwrap().summary.cursor, Vec::new());
    for round in 0..60 {
        let mut tasks: Vec<NamedTask> = (0..50).map(|n| task(&format!("r{round}-{n}"), "true")).collect();
        tasks.iter_mut().for_each(|task| drop(task.labels.insert("padding".into(), "x".repeat(700))));
        accepted(&mut cluster, Call::Submit { epoch, tasks });
        cluster.run(1_000);
        let summary = cluster.view(0).framework("jobs").unwrap().summary;
        assert_eq!(summary.counts.get("exited"), Some(&50), "{summary:?}");
        accepted(&mut cluster, Call::Ack { epoch, cursor: summary.cursor });
        held.push(cluster.world.machines[1].brain.as_ref().unwrap().held());
    }
    let peak = |some: &[(u64, u64)]| some.iter().fold((0, 0), |peak, one| (one.0.max(peak.0), one.1.max(peak.1)));
    let (early, late) = (peak(&held[..30]), peak(&held[30..]));
    assert!(late.0 < early.0 * 5 / 4 && late.1 < early.1 * 5 / 4, "{early:?}, {late:?}");
    assert_eq!(cluster.view(1).framework_events("jobs", Some(&first), 1), Err(Refusal::CursorTooOld));

    accepted(&mut cluster, Call::Close { epoch: Some(epoch) });
    cluster.run(240_000);
    for at in 0..3 {
        assert!(matches!(cluster.view(at).framework_events("jobs", None, 1), Err(Refusal::NotFound(_))));
        let (_, bytes) = cluster.world.machines[at].brain.as_ref().unwrap().held();
        assert!(bytes < late.1 / 4, "{bytes} bytes are left of {late:?}");
    }
}
