//! Tests for editing, applying and decoding documents.

#![expect(clippy::disallowed_fields, reason = "other crates read the public field")]

mod merging;

use automerge::transaction::Transactable;
use proptest::prelude::*;

use super::*;
use crate::model::{PortSpec, RequestedRun, ServiceSpec};

fn app() -> AppId {
    AppId { namespace: "default".into(), name: "shop".into(), generation: 1 }
}

fn editor(of: u8) -> EditorId {
    EditorId([of; 16])
}

fn spec(replicas: u32) -> AppSpec {
    let port = PortSpec { container: 80, host: Some(8080), protocol: "tcp".into(), ..PortSpec::default() };
    let web = ServiceSpec {
        image: "web".into(),
        command: vec!["serve".into(), "-p".into()],
        replicas,
        ports: vec![port],
        environment: BTreeMap::from([("A".into(), "1".into())]),
        ..Default::default()
    };
    AppSpec { services: BTreeMap::from([("web".into(), web)]), single_run: false }
}

/// Every stored change depends on the genesis. If its hash changed, they would all wait for the old one.
#[test]
fn the_genesis_equals_the_change_that_edits_would_produce() {
    let mut edited = Automerge::new().with_actor(genesis(&app()).actor_id().clone());
    let mut transaction = edited.transaction();
    for map in ["services"].iter().chain(&NOTES) {
        transaction.put_object(ROOT, *map, ObjType::Map).unwrap();
    }
    transaction.commit_with(CommitOptions::default().with_time(0));
    assert_eq!([genesis(&app()).hash()], *edited.get_heads());
}

#[test]
fn a_spec_round_trips_and_repeating_it_is_no_change() {
    let mut document = Document::new(app());
    assert!(document.edit(editor(1), &Edit::Spec(spec(3))).is_some());
    assert_eq!(*document.spec, spec(3));
    assert!(document.edit(editor(1), &Edit::Spec(spec(3))).is_none());
}

#[test]
fn edits_after_a_disk_restore_merge_with_earlier_edits() {
    let (me, scale) = (PeerId([1; 32]), |replicas| Edit::Replicas { service: None, replicas, at: 0 });
    let mut before = Document::new(app());
    let first = before.edit(EditorId::new(&me, 1), &Edit::Spec(spec(3))).unwrap();
    let mut put_back = before.clone();
    let five = before.edit(EditorId::new(&me, 1), &scale(5)).unwrap();
    let seven = put_back.edit(EditorId::new(&me, 2), &scale(7)).unwrap();
    let read = |changes: [&[u8]; 3]| {
        let mut other = Document::new(app());
        changes.iter().for_each(|change| assert!(other.apply(change).unwrap()));
        other.spec
    };
    assert_eq!(read([&first, &five, &seven]), read([&first, &seven, &five]));
}

#[test]
fn concurrent_edits_of_different_fields_both_survive() {
    let mut one = Document::new(app());
    let first = one.edit(editor(1), &Edit::Spec(spec(3))).unwrap();
    let mut two = Document::new(app());
    two.apply(&first).unwrap();
    let scaled = one.edit(editor(1), &Edit::Replicas { service: None, replicas: 5, at: 0 }).unwrap();
    let mut other = spec(3);
    other.services.get_mut("web").unwrap().image = "web:2".into();
    let imaged = two.edit(editor(2), &Edit::Spec(other)).unwrap();
    one.apply(&imaged).unwrap();
    two.apply(&scaled).unwrap();
    assert_eq!(one.spec, two.spec);
    assert_eq!((one.spec.services["web"].replicas, one.spec.services["web"].image.as_str()), (5, "web:2"));
}

#[test]
fn a_field_set_concurrently_conflicts_until_it_is_set_again() {
    let mut one = Document::new(app());
    let first = one.edit(editor(1), &Edit::Spec(spec(3))).unwrap();
    let mut two = Document::new(app());
    two.apply(&first).unwrap();
    let scale = |replicas| Edit::Replicas { service: None, replicas, at: 0 };
    let five = one.edit(editor(1), &scale(5)).unwrap();
    let seven = two.edit(editor(2), &scale(7)).unwrap();
    one.apply(&seven).unwrap();
    two.apply(&five).unwrap();
    assert_eq!((&one.spec, &one.conflicts), (&two.spec, &two.conflicts));
    assert_eq!(one.conflicts, ["services.web.replicas is 7, and a concurrent change set 5"]);
    // Earlier states remain available, each as its author saw it.
    let replicas = |document: &mut Document, change: &[u8]| document.spec_at(change).unwrap().services["web"].replicas;
    assert_eq!([&first, &five, &seven].map(|change| replicas(&mut one, change)), [3, 5, 7]);
    assert_eq!(one.spec_at(b"another's"), None);
    let seven = one.spec.services["web"].replicas;
    assert!(one.edit(editor(1), &scale(seven)).is_some());
    assert_eq!(one.conflicts, [""; 0]);
    assert!(one.edit(editor(1), &scale(seven)).is_none());
    assert!(Document::place(&first) < Document::place(&five));
}

#[test]
fn conflicts_do_not_depend_on_the_order_of_changes() {
    let mut first = Document::new(app());
    let begun = first.edit(editor(9), &Edit::Spec(spec(3))).unwrap();
    let changes: Vec<Vec<u8>> = [1, 2, 3]
        .into_iter()
        .map(|author| {
            let mut document = Document::new(app());
            document.apply(&begun).unwrap();
            let scale = Edit::Replicas { service: None, replicas: 4 + u32::from(author), at: 0 };
            document.edit(editor(author), &scale).unwrap()
        })
        .collect();
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut document = Document::new(app());
        document.apply(&begun).unwrap();
        assert!(order.into_iter().all(|at| document.apply(&changes[at]).is_ok()));
        assert_eq!(document.conflicts, ["services.web.replicas is 7, and a concurrent change set 5, 6"], "{order:?}");
    }
}

#[test]
fn a_change_waits_for_its_dependencies() {
    let mut one = Document::new(app());
    let first = one.edit(editor(1), &Edit::Spec(spec(3))).unwrap();
    let scale = Edit::Replicas { service: None, replicas: 4, at: 0 };
    let second = one.edit(editor(1), &scale).unwrap();
    let mut two = Document::new(app());
    assert!(!two.apply(&second).unwrap());
    assert!(two.has_waiting() && two.is_empty());
    assert!(two.apply(&first).unwrap());
    assert!(two.spec.services["web"].replicas == 4 && !two.has_waiting());
    two.close();
    assert!(!two.apply(&first).unwrap(), "applying a change twice is harmless");
}

/// A removal takes effect even if its dependencies were garbage-collected, and later changes do not undo it.
#[test]
fn a_deletion_takes_effect_without_its_dependencies() {
    let mut one = Document::new(app());
    let first = one.edit(editor(1), &Edit::Spec(spec(3))).unwrap();
    let last = one.edit(editor(1), &Edit::Delete).unwrap();
    assert!(Document::is_deletion(&last) && !Document::is_deletion(&first));
    let mut two = Document::new(app());
    assert!(two.apply(&last).unwrap());
    assert!(two.deleted && two.is_empty());
    assert!(two.apply(&first).unwrap());
    assert!(two.deleted && !two.has_waiting());
    let rest = Document::remains(app());
    assert!(rest.deleted && rest.is_empty());
}

#[test]
fn invalid_bytes_are_rejected() {
    let mut document = Document::new(app());
    for bad in [&b""[..], b"\x85\x6f\x4a\x83", &[0xff; 400]] {
        assert!(document.apply(bad).is_err());
    }
}

#[test]
fn outcomes_of_several_stewards_are_merged() {
    let outcome = |slot: &str, attempt| Outcome {
        slot: slot.into(),
        revision: 7,
        attempt,
        exit_code: Some(0),
        lost: false,
        reason: None,
        ended_at: None,
        machine: None,
    };
    let mut one = Document::new(app());
    let mut two = Document::new(app());
    let edit = |batch: &str, outcomes| Edit::Outcomes {
        batch: batch.into(),
        by: batch.into(),
        outcomes: BTreeMap::from([("web".to_string(), outcomes)]),
        cursors: BTreeMap::from([("nightly".to_string(), if batch == "a" { 9 } else { 5 })]),
    };
    let lost = |slot| Outcome { exit_code: None, lost: true, ..outcome(slot, 1) };
    let a = one.edit(editor(1), &edit("a", vec![outcome("1", 1), outcome("2", 1), lost("3")])).unwrap();
    let b = two.edit(editor(2), &edit("b", vec![outcome("2", 2), outcome("3", 1)])).unwrap();
    // A faulty member reuses another steward's batch name.
    let c = two.edit(editor(2), &edit("a", vec![outcome("1", 9)])).unwrap();
    for change in [&b, &c] {
        one.apply(change).unwrap();
    }
    two.apply(&a).unwrap();
    assert_eq!(one.outcomes, two.outcomes);
    assert_eq!((one.outcomes["web"]["2"].attempt, one.outcomes["web"]["3"].exit_code), (2, Some(0)));
    assert_eq!((one.cursors["nightly"], two.cursors["nightly"]), (9, 9));
}

#[test]
fn outcomes_are_stored_compactly() {
    let ended = |index: u32| Outcome {
        slot: index.to_string(),
        revision: u64::MAX / 3,
        attempt: 1,
        exit_code: Some(0),
        lost: false,
        reason: None,
        ended_at: Some(1_767_225_600_000 + u64::from(index) * 977),
        machine: Some(PeerId(*blake3::hash(&[(index % 10) as u8]).as_bytes())),
    };
    let outcomes = BTreeMap::from([("web".to_string(), (1..=500).map(ended).collect())]);
    let edit = Edit::Outcomes { batch: "a".into(), by: "me".into(), outcomes, cursors: BTreeMap::new() };
    let (mut one, mut two) = (Document::new(app()), Document::new(app()));
    let change = one.edit(editor(1), &edit).unwrap();
    assert!(change.len() < 500 * 50, "{} bytes", change.len());
    two.apply(&change).unwrap();
    assert_eq!((two.outcomes["web"].len(), &two.outcomes), (500, &one.outcomes));
}

#[test]
fn notes_leave_the_services_unchanged_and_earlier_revisions_are_found() {
    use crate::model::RolloutCommand;
    let me = editor(1);
    let mut one = Document::new(app());
    one.edit(me, &Edit::Spec(spec(3)));
    let old = one.revisions["web"];
    let mut other = spec(3);
    other.services.get_mut("web").unwrap().image = "web:2".into();
    one.edit(me, &Edit::Spec(other));
    let spec = one.spec.clone();
    let asked = RequestedRun { at: 7, size: 2 };
    one.edit(me, &Edit::Run { service: "web".into(), id: "ab".into(), asked });
    let order = RolloutRequest { revision: one.revisions["web"], word: RolloutCommand::Pause };
    one.edit(me, &Edit::Order { service: "web".into(), order: order.clone() });
    assert!(Arc::ptr_eq(&spec, &one.spec), "the spec was not decoded again");
    assert_eq!((one.runs["web"]["ab"], &one.orders["web"]), (asked, &order));
    for batch in 0..EARLIER_MAX {
        let outcomes = Default::default();
        let cursors = [("web".to_string(), batch as u64)].into();
        one.edit(me, &Edit::Outcomes { batch: batch.to_string(), by: "me".into(), outcomes, cursors });
    }
    one.close();
    let before = one.service_at("web", old).unwrap();
    assert_eq!((before.image.as_str(), one.service_at("web", 1)), ("web", None));
    let order = RolloutRequest { revision: old, word: RolloutCommand::Back };
    one.edit(me, &Edit::Back { service: "web".into(), spec: Box::new(before), order });
    assert_eq!((one.revisions["web"], one.orders["web"].word), (old, RolloutCommand::Back));
}

/// Two peers edit one app concurrently and exchange their changes. Returns the first change, both documents and both
/// changes.
fn at_once(before: AppSpec, edits: [Edit; 2]) -> (Vec<u8>, [Document; 2], [Vec<u8>; 2]) {
    let mut one = Document::new(app());
    let first = one.edit(editor(1), &Edit::Spec(before)).unwrap();
    let mut two = Document::new(app());
    two.apply(&first).unwrap();
    let changes = [one.edit(editor(1), &edits[0]).unwrap(), two.edit(editor(2), &edits[1]).unwrap()];
    one.apply(&changes[1]).unwrap();
    two.apply(&changes[0]).unwrap();
    (first, [one, two], changes)
}

/// The app with its service changed.
fn with(change: impl Fn(&mut ServiceSpec)) -> AppSpec {
    let mut spec = spec(3);
    spec.services.values_mut().for_each(change);
    spec
}

#[test]
fn concurrent_enum_variants_conflict_instead_of_mixing() {
    use crate::model::OnLost;
    use crate::model::container::Seccomp;
    use crate::model::health::{HealthCheck, HealthTest};
    let checked = |test: HealthTest| {
        with(|web| web.container.health = Some(HealthCheck { test: Some(test.clone()), ..HealthCheck::default() }))
    };
    let profile = |json: &str| with(|web| web.container.seccomp = Seccomp::Profile { json: json.into(), open: false });
    let lost = |on_lost| with(|web| web.on_lost = on_lost);
    let http = |port| HealthTest::Http { port, path: "/healthz".into() };
    let command = HealthTest::Command(vec!["true".into()]);
    for (before, one, other) in [
        (checked(http(80)), checked(HealthTest::Tcp { port: 80 }), checked(command.clone())),
        (checked(http(80)), checked(http(81)), checked(HealthTest::Tcp { port: 80 })),
        (spec(3), profile("{}"), with(|web| web.container.seccomp = Seccomp::File("a".into()))),
        (lost(OnLost::Retry(1)), lost(OnLost::Retry(2)), lost(OnLost::Replace)),
    ] {
        let (_, [here, there], _) = at_once(before, [Edit::Spec(one.clone()), Edit::Spec(other.clone())]);
        assert_eq!((&here.spec, &here.conflicts), (&there.spec, &there.conflicts));
        assert!([one, other].contains(&here.spec), "{:?}", here.spec);
        assert_eq!(here.conflicts.len(), 1, "{:?}", here.conflicts);
    }
}

#[test]
fn an_invalid_merge_falls_back_to_one_state_until_the_next_edit() {
    use crate::model::{Restart, Schedule};
    let nightly = Schedule { cron: "0 3 * * *".into(), ..Schedule::default() };
    let job = with(|web| web.restart = Restart::No);
    let timed = with(|web| (web.restart, web.schedule) = (Restart::No, Some(nightly.clone())));
    let kept_up = with(|web| web.restart = Restart::Always);
    let edits = [Edit::Spec(timed.clone()), Edit::Spec(kept_up.clone())];
    let (first, [mut one, mut two], changes) = at_once(job, edits);
    assert!([&timed, &kept_up].contains(&&*one.spec), "{:?}", one.spec);
    assert_eq!((&one.spec, &one.conflicts), (&two.spec, &two.conflicts));
    assert_eq!(one.conflicts, [UNSOUND]);
    assert_eq!(one.conflicts_resolved_by_rollback("db"), ["all services"]);
    // A steward's notes do not resolve the conflict, and a late peer gets the same result.
    let cursors = [("web".to_string(), 7)].into();
    let noted = Edit::Outcomes { batch: "a".into(), by: "me".into(), outcomes: BTreeMap::new(), cursors };
    let noted = one.edit(editor(1), &noted).unwrap();
    let mut late = Document::new(app());
    for change in [&noted, &changes[1], &changes[0], &first] {
        late.apply(change).unwrap();
    }
    assert_eq!((&late.spec, &late.conflicts), (&one.spec, &one.conflicts));
    // A partial edit applies to the specification that is shown.
    let mut wanted = AppSpec::clone(&one.spec);
    wanted.services.values_mut().for_each(|web| web.replicas = 5);
    let scaled = one.edit(editor(1), &Edit::Replicas { service: None, replicas: 5, at: 0 }).unwrap();
    for change in [&noted, &scaled] {
        two.apply(change).unwrap();
    }
    for document in [&one, &two] {
        assert_eq!((&*document.spec, &document.conflicts[..]), (&wanted, &[][..]));
    }
}

#[test]
fn a_merged_state_can_be_restored() {
    let imaged = Edit::Spec(with(|web| web.image = "web:2".into()));
    let told = Edit::Spec(with(|web| web.command = vec!["other".into()]));
    let (_, [mut one, _], _) = at_once(spec(3), [imaged, told]);
    let (both, merged) = (one.revisions["web"], one.spec.services["web"].clone());
    one.edit(editor(1), &Edit::Spec(with(|web| web.image = "web:3".into()))).unwrap();
    let last = one.revisions["web"];
    assert_eq!(one.revision_before("web", last), Some(both));
    assert_eq!(one.service_at("web", both), Some(merged));
}

#[test]
fn a_restart_undoes_nothing_and_concurrent_restarts_count_once() {
    use crate::model::RolloutCommand;
    let restart = || Edit::Restart { service: Some("web".into()) };
    let imaged = Edit::Spec(with(|web| web.image = "web:2".into()));
    let (_, [one, _], _) = at_once(spec(3), [imaged, restart()]);
    assert_eq!((one.spec.services["web"].image.as_str(), one.spec.services["web"].restarts), ("web:2", 1));
    let (_, [mut one, two], _) = at_once(spec(3), [restart(), restart()]);
    assert_eq!((one.spec.services["web"].restarts, &one.conflicts[..]), (1, &[][..]));
    assert_eq!(one.conflicts, two.conflicts);
    // A command for the previous rollout does not apply to this one.
    let order = RolloutRequest { revision: one.revisions["web"], word: RolloutCommand::Pause };
    one.edit(editor(1), &Edit::Order { service: "web".into(), order });
    one.edit(editor(1), &Edit::Restart { service: None });
    assert_eq!((one.spec.services["web"].restarts, one.orders.len()), (2, 0));
}

#[test]
fn the_oldest_requested_runs_are_dropped() {
    let mut one = Document::new(app());
    for at in 0..RUNS_MAX as u64 + 3 {
        let asked = RequestedRun { at, size: 1 };
        one.edit(editor(1), &Edit::Run { service: "load".into(), id: format!("{at:08x}"), asked });
    }
    assert_eq!((one.runs["load"].len(), one.runs["load"].values().map(|asked| asked.at).min()), (RUNS_MAX, Some(3)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(rialto_test_support::quick_or_full(16, 64)))]

    /// Three peers edit and exchange changes in any order. Incremental decoding matches decoding the whole document,
    /// and all peers agree.
    #[test]
    fn incremental_decoding_matches_full_decoding(
        steps in prop::collection::vec((0usize..3, 0u32..7, 0u32..4, any::<prop::sample::Index>()), 1..30),
    ) {
        let mut peers = [Document::new(app()), Document::new(app()), Document::new(app())];
        let mut changes: Vec<Vec<u8>> = Vec::new();
        for (at, (peer, what, number, heard)) in steps.into_iter().enumerate() {
            if what == 0 && !changes.is_empty() {
                peers[peer].apply(heard.get::<Vec<u8>>(&changes)).unwrap();
            } else {
                let edit = some_edit(at, what, number, &peers[peer]);
                changes.extend(peers[peer].edit(editor(peer as u8 + 1), &edit));
            }
        }
        for document in &mut peers {
            for change in &changes {
                document.apply(change).unwrap();
            }
            let mut whole = Document::new(app());
            let doc = document.take_open();
            whole.read_spec(&doc);
            whole.read_notes(&doc);
            whole.read_conflicts(&doc);
            prop_assert_eq!(said(document), said(&whole));
        }
        prop_assert_eq!(said(&peers[0]), said(&peers[1]));
        prop_assert_eq!(said(&peers[0]), said(&peers[2]));
    }
}

/// Every decoded field of a document, as text.
fn said(document: &Document) -> String {
    let Document { spec, outcomes, cursors, runs, orders, revisions, conflicts, .. } = document;
    format!("{spec:?} {outcomes:?} {cursors:?} {runs:?} {orders:?} {revisions:?} {conflicts:?}")
}

fn some_edit(at: usize, what: u32, number: u32, document: &Document) -> Edit {
    use crate::model::RolloutCommand;
    let service = "web".to_string();
    let mut wanted = if document.spec.services.is_empty() { spec(1) } else { AppSpec::clone(&document.spec) };
    match what {
        1 => Edit::Replicas { service: None, replicas: number, at: 0 },
        2 => Edit::Run { service, id: at.to_string(), asked: RequestedRun { at: at as u64, size: 1 } },
        3 => {
            let order = RolloutRequest { revision: u64::from(number), word: RolloutCommand::Pause };
            Edit::Order { service, order }
        }
        4 => {
            let slot = number.to_string();
            let (revision, attempt) = (7, at as u32);
            let ended = Outcome {
                slot,
                revision,
                attempt,
                exit_code: Some(0),
                lost: false,
                reason: None,
                ended_at: None,
                machine: None,
            };
            let (batch, by) = (at.to_string(), number.to_string());
            let (outcomes, cursors) = ([(service.clone(), vec![ended])].into(), [(service, at as u64)].into());
            Edit::Outcomes { batch, by, outcomes, cursors }
        }
        5 => {
            wanted.services.insert(format!("more{number}"), spec(number).services.remove("web").unwrap());
            Edit::Spec(wanted)
        }
        _ => {
            let first = wanted.services.keys().next().cloned();
            first
                .filter(|_| wanted.services.len() > 1)
                .into_iter()
                .for_each(|name| drop(wanted.services.remove(&name)));
            wanted.services.values_mut().for_each(|service| service.command = vec![number.to_string()]);
            Edit::Spec(wanted)
        }
    }
}

#[test]
fn conflicts_are_found_by_their_path() {
    let image = |name: &str| Edit::Spec(with(|web| web.image = name.into()));
    let (_, [mut one, _], _) = at_once(spec(3), [image("web:2"), image("web:3")]);
    assert!(one.has_image_conflict("web") && !one.has_image_conflict("we"));
    assert_eq!(one.conflicts_resolved_by_rollback("web"), ["web.image"]);
    assert_eq!(one.conflicts_resolved_by_rollback("db"), [""; 0]);
    one.edit(editor(1), &image("web:4")).unwrap();
    assert!(!one.has_image_conflict("web"));

    let scale = |replicas| Edit::Replicas { service: None, replicas, at: 0 };
    let (_, [one, _], _) = at_once(spec(3), [scale(5), scale(7)]);
    assert!(!one.has_image_conflict("web"));
    assert_eq!(one.conflicts_resolved_by_rollback("web"), ["web.replicas"]);
}
