//! Tests of the queries on hand-built brain state.

use super::*;
use crate::api::ServiceExplained;
use crate::base::codec::encode;
use crate::base::ids::{ChangeId, ClaimId, ClusterId, TaskId};
use crate::effect::Effect;
use crate::event::{Event, Request};
use crate::ledger::document::EditorId;
use crate::ledger::record::{Kind, Proof, Record, RecordKey, SCHEMA, Signature, Stored};
use crate::ledger::{ChangeValue, Edit};
use crate::membership::Member;
use crate::model::app::STEWARD;
use crate::model::change::ChangeKind;
use crate::model::volume::{Named, VolumeMount};
use crate::model::{
    AppSpec, Claim, Health, Outcome, PortSpec, RequestedRun, Restart, RolloutCommand, RolloutRequest, Schedule,
    ServiceSpec,
};
use crate::view::explain::Subject;
use crate::wire::Stamp;
use crate::{Config, FORGET_AFTER_MS, Restored};

const ME: PeerId = PeerId([1; 32]);
const GONE: PeerId = PeerId([9; 32]);
const NOW: Now = Now { ms: 1, wall: 1_750_000_000_000 };
/// The slot of a dispatched run.
const RUN: &str = "r1234567";
const HOUR_MS: u64 = 3_600_000;

fn app() -> AppId {
    AppId { namespace: "default".into(), name: "job".into(), generation: 1 }
}

fn work(replicas: u32) -> ServiceSpec {
    ServiceSpec { image: "host".into(), replicas, restart: Restart::No, ..ServiceSpec::default() }
}

fn claim(service: &ServiceSpec, attempt: u32, state: ClaimState) -> Claim {
    let task = TaskId { app: app(), service: "work".into(), slot: "1".into() };
    let exit_code = state.has_ended().then_some(0);
    let id = ClaimId([attempt as u8; 16]);
    Claim { id, task, attempt, revision: service.revision(), state, exit_code, ..Claim::default() }
}

/// The outcome of a slot under an earlier revision.
fn former(slot: &str, attempt: u32) -> Outcome {
    let slot = slot.to_string();
    Outcome { slot, revision: 7, attempt, exit_code: Some(0), lost: false, reason: None, ended_at: None, machine: None }
}

/// The founder of a cluster, and its first effects.
fn founder() -> (Brain, Vec<Effect>) {
    let nonce = [1; 16];
    let config = Config {
        me: ME,
        cluster: ClusterId::of_founder(&ME, &nonce),
        founding: Some(nonce),
        chain: Vec::new(),
        seed: 1,
        minority_hold_ms: None,
        forget_after_ms: FORGET_AFTER_MS,
    };
    Brain::new(config, Restored::default(), NOW)
}

/// A brain with one service, its outcome and its claims.
fn peer(service: &ServiceSpec, outcome: Option<Outcome>, claims: Vec<(PeerId, Claim)>) -> Brain {
    let mut brain = founder().0;
    let mut document = Document::new(app());
    let spec = AppSpec { services: [("work".to_string(), service.clone())].into(), single_run: false };
    document.edit(EditorId::new(&ME, 1), &Edit::Spec(spec));
    if let Some(outcome) = outcome {
        if outcome.slot == RUN {
            document.runs.insert("work".into(), [(RUN.to_string(), RequestedRun { at: 0, size: 1 })].into());
        }
        document.expand().insert("work".into(), [(outcome.slot.clone(), outcome)].into());
    }
    brain.documents_mut().insert(app(), Arc::new(document));
    for (owner, claim) in claims {
        brain.index_mut().claim(NOW.ms, owner, claim.id, Some(Arc::new(claim)));
    }
    brain
}

/// The explanation of that service.
fn explained(brain: &Brain) -> ServiceExplained {
    brain.view(brain.now()).explain(&Subject::of("job")).unwrap().services.remove(0)
}

#[test]
fn a_closed_port_of_a_ready_task_is_a_warning() {
    let service = work(1);
    let reason = crate::model::closed_ports::describe(&[80], &[]);
    let brain = peer(&service, None, vec![(ME, Claim { reason, ..claim(&service, 1, ClaimState::Running) })]);
    let warnings = brain.view(brain.now()).port_warnings(&app(), "work");
    assert_eq!(warnings, ["job.work.1 is unreachable: nothing listens at port 80"]);
    assert_eq!(brain.view(brain.now()).closed_ports(), warnings);
}

#[test]
fn a_task_has_its_names_while_it_starts_next_to_a_healthy_one() {
    let service = work(2);
    let task = |slot: u8, health| {
        let running = claim(&service, slot.into(), ClaimState::Running);
        let task = TaskId { slot: slot.to_string(), ..running.task.clone() };
        (ME, Claim { task, health, address: Some([10, 208, 0, slot].into()), ..running })
    };
    let brain = peer(&service, None, vec![task(1, Health::Healthy), task(2, Health::Starting)]);
    let view = brain.view(brain.now());
    let client = view.name_client([10, 208, 0, 1].into()).unwrap().task;
    let addresses =
        |found: Option<Endpoints>| found.unwrap().tasks.into_iter().map(|task| task.address).collect::<Vec<_>>();
    assert_eq!(addresses(view.resolve_for(&client, "work")), ["10.208.0.1"]);
    assert_eq!(addresses(view.resolve_for(&client, "work-2")), ["10.208.0.2"]);
    assert_eq!(addresses(view.slot_endpoints("job", "work", "2")), ["10.208.0.2"]);
    assert_eq!(view.resolve_for(&client, "work-3"), None);
}

#[test]
fn a_published_port_leads_to_the_container_port_of_each_revision() {
    let port = |host, container| PortSpec { host: Some(host), container, protocol: "tcp".into(), ..Default::default() };
    let service = ServiceSpec { ports: vec![port(8080, 3000)], ..work(2) };
    let task = |slot: u8, revision: u64, host: u16, container: u16| {
        let running = claim(&service, slot.into(), ClaimState::Running);
        let task = TaskId { slot: slot.to_string(), ..running.task.clone() };
        let ports = vec![port(host, container).bind(host, true)];
        (ME, Claim { task, revision, ports, address: Some([10, 208, 0, slot].into()), ..running })
    };
    let published = |claims| {
        let brain = peer(&service, None, claims);
        let mut found = Vec::new();
        for net in brain.view(brain.now()).network_apps(None).into_values().flat_map(|app| app.services) {
            for (host, _, container) in &net.ingress {
                found.extend(net.tasks.iter().map(|task| (*host, task.octets()[3], *container)));
            }
        }
        found
    };

    let new = || task(2, service.revision(), 8080, 3000);
    assert_eq!(published(vec![task(1, 7, 8080, 8000)]), [(8080, 1, 8000)]);
    assert_eq!(published(vec![task(1, 7, 8080, 8000), new()]), [(8080, 2, 3000), (8080, 1, 8000)]);
    assert_eq!(published(vec![task(1, 7, 9090, 8000), new()]), [(8080, 2, 3000), (9090, 1, 8000)]);
}

#[test]
fn running_finished_and_pending_tasks_are_distinguished() {
    let service = work(1);
    let of = |attempt, state| claim(&service, attempt, state);
    let again = vec![(ME, of(1, ClaimState::Exited)), (ME, of(3, ClaimState::Running))];
    for (what, brain, counts) in [
        ("a run goes by no revision", peer(&work(0), Some(former(RUN, 1)), vec![]), (0, 1, 0)),
        ("deployed once more, it runs anew", peer(&service, Some(former("1", 2)), again), (1, 0, 0)),
        ("it has finished", peer(&service, None, vec![(ME, of(1, ClaimState::Exited))]), (0, 1, 0)),
        ("its machine is gone", peer(&service, None, vec![(GONE, of(1, ClaimState::Running))]), (0, 0, 1)),
    ] {
        let told = explained(&brain);
        assert_eq!((told.running, told.finished, told.waiting), counts, "{what}");
        assert_eq!(brain.view(NOW).pending(Reach::Cluster), counts.2, "{what}");
    }
}

#[test]
fn a_finished_task_is_not_shown_as_its_superseded_copy() {
    let service = work(1);
    let outcome = Outcome { revision: service.revision(), ..former("1", 1) };
    let brain = peer(&service, Some(outcome), vec![(ME, claim(&service, 1, ClaimState::Superseded))]);
    let rows = brain.view(NOW).tasks(&TaskFilter { all: true, ..TaskFilter::default() });
    let done: Vec<&str> = rows.iter().filter(|row| row.done).map(|row| row.state.as_str()).collect();
    assert_eq!(done, ["exited"], "{rows:?}");
}

#[test]
fn a_due_run_is_pending_once_the_steward_had_time_to_place_it() {
    // Every day at three in the afternoon; it is six minutes past.
    let schedule = Schedule { cron: "0 15 * * *".into(), since: NOW.wall - 86_400_000, ..Schedule::default() };
    let due = NOW.wall / 86_400_000 * 86_400_000 + 15 * 3_600_000;
    let service = ServiceSpec { schedule: Some(schedule), ..work(1) };
    for (late_ms, waits) in [(0, 0), (9_999, 0), (10_000, 1), (60_000, 1)] {
        let mut brain = peer(&service, None, vec![]);
        brain.set_now(Now { ms: 1, wall: due + late_ms });
        let rows = brain.view(brain.now()).tasks(&TaskFilter::default());
        assert_eq!(rows.len(), waits, "{late_ms}: {rows:?}");
    }
}

#[test]
fn only_pending_tasks_wait_for_a_volume() {
    let mut service = work(1);
    let name = Some(Named::Shared { name: "data".into(), external: true });
    service.container.mounts.volumes =
        vec![VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false }];
    let done = vec![(ME, claim(&service, 1, ClaimState::Exited))];
    for (claims, remarks) in [(vec![], 1), (done, 0)] {
        assert_eq!(peer(&service, None, claims).view(NOW).remarks().len(), remarks);
    }
}

#[test]
fn the_age_of_a_placement_uses_its_machines_clock() {
    let (service, other) = (work(1), PeerId([2; 32]));
    for (machine, wall) in [(ME, NOW.wall), (other, NOW.wall + HOUR_MS)] {
        let claim = Claim { accepted_at: wall - 5_000, ..claim(&service, 1, ClaimState::Accepted) };
        let mut brain = peer(&service, None, vec![(machine, claim)]);
        let member = Member { id: other, rack: None, life: 1, restarting_until: None, wall: NOW.wall, draining: false };
        brain.members_mut().upsert(NOW, member);
        brain.record_clock(NOW, other, &Stamp(NOW.wall + HOUR_MS, 7, Some((NOW.ms, 0))));
        let told = explained(&brain);
        assert!(told.tasks[0].why.contains("accepted it 5 s ago"), "{told:?}");
    }
}

#[test]
fn the_unplaced_time_uses_the_majority_clock() {
    let mut brain = peer(&work(1), None, vec![]);
    for other in [2, 3] {
        brain.record_clock(NOW, PeerId([other; 32]), &Stamp(NOW.wall - HOUR_MS, 7, Some((NOW.ms, 0))));
    }
    let after = |ms| Now { ms: NOW.ms + ms, wall: NOW.wall + ms };
    let spec = AppSpec { services: [("work".to_string(), work(2))].into(), single_run: false };
    let request = Request::Deploy { change: ChangeId([1; 16]), author: "ada".into(), app: "job".into(), spec };
    brain.handle(after(60_000), Event::Request { id: 1, request });
    brain.handle(after(65_000), Event::Woke);
    let told = explained(&brain);
    assert!(told.steward[0].contains("unplaced for 5 s;"), "{told:?}");
}

#[test]
fn a_stewards_change_does_not_conflict_with_a_removal() {
    for (author, conflicts) in [("ada", 1), (STEWARD, 0)] {
        let mut brain = peer(&work(1), None, vec![]);
        let mut here = Document::clone(&brain.documents()[&app()]);
        let order = RolloutRequest { revision: work(2).revision(), word: RolloutCommand::Back };
        let back = Edit::Back { service: "work".into(), spec: Box::new(work(2)), order };
        let bytes = here.clone().edit(EditorId::new(&GONE, 1), &back).unwrap();
        here.edit(EditorId::new(&ME, 1), &Edit::Delete);
        here.apply(&bytes).unwrap();
        brain.documents_mut().insert(app(), Arc::new(here));
        let key = RecordKey { kind: Kind::CHANGE, id: "1".into() };
        let value = encode(&ChangeValue { app: app(), bytes, author: author.into(), summary: String::new() });
        let record = Record { owner: GONE, key: key.clone(), seq: 1, stamp: 0, schema: SCHEMA, value: Some(value) };
        let proof = Proof { prev: 0, path: Vec::new(), signature: Signature([0; 64]) };
        brain.ledger_mut().restore(Arc::new(Stored::new(Arc::new(record), proof)));
        brain.index_mut().changes.insert(app(), Arc::new([(GONE, key)].into()));
        let history = brain.view(NOW).history("job", false).unwrap();
        assert_eq!(history.conflicts.len(), conflicts, "{author}: {history:?}");
    }
}

#[test]
fn the_history_classifies_a_change_by_its_edit_and_not_by_its_author() {
    let (mut brain, effects) = founder();
    commit_all(&mut brain, effects);
    let spec = AppSpec { services: [("work".to_string(), work(1))].into(), single_run: false };
    let requests = [
        Request::Deploy { change: ChangeId([1; 16]), author: "ada".into(), app: "job".into(), spec },
        Request::Renew { app: "job".into(), service: None, author: STEWARD.into(), change: ChangeId([2; 16]) },
    ];
    for (id, request) in (1..).zip(requests) {
        let effects =
            brain.handle(Now { ms: NOW.ms + id * 1_000, wall: NOW.wall + id * 1_000 }, Event::Request { id, request });
        commit_all(&mut brain, effects);
    }
    let history = brain.view(brain.now()).typed_history("job", false).unwrap();
    let classes: Vec<_> = history.revisions.iter().map(|revision| (revision.kind, revision.by_steward)).collect();
    assert_eq!(classes, [(ChangeKind::Deploy, false), (ChangeKind::Restart, false)]);
}

/// Confirms every commit among `effects`, and those that follow from it.
fn commit_all(brain: &mut Brain, mut effects: Vec<Effect>) {
    while let Some(effect) = effects.pop() {
        if let Effect::Commit { commit, drafts, .. } = effect {
            let signatures = vec![Signature([0; 64]); drafts.len()];
            effects.extend(brain.handle(brain.now(), Event::Committed { commit, signatures }));
        }
    }
}
