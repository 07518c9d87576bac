//! Tests notifications: the incidents that a cluster's view yields, and their delivery while senders fail.

use std::collections::{BTreeMap, BTreeSet};

use rialto_operations::findings::RouteWatch;
use rialto_operations::forecast::{self, Answer, ForecastSetting, Job, Mode};
use rialto_operations::notify::NotifyState::{Firing, Resolved};
use rialto_operations::notify::{DiskLevel, NotifyEvent, NotifyKind, NotifyState, Target, orphaned_secrets, rows};
use rialto_operations::sources::{Source, Status};
use rialto_protocol::Now;
use rialto_protocol::api::TokenBody;
use rialto_protocol::base::ids::{KeyId, TokenId};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::Role;
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::secret::Secret;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::model::token::Authority;
use rialto_protocol::model::{FailureAction, Pace, Restart, RolloutPolicy, ServiceSpec};
use rialto_sim::duties::notifications::{Notifications, add_target};
use rialto_sim::routes::routed;
use rialto_sim::test_cluster::{TestCluster, service};

use super::mirrors::{DATA, db, holder};

/// A cluster whose peers each run a notifier, and the receiver of all targets.
struct Story {
    cluster: TestCluster,
    driver: Notifications,
}

impl Story {
    /// The cluster's target is named `all`, and a namespace's like the namespace.
    fn new(seed: u64, machines: usize, namespaces: &[&str]) -> Self {
        let mut cluster = TestCluster::new(seed, machines);
        namespaces.iter().for_each(|namespace| cluster.set_quota(namespace, Quota::default()));
        for scope in namespaces.iter().copied().chain([CLUSTER]) {
            add_target(&mut cluster.world, 0, scope, if scope == CLUSTER { "all" } else { scope }, seed);
        }
        let mut story = Self { driver: Notifications::new(&cluster.world, None), cluster };
        story.run(24);
        story
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / 2 {
            self.cluster.run(2_000);
            self.driver.drive(&mut self.cluster.world);
        }
    }

    fn crash(&mut self, at: usize) {
        self.cluster.world.crash(at, true);
    }

    fn name(&self, at: usize) -> String {
        self.cluster.view(self.live()).name_of(&self.cluster.world.machines[at].id)
    }

    fn live(&self) -> usize {
        self.cluster.world.machines.iter().position(|machine| machine.brain.is_some()).unwrap()
    }

    /// The sender of the cluster's target.
    fn sender(&self) -> usize {
        let sender = rows(&self.cluster.view(self.live()), |scope| scope == CLUSTER).targets[0].sender.clone();
        (0..self.driver.facts.len()).find(|at| Some(self.name(*at)) == sender).unwrap()
    }

    fn events(&self, target: &str) -> Vec<&NotifyEvent> {
        self.driver
            .received
            .iter()
            .filter(|message| message.target == target)
            .flat_map(|message| &message.events)
            .collect()
    }

    /// Takes the events of a target, as `STATE KIND SUBJECT`.
    fn take(&mut self, target: &str) -> Vec<String> {
        let line = |event: &NotifyEvent| format!("{:?} {} {}", event.state, event.kind, event.subject);
        let mut lines: Vec<String> = self.events(target).into_iter().map(line).collect();
        self.driver.received.retain(|message| message.target != target);
        lines.sort();
        lines
    }
}

#[test]
fn the_death_of_the_sender_is_one_message_within_thirty_seconds() {
    let mut story = Story::new(1, 5, &[]);
    let first = story.sender();
    let name = story.name(first);
    story.crash(first);
    story.run(30);
    assert_eq!(story.take("all"), [format!("Firing machine_down {name}")]);

    // Neither a short restart of the next sender nor the removal of its journal repeats the message.
    let second = story.sender();
    story.crash(second);
    story.run(4);
    story.cluster.world.start(second);
    story.run(40);
    let peer = story.cluster.world.machines[second].id;
    story.crash(second);
    let at = story.live();
    story.cluster.world.call(at, Request::Depart { peer, force: true, last: None }).unwrap().unwrap();
    story.run(40);
    assert!(story.driver.received.is_empty(), "{:?}", story.driver.received);

    story.cluster.world.start(first);
    story.run(60);
    assert_eq!(story.take("all"), [format!("Resolved machine_down {name}")]);
}

#[test]
fn a_sender_that_dies_before_it_reports_a_delivery_causes_a_repetition_with_the_same_id() {
    let mut story = Story::new(2, 5, &[]);
    let sender = story.sender();
    story.crash((sender + 1) % 5);
    while story.driver.received.is_empty() {
        story.run(2);
        assert!(story.cluster.world.now_ms() < 300_000);
    }
    story.crash(sender);
    story.run(50);
    let events = story.events("all");
    assert_eq!((events.len(), events.iter().filter(|event| event.id == events[0].id).count()), (3, 2), "{events:?}");
}

#[test]
fn another_machine_sends_if_the_sender_cannot_reach_the_target() {
    let mut story = Story::new(3, 3, &[]);
    let sender = story.sender();
    story.driver.offline.insert(sender);
    story.driver.facts[sender].disk = DiskLevel::Filling;
    story.run(300);
    assert_eq!(story.take("all"), [format!("Firing disk_filling {}", story.name(sender))]);
}

#[test]
fn the_last_machine_reports_the_quorum_although_it_never_voted() {
    let mut story = Story::new(4, 3, &[]);
    story.driver.facts[2].has_quorum = false;
    (0..2).for_each(|at| story.crash(at));
    story.run(40);
    assert_eq!(story.driver.received.len(), 1);
    assert_eq!(story.take("all").last().unwrap(), "Firing quorum_lost locks");

    // When all machines boot, the first waits for the others.
    story.crash(2);
    story.cluster.world.start(2);
    story.run(40);
    (0..2).for_each(|at| story.cluster.world.start(at));
    story.run(60);
    assert_eq!(Vec::from_iter(story.events("all").iter().map(|event| event.state)), [Resolved; 3]);
}

#[test]
fn every_incident_ends_and_none_is_lost_under_crashes_pauses_and_partitions() {
    for seed in 1..=6_u64 {
        let mut story = Story::new(seed, 5, &[]);
        let mut lost = BTreeSet::new();
        for round in 0..4 {
            let draw = (seed * 31 + round).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let at = if draw % 2 == 0 { story.sender() } else { (draw / 2 % 5) as usize };
            let seconds = [4, 14, 18, 44][(draw / 10 % 4) as usize];
            lost.extend((seconds == 44).then(|| story.name(at)));
            match draw / 40 % 3 {
                0 => story.crash(at),
                1 => story.cluster.cut_off(at),
                _ => story.cluster.world.pause(at, seconds * 1_000),
            }
            story.run(seconds);
            story.cluster.world.network.mend_all();
            if story.cluster.world.machines[at].brain.is_none() {
                story.cluster.world.start(at);
            }
            story.run(2 + draw / 120 % 20);
        }
        story.run(360);
        let mut incidents: BTreeMap<&str, Vec<NotifyState>> = BTreeMap::new();
        for event in story.events("all") {
            incidents.entry(&event.incident).or_default().push(event.state);
            lost.remove(&event.subject);
        }
        assert!(lost.is_empty(), "seed {seed}: nobody heard of {lost:?}");
        for states in incidents.values() {
            let count = |state| states.iter().filter(|one| **one == state).count();
            let is_brief = count(Firing) <= 2 && count(Resolved) <= 2;
            assert!(states.last() == Some(&Resolved) && is_brief, "seed {seed}: {:#?}", story.driver.received);
        }
    }
}

fn version(version: &str, restart: Restart) -> ServiceSpec {
    let (command, environment) = (vec!["version".into()], [("VERSION".to_string(), version.to_string())].into());
    ServiceSpec { command, environment, restart, drain_ms: Some(0), ..service(1, 10) }
}

#[test]
fn a_namespace_hears_of_its_own_tasks_jobs_and_machines() {
    let mut story = Story::new(5, 3, &["team", "other"]);
    let job = |command: &str| ServiceSpec { command: vec![command.into()], restart: Restart::No, ..service(1, 10) };
    story.cluster.deploy_in("team", "shop", vec![("web", version("bad", Restart::Always)), ("job", job("false"))]);
    story.run(40);
    let expected = ["Firing job_failed shop.job", "Firing task_failing shop.web"];
    assert_eq!(story.driver.received.len(), 2, "{:?}", story.driver.received);
    assert_eq!([story.take("team"), story.take("all")], [expected; 2]);

    story.cluster.deploy_in("team", "shop", vec![("web", version("1", Restart::Always)), ("job", job("true"))]);
    story.run(40);
    assert_eq!(story.take("team"), ["Resolved job_failed shop.job", "Resolved task_failing shop.web"]);

    let at = story.cluster.by_machine("shop").iter().position(|count| *count == 1).unwrap();
    story.crash(at);
    story.run(90);
    assert_eq!(story.take("team"), [format!("Firing machine_down {}", story.name(at))]);
    assert_eq!(story.take("other"), [""; 0]);
}

#[test]
fn a_rollout_that_fails_or_is_rolled_back_is_an_incident_until_the_next_one_succeeds() {
    for failure_action in [FailureAction::Pause, FailureAction::Rollback] {
        let mut story = Story::new(6, 3, &[]);
        let rollout = RolloutPolicy { update: Some(Pace { failure_action, ..Pace::default() }), ..Default::default() };
        let mut deploy = |name: &str| {
            let web = ServiceSpec { rollout: rollout.clone(), ..version(name, Restart::Always) };
            story.cluster.deploy("shop", vec![("web", web)]);
            story.run(60);
            Vec::from_iter(story.take("all").into_iter().filter(|line| line.contains("rollout")))
        };
        assert_eq!(deploy("1"), [""; 0]);
        assert_eq!(deploy("2-bad"), ["Firing rollout_failed shop.web"], "{failure_action:?}");
        assert_eq!(deploy("3"), ["Resolved rollout_failed shop.web"], "{failure_action:?}");
    }
}

#[test]
fn the_certificate_of_a_machines_api_is_an_incident_from_its_last_quarter_until_it_is_replaced() {
    const HOUR_MS: u64 = 3_600_000;
    let mut story = Story::new(9, 3, &["team"]);
    let (now, subject) = (story.cluster.view(0).cluster_time(), format!("the API of {}", story.name(1)));
    let mut present = |start: u64, end: u64| {
        story.driver.facts[1].certificate = Some((start, end));
        story.run(40);
        assert_eq!(story.take("team"), [""; 0]);
        story.take("all")
    };
    let event = |state: &str| [format!("{state} certificate_expiring {subject}")];
    assert_eq!(present(now - 2 * HOUR_MS, now + HOUR_MS), [""; 0]);
    assert_eq!(present(now - 4 * HOUR_MS, now + HOUR_MS), event("Firing"));
    assert_eq!(present(now - 4 * HOUR_MS, now), event("Changed"));
    assert_eq!(present(now, now + HOUR_MS), event("Resolved"));
}

#[test]
fn switching_the_forecast_off_ends_its_incident_without_a_promise() {
    let mut story = Story::new(10, 3, &[]);
    let (view, mut facts) = (story.cluster.view(0), forecast::Facts::default());
    facts.voters.insert(story.cluster.world.machines[0].id);
    let answer = Answer::new(&view, 0, 0, None, Ok(Job::new(&view, facts).first_findings()));
    let report = SettingChange::report(CLUSTER, forecast::NAME, Some(&answer));
    story.cluster.world.submit(0, 0, ClientRequest::Setting(report));
    story.run(80);
    assert_eq!(story.take("all"), ["Firing forecast forecast"]);

    let off = SettingChange::set("ada", CLUSTER, forecast::MODE, &ForecastSetting::new(Mode::Off));
    story.cluster.world.submit(0, 0, ClientRequest::Setting(off));
    story.run(80);
    let events = Vec::from_iter(story.events("all").into_iter().map(|event| (event.state, &*event.text)));
    assert_eq!(events, [(Resolved, "forecast: it is off, so its risks may remain")]);
}

#[test]
fn each_failed_commit_of_a_source_is_one_event() {
    let mut story = Story::new(11, 3, &[]);
    let source = SettingChange::set("ada", "default", "shop", &Source::default());
    story.cluster.world.submit(0, 0, ClientRequest::Setting(source));
    let mut fail = |commit: &str, failure: &str| {
        let status = serde_json::json!({"failed_commit": commit, "failure": failure});
        let status: Status = serde_json::from_value(status).unwrap();
        let report = SettingChange::report("default", "shop", Some(&status));
        story.cluster.world.submit(0, 0, ClientRequest::Setting(report));
        story.run(40);
        story.take("all")
    };
    assert_eq!(fail("a1", "cannot deploy commit a1: no such image"), ["Firing source_failed shop"]);
    assert_eq!(fail("a1", "cannot deploy commit a1: timed out"), [""; 0]);
    assert_eq!(fail("b2", "cannot deploy commit b2: timed out"), ["Changed source_failed shop"]);
}

#[test]
fn a_token_is_a_trouble_in_its_last_week() {
    const DAY_MS: u64 = 86_400_000;
    let mut cluster = TestCluster::new(7, 1);
    for (number, ttl_seconds) in [(1, 30 * 86_400), (2, 3_600)] {
        let mut body = TokenBody::new("ada", Role::Viewer, vec!["default".into()]);
        body.ttl_seconds = Some(ttl_seconds);
        let (id, by) = (TokenId([number; 16]), Authority::Operator { user: "root".into() });
        cluster.world.call(0, Request::CreateToken { id, body, by }).unwrap().unwrap();
    }
    let (brain, wall) = (cluster.world.machines[0].brain.as_ref().unwrap(), cluster.view(0).cluster_time());
    let stages = |later: u64| {
        let troubles = brain.view(Now { ms: cluster.world.now_ms() + later, wall: wall + later }).troubles();
        Vec::from_iter(troubles.into_iter().map(|trouble| (trouble.namespace.unwrap(), trouble.stage)))
    };
    assert!([3_500_000, 22 * DAY_MS, 31 * DAY_MS].into_iter().all(|later| stages(later).is_empty()));
    assert_eq!([stages(24 * DAY_MS), stages(30 * DAY_MS + 1)], [[("default".to_string(), 0)], [("default".into(), 1)]]);
}

#[test]
fn the_secret_of_a_target_is_hidden_and_ends_with_its_namespace() {
    let mut cluster = TestCluster::new(8, 1);
    ["team", "other"].into_iter().for_each(|name| cluster.set_quota(name, Quota::default()));
    let names = ["team", "other", CLUSTER].map(|scope| {
        let name = Target::new(&cluster.view(0), scope, 1, NotifyKind::Webhook, String::new()).secret;
        let secret = Secret { name: name.clone(), at: 0, key: KeyId([1; 16]), sealed: Some(vec![1]) };
        cluster.world.call(0, Request::Secret { secret, anew: false }).unwrap().unwrap();
        name
    });
    assert!(cluster.view(0).secrets().is_empty() && orphaned_secrets(&cluster.view(0)).is_empty());
    cluster.world.call(0, Request::RemoveNamespace { name: "team".into() }).unwrap().unwrap();
    cluster.set_quota("team", Quota::default());
    assert_eq!(orphaned_secrets(&cluster.view(0)), names[..1]);
}

#[test]
fn a_dead_machine_is_one_message_with_its_consequences_under_it() {
    let mut story = Story::new(12, 5, &[]);
    story.cluster.deploy("shop", vec![("db", db(&[("data", 0)])), ("web", service(5, 10))]);
    story.run(20);
    let lost = holder(&story.cluster, DATA);
    story.crash(lost);
    story.run(300);
    let text = format!(
        "Problem: machine m{lost} is down\n  - Problem: shop.db has 0 of 1 task ready; see `rialto explain shop.db`"
    );
    assert_eq!(Vec::from_iter(story.driver.received.drain(..).map(|message| message.text)), [text]);
    story.cluster.world.start(lost);
    story.run(60);
    assert_eq!(story.take("all"), [format!("Resolved machine_down m{lost}"), "Resolved service_down shop.db".into()]);
}

#[test]
fn a_preempted_service_is_an_incident_until_it_runs_again() {
    let mut story = Story::new(13, 1, &[]);
    let whole = service(1, story.cluster.view(0).machines()[0].cpu_millis);
    story.cluster.deploy("shop", vec![("web", whole.clone())]);
    story.run(20);
    story.cluster.deploy("other", vec![("web", ServiceSpec { priority: 100, ..whole })]);
    story.run(56);
    assert_eq!(story.take("all"), ["Firing service_down shop.web"]);
    story.cluster.scale("other", 0);
    story.run(90);
    assert_eq!(story.take("all"), ["Resolved service_down shop.web"]);
}

#[test]
fn a_route_with_errors_is_an_incident_that_outlasts_the_daemon() {
    let mut story = Story::new(14, 3, &[]);
    story.cluster.deploy("shop", vec![("web", routed(1, 80, &[("shop.test", "/")]))]);
    story.run(10);
    let mut sample = |watch: &mut RouteWatch, successes, errors| {
        let view = story.cluster.view(1);
        let totals = [(view.routes()[0].id(), [0, successes, 0, 0, errors])].into();
        for report in watch.step(&view, story.cluster.world.machines[1].id, 0, totals) {
            story.cluster.world.submit(1, 0, ClientRequest::Setting(report));
        }
        story.run(44);
        Vec::from_iter(story.take("all").into_iter().filter(|line| line.contains("route")))
    };
    let [mut first, mut second] = [(); 2].map(|()| RouteWatch::default());
    assert_eq!(sample(&mut first, 0, 50), [""; 0]);
    assert_eq!(sample(&mut first, 0, 60), ["Firing route_errors shop.test"]);
    assert_eq!(sample(&mut second, 0, 60), [""; 0]);
    assert_eq!(sample(&mut second, 9, 60), ["Resolved route_errors shop.test"]);
}

#[test]
fn a_heartbeat_lasts_as_long_as_any_machine_and_carries_no_incident() {
    let mut story = Story::new(15, 3, &[]);
    let mut target = Target::new(&story.cluster.view(0), CLUSTER, 1, NotifyKind::Webhook, "monitor".into());
    target.heartbeat_ms = Some(20_000);
    story.cluster.world.submit(0, 0, ClientRequest::Setting(SettingChange::add("ada", CLUSTER, "pulse", &target)));
    for at in 0..3 {
        story.run(100);
        let beats = story.driver.received.iter().filter(|message| message.target == "pulse").count();
        assert!((4..=6).contains(&beats), "{beats} with {at} machines down");
        assert_eq!(story.take("pulse"), [""; 0]);
        story.crash(at);
    }
}

/// Two tasks whose health checks give `verdict` after 40 s.
fn slow(name: &str, verdict: &str) -> ServiceSpec {
    let mut web = ServiceSpec { replicas: 2, ..version(name, Restart::Always) };
    let test = Some(HealthTest::Command(vec![verdict.into(), "40000".into()]));
    web.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
    web
}

#[test]
fn a_slow_rollout_is_no_incident() {
    let mut story = Story::new(16, 3, &[]);
    for name in ["1", "2"] {
        story.cluster.deploy("shop", vec![("web", slow(name, "fit"))]);
        story.run(150);
        assert_eq!(story.take("all"), [""; 0]);
    }
}

#[test]
fn a_new_task_that_is_not_ready_yet_resolves_nothing() {
    let mut story = Story::new(17, 3, &[]);
    for name in ["1", "2"] {
        story.cluster.deploy("shop", vec![("web", ServiceSpec { replicas: 1, ..slow(name, "unfit") })]);
        story.run(150);
    }
    assert_eq!(story.take("all"), ["Firing task_failing shop.web"]);
}

#[test]
fn a_rollout_is_planned_although_the_slot_has_crashed_before() {
    let version = |version: &str| {
        let environment = [("VERSION".to_string(), version.to_string())].into();
        vec![("web", ServiceSpec { command: vec!["version".into()], environment, ..service(2, 100) })]
    };
    let mut cluster = TestCluster::new(1, 3);
    for earlier in ["bad", "1"] {
        cluster.deploy("shop", version(earlier));
        cluster.run(60_000);
    }
    cluster.deploy("shop", version("2"));
    let mut planned = BTreeSet::new();
    for _ in 0..1_000 {
        cluster.run(10);
        let findings = cluster.view(0).findings();
        planned.extend(findings.iter().filter(|one| one.kind == "service_down").map(|one| one.is_planned));
    }
    assert_eq!(planned, [true].into());
}
