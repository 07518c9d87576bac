use std::sync::Arc;

use super::*;
use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::ledger::index::ClaimEntry;
use crate::ledger::results::{Fields, Note};
use crate::model::health::{HealthCheck, HealthTest};
use crate::model::port_report::{PortReport, PortState};
use crate::model::rollout::Phase;
use crate::model::{AppSpec, Claim, ClaimState, Health, PortSpec, Restart, RolloutRequest};

/// The time of the change. All clocks agree.
const ASKED: u64 = 1_000_000;

/// An app whose service `web` has just got a new revision.
struct Scene {
    document: Document,
    request: Request,
    claims: Slots,
    none: Slots,
    progress: Option<Progress>,
    census: PortCensus,
    now_ms: u64,
}

impl Facts for Scene {
    fn claims(&self, service: &str) -> &Slots {
        if service == "web" { &self.claims } else { &self.none }
    }

    fn slots(&self, _: &str, spec: &ServiceSpec) -> Vec<String> {
        graph::own_slots(spec)
    }

    fn progress(&self, _: &str) -> Option<Progress> {
        self.progress.clone()
    }

    fn obstacle(&self, _: &str) -> Option<String> {
        Some("no room".into())
    }

    fn state(&self, _: &PeerId) -> State {
        State::Alive
    }

    fn clock(&self, _: &PeerId) -> u64 {
        ASKED + self.now_ms
    }

    fn port_census(&self, _: &HostPorts, _: Option<&BTreeSet<PeerId>>) -> PortCensus {
        self.census.clone()
    }

    fn automatic_rollback(&self, _: u64) -> Option<String> {
        Some("back".into())
    }
}

impl Scene {
    fn new(restart: Restart) -> Self {
        let target = Target { revision: Some(2), replicas: 1, is_revised: true, is_scaled: false };
        let targets = BTreeMap::from([("web".to_string(), target)]);
        let request = Request { at: ASKED, kind: "deploy".into(), targets, ..Request::default() };

        let web = ServiceSpec { replicas: 1, restart, ..ServiceSpec::default() };
        let mut document = Document::new(AppId { namespace: "default".into(), name: "shop".into(), generation: 1 });
        document.spec = Arc::new(AppSpec { services: BTreeMap::from([("web".to_string(), web)]), single_run: false });
        document.revisions = Arc::new(BTreeMap::from([("web".to_string(), 2)]));
        Self {
            document,
            request,
            claims: Slots::new(),
            none: Slots::new(),
            progress: None,
            census: PortCensus::default(),
            now_ms: 0,
        }
    }

    fn web(&mut self) -> &mut ServiceSpec {
        Arc::make_mut(&mut self.document.spec).services.get_mut("web").unwrap()
    }

    /// Adds or replaces an attempt of the first slot.
    fn set(&mut self, attempt: u8, revision: u64, state: ClaimState, exit_code: Option<i32>) -> &mut Claim {
        let mut claim = Claim { id: ClaimId([attempt; 16]), revision, state, exit_code, ..Claim::default() };
        claim.task.slot = "1".into();
        claim.attempt = attempt.into();
        claim.accepted_at = ASKED + self.now_ms;
        claim.started_at = Some(claim.accepted_at);

        let entries = self.claims.entry("1".into()).or_default();
        entries.retain(|entry| entry.claim.id != claim.id);
        entries.push(ClaimEntry { owner: PeerId([1; 32]), claim: Arc::new(claim), ended_ms: 0 });
        Arc::make_mut(&mut entries.last_mut().unwrap().claim)
    }

    /// Ends the deploy, whose rollout has failed, and goes on with a scaling to one replica.
    fn scaled_after(ending: Ending) -> Self {
        let mut scene = Self::new(Restart::Always);
        let ends = BTreeMap::from([("deploy".to_string(), End { ending, ..End::default() })]);
        let fields = Fields { request: Some(scene.request.clone()), results: Some(Note { ends, ..Note::default() }) };
        scene.document.read_results("deploy", &[], &fields.add_to(encode(&BTreeMap::<String, u8>::new())));

        let target = Target { revision: Some(2), replicas: 1, is_revised: false, is_scaled: true };
        scene.request.targets.insert("web".into(), target);
        scene.request.kind = "scale".into();
        scene.request.place = 1;
        scene.progress = Some(Progress { from: 1, to: 2, phase: Phase::Failed, total: 1, ..Progress::default() });
        scene
    }

    fn look(&mut self, now_ms: u64, timers: &mut Timers) -> Verdict {
        self.now_ms = now_ms;
        let wall = ASKED + now_ms;
        let case = Case { now_ms, wall, document: &self.document, request: &self.request, task: None, bug: None };
        judge(&case, &*self, timers)
    }

    fn waiting(&mut self, now_ms: u64, timers: &mut Timers) -> Waiting {
        match self.look(now_ms, timers) {
            Verdict::Open(waiting) => waiting,
            Verdict::Ended(end) => panic!("{end:?}"),
        }
    }

    fn end(&mut self, now_ms: u64, timers: &mut Timers) -> End {
        match self.look(now_ms, timers) {
            Verdict::Open(waiting) => panic!("{waiting:?}"),
            Verdict::Ended(end) => end,
        }
    }
}

#[test]
fn a_crash_within_the_monitoring_period_resets_stability() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.set(1, 2, ClaimState::Running, None);
    assert_eq!(scene.waiting(0, timers).look_ms, Some(5_000));

    scene.set(1, 2, ClaimState::Exited, Some(1));
    scene.set(2, 2, ClaimState::Running, None);
    scene.waiting(2_000, timers);
    scene.waiting(6_999, timers);
    assert_eq!(scene.end(7_000, timers).ending, Ending::Succeeded);
}

#[test]
fn three_exits_since_the_change_fail_it() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.set(1, 2, ClaimState::Exited, Some(1)).accepted_at = ASKED - 60_000;
    scene.set(2, 2, ClaimState::Exited, Some(1));
    scene.set(3, 2, ClaimState::Exited, Some(1));
    scene.waiting(0, timers);

    scene.set(4, 2, ClaimState::Exited, Some(139));
    let end = scene.end(1, timers);
    assert_eq!(end.reason.unwrap(), "shop.web.1 keeps crashing: it ended 3 times; last state: exited (139, SIGSEGV)");
    assert_eq!(end.claim, Some(ClaimId([4; 16]).hex()));
}

#[test]
fn a_task_that_never_starts_has_not_crashed() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    for attempt in 1..=3 {
        let claim = scene.set(attempt, 2, ClaimState::Failed, None);
        claim.started_at = None;
        claim.reason = Some("secret key: the secret is not set".into());
    }
    assert_eq!(scene.end(1, timers).reason.unwrap(), "shop.web.1 cannot start: secret key: the secret is not set");
}

#[test]
fn a_task_that_stays_unhealthy_fails_the_change() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.set(1, 2, ClaimState::Running, None).health = Health::Unhealthy;
    let due_ms = scene.waiting(0, timers).look_ms.unwrap();
    assert_eq!(scene.end(due_ms, timers).reason.unwrap(), "shop.web.1 is unhealthy");
}

#[test]
fn waiting_for_room_is_named_and_ends_at_the_deadline() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    let waiting = scene.waiting(0, timers);
    assert_eq!(waiting.reason, "shop.web.1 has not started: no room");
    assert_eq!(scene.end(waiting.look_ms.unwrap(), timers).ending, Ending::Failed);
}

#[test]
fn the_tasks_of_a_later_revision_are_no_success() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.document.revisions = Arc::new(BTreeMap::from([("web".to_string(), 1)]));
    scene.set(1, 1, ClaimState::Running, None);
    assert_eq!(scene.end(60_000, timers).ending, Ending::Superseded);

    scene.document.orders.insert("web".into(), RolloutRequest { revision: 1, word: RolloutCommand::Back });
    let end = scene.end(60_000, timers);
    assert_eq!((end.ending, end.replaced_by.as_deref()), (Ending::RolledBack, Some("back")));
}

#[test]
fn success_waits_for_the_rollout_and_the_old_task() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.set(1, 1, ClaimState::Stopping, None);
    scene.set(2, 2, ClaimState::Running, None);
    scene.progress = Some(Progress { to: 2, phase: Phase::Going, ..Progress::default() });
    scene.waiting(0, timers);
    scene.waiting(9_000, timers);

    scene.progress = None;
    assert_eq!(scene.waiting(9_000, timers).reason, "the old task shop.web.1 has not stopped");
    scene.set(1, 1, ClaimState::Stopped, None);
    assert_eq!(scene.end(9_000, timers).ending, Ending::Succeeded);
}

#[test]
fn canaries_await_promotion_once_they_are_stable() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.set(1, 2, ClaimState::Running, None);
    scene.progress = Some(Progress { to: 2, phase: Phase::Canary, ..Progress::default() });
    assert!(scene.waiting(0, timers).awaits_promotion.is_empty());
    assert_eq!(scene.waiting(5_000, timers).awaits_promotion, ["web"]);
}

#[test]
fn canaries_do_not_end_the_wait_for_added_replicas() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.request.kind = "scale".into();
    scene.request.targets.get_mut("web").unwrap().replicas = 2;
    scene.web().replicas = 2;
    scene.web().rollout.canary = 1;
    scene.set(1, 2, ClaimState::Running, None).health = Health::Healthy;
    scene.progress = Some(Progress { to: 2, phase: Phase::Canary, ..Progress::default() });
    assert_eq!(scene.waiting(0, timers).reason, "shop.web.2 has not started: no room");

    let mut old = scene.claims["1"][0].clone();
    Arc::make_mut(&mut old.claim).revision = 1;
    Arc::make_mut(&mut old.claim).id = ClaimId([9; 16]);
    Arc::make_mut(&mut old.claim).health = Claim::default().health;
    scene.claims.insert("2".into(), vec![old]);
    assert!(scene.waiting(0, timers).awaits_promotion.is_empty());
    assert_eq!(scene.waiting(5_000, timers).awaits_promotion, ["web"]);
}

#[test]
fn a_scaling_after_a_failed_rollout_succeeds_with_the_previous_version_and_proves_nothing() {
    let (mut scene, timers) = (Scene::scaled_after(Ending::Failed), &mut Timers::default());
    assert_eq!(scene.waiting(0, timers).reason, "shop.web.1 has not started: no room");
    scene.set(1, 1, ClaimState::Running, None);
    scene.waiting(0, timers);

    scene.claims.insert("2".into(), scene.claims["1"].clone());
    assert_eq!(scene.waiting(5_000, timers).reason, "the old task shop.web.2 has not stopped");

    scene.claims.remove("2");
    let end = scene.end(5_000, timers);
    assert_eq!((end.ending, end.proves("web"), end.warnings.len()), (Ending::Succeeded, false, 1));
}

#[test]
fn a_scaling_after_a_failed_rollout_fails_with_its_tasks() {
    for revision in [1, 2] {
        let mut scene = Scene::scaled_after(Ending::Failed);
        for attempt in 1..=3 {
            scene.set(attempt, revision, ClaimState::Exited, Some(1));
        }
        let reason = scene.end(0, &mut Timers::default()).reason.unwrap();
        assert!(reason.starts_with("shop.web.1 keeps crashing"), "{reason}");
    }
}

#[test]
fn a_scaling_reports_the_failure_of_a_release_that_it_has_cut_short() {
    let mut scene = Scene::scaled_after(Ending::Superseded);
    scene.set(1, 1, ClaimState::Running, None).health = Health::Healthy;
    assert_eq!(scene.end(0, &mut Timers::default()).ending, Ending::Failed);
}

#[test]
fn a_job_must_start_at_this_revision_and_an_awaited_one_must_succeed() {
    let (mut scene, timers) = (Scene::new(Restart::No), &mut Timers::default());
    scene.set(1, 1, ClaimState::Exited, Some(0));
    scene.waiting(0, timers);
    scene.set(2, 2, ClaimState::Running, None);
    scene.waiting(0, timers);
    assert_eq!(scene.end(1_000, timers).running_jobs, ["web"]);

    let depends_on = [("web".to_string(), Condition::ServiceCompletedSuccessfully)].into();
    let api = ServiceSpec { depends_on, ..ServiceSpec::default() };
    Arc::make_mut(&mut scene.document.spec).services.insert("api".into(), api);
    scene.waiting(3_600_000, timers);

    scene.set(2, 2, ClaimState::Exited, Some(3));
    assert_eq!(scene.end(3_600_000, timers).reason.unwrap(), "the job shop.web.1 has failed: exited (3)");
}

#[test]
fn a_success_warns_of_closed_ports_and_missing_dependencies() {
    let (mut scene, timers) = (Scene::new(Restart::Always), &mut Timers::default());
    scene.web().depends_on = [("db".to_string(), Condition::ServiceStarted)].into();
    scene.set(1, 2, ClaimState::Running, None).reason = crate::model::closed_ports::describe(&[80], &[]);
    scene.waiting(0, timers);

    let end = scene.end(5_000, timers);
    assert_eq!((end.ending, end.warnings.len()), (Ending::Succeeded, 2));
    assert!(end.warnings[0].starts_with("shop.web depends on db"), "{end:?}");
    assert!(end.warnings[1].ends_with("nothing listens at port 80"), "{end:?}");
}

#[test]
fn only_a_check_that_has_passed_stands_in_for_the_monitoring_period() {
    for test in [None, Some(HealthTest::Nothing)] {
        let mut scene = Scene::new(Restart::Always);
        scene.web().container.health = Some(HealthCheck { test, ..HealthCheck::default() });
        scene.set(1, 2, ClaimState::Running, None);
        assert_eq!(scene.waiting(0, &mut Timers::default()).look_ms, Some(5_000));
    }

    // The image has the check.
    let mut scene = Scene::new(Restart::Always);
    scene.set(1, 2, ClaimState::Running, None).health = Health::Healthy;
    assert_eq!(scene.end(0, &mut Timers::default()).ending, Ending::Succeeded);
}

#[test]
fn an_outcome_counts_only_under_a_policy_that_would_produce_it() {
    for (restart, counts) in [(Restart::No, true), (Restart::OnFailure, false), (Restart::Always, false)] {
        let mut scene = Scene::new(restart);
        scene.set(1, 2, ClaimState::Exited, Some(3));
        let outcome = crate::steward::slot::outcome("1", &scene.claims["1"][0], 2, false);
        assert_eq!(service::still_counts(&scene, "web", &scene.document.spec.services["web"], &outcome), counts);
    }
}

#[test]
fn a_failed_successor_does_not_finish_a_server_that_works() {
    let mut scene = Scene::new(Restart::No);
    scene.web().ports = vec![PortSpec { container: 80, ..PortSpec::default() }];
    scene.document.spec = Arc::new(AppSpec::clone(&scene.document.spec).with_servers_marked());
    scene.set(1, 2, ClaimState::Running, None).health = Health::Healthy;
    scene.set(2, 2, ClaimState::Exited, Some(1));
    assert_eq!(scene.end(0, &mut Timers::default()).ending, Ending::Succeeded);

    scene.set(1, 2, ClaimState::Stopped, None);
    assert_eq!(scene.end(0, &mut Timers::default()).ending, Ending::Failed);
}

#[test]
fn an_earlier_task_may_have_become_ready_just_now() {
    let aged = |ran_ms: u64| {
        let mut scene = Scene::new(Restart::Always);
        let claim = scene.set(1, 2, ClaimState::Running, None);
        claim.accepted_at = ASKED - ran_ms;
        claim.started_at = Some(ASKED - ran_ms);
        scene
    };
    assert_eq!(aged(10_000).waiting(0, &mut Timers::default()).look_ms, Some(5_000));
    assert_eq!(aged(600_000).end(0, &mut Timers::default()).ending, Ending::Succeeded);
}

/// A scene whose task is stable at 5 s, and whose port 53 `m1` cannot bind.
fn with_blocked_port(timers: &mut Timers) -> Scene {
    let mut scene = Scene::new(Restart::Always);
    scene.web().ports = vec![PortSpec { container: 53, host: Some(53), protocol: "udp".into(), ..PortSpec::default() }];
    let blocked = PortReport { reason: Some("in use".into()), missing: vec![53], ..PortReport::default() };
    scene.census.reports.push(("m1".into(), blocked));
    scene.set(1, 2, ClaimState::Running, None);
    scene.waiting(0, timers);
    scene
}

#[test]
fn a_new_port_fails_the_change_only_if_no_machine_can_bind_it() {
    let timers = &mut Timers::default();
    let mut scene = with_blocked_port(timers);
    assert!(scene.waiting(5_000, timers).look_ms.is_some(), "the machine tries again first");
    let end = scene.end(12_000, timers);
    assert_eq!(end.ending, Ending::Failed);
    assert!(end.reason.unwrap().starts_with("no machine can bind port 53/udp of shop.web: on m1: in use"));

    scene.census.unknown.push("older".into());
    let end = scene.end(12_000, timers);
    assert_eq!(end.ending, Ending::Succeeded);
    assert_eq!(end.warnings[1], "it is not known whether port 53/udp of shop.web is open on older");

    scene.census.unknown.clear();
    scene.census.reports.push(("m2".into(), PortReport { state: PortState::Bound, ..PortReport::default() }));
    let end = scene.end(12_000, timers);
    assert_eq!(end.ending, Ending::Succeeded);
    assert_eq!(end.warnings, ["cannot bind port 53/udp of shop.web on m1: in use"]);
}

#[test]
fn a_silent_machine_does_not_confirm_a_port() {
    let timers = &mut Timers::default();
    let mut scene = with_blocked_port(timers);
    scene.census.awaited.push("m2".into());
    assert!(scene.waiting(5_000, timers).look_ms.is_some());
    assert_eq!(scene.end(35_000, timers).ending, Ending::Failed);
}
