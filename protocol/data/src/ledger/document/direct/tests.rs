//! Compares the direct path with Automerge.

#![expect(clippy::disallowed_fields, reason = "other crates read the public field")]

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::model::{Outcome, PortSpec, ServiceSpec};

fn app() -> AppId {
    AppId { namespace: "default".into(), name: "job".into(), generation: 1 }
}

fn deploy(command: Vec<String>) -> Edit {
    let ports = vec![PortSpec { container: 80, protocol: "tcp".into(), ..PortSpec::default() }; 2];
    let service = ServiceSpec { image: "job".into(), command, ports, priority: -3, ..ServiceSpec::default() };
    let services = [("a".into(), service.clone()), ("b".into(), service)].into();
    Edit::Spec(AppSpec { services, single_run: true })
}

fn note(batch: u8, by: u8, attempt: Option<u32>, cursor: Option<u64>) -> Edit {
    let outcome = |attempt| Outcome {
        slot: "1".into(),
        revision: 1,
        attempt,
        exit_code: Some(0),
        lost: false,
        reason: None,
        ended_at: None,
        machine: None,
    };
    let outcomes = attempt.map(|attempt| ("a".to_string(), vec![outcome(attempt)])).into_iter().collect();
    let cursors: BTreeMap<String, u64> = cursor.map(|cursor| ("b".to_string(), cursor)).into_iter().collect();
    Edit::Outcomes { batch: batch.to_string(), by: by.to_string(), outcomes, cursors }
}

/// A document that stays loaded, so that Automerge handles every change.
fn loaded() -> Document {
    let mut document = Document::new(app());
    document.open = Some(Box::new(document.take_open()));
    document
}

fn contents(document: &Document) -> impl PartialEq + std::fmt::Debug + '_ {
    let Document { spec, revisions, deleted, outcomes, cursors, conflicts, lost, .. } = document;
    (spec, revisions, deleted, outcomes, cursors, conflicts, lost)
}

fn edits() -> impl Strategy<Value = Edit> {
    let notes = (0..20u8, 0..2u8, prop::option::of(0..5u32), prop::option::of(0..5u64));
    prop_oneof![
        12 => notes.prop_map(|(batch, by, attempt, cursor)| note(batch, by, attempt, cursor)),
        2 => (0..3u32).prop_map(|replicas| Edit::Replicas { service: None, replicas, at: 0 }),
        1 => Just(Edit::Delete),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each edit is made by the closed or the loaded document, and applied by the other.
    #[test]
    fn both_paths_agree(
        command in prop::collection::vec(".{0,8}", 0..4),
        first_is_direct: bool,
        steps in prop::collection::vec((edits(), any::<bool>(), 1..4u8), 0..12),
    ) {
        let (mut closed, mut loaded) = (Document::new(app()), loaded());
        for (edit, is_direct, editor) in [(deploy(command), first_is_direct, 1)].into_iter().chain(steps) {
            let (author, other) = if is_direct { (&mut closed, &mut loaded) } else { (&mut loaded, &mut closed) };
            if let Some(change) = author.edit(EditorId([editor; 16]), &edit) {
                prop_assert!(other.apply(&change).unwrap());
            }
            closed.close();
            prop_assert!(loaded.is_open() && !loaded.has_waiting());
            prop_assert_eq!(contents(&closed), contents(&loaded));
            // No peer edits an app that it knows to be removed.
            if loaded.deleted {
                break;
            }
        }
    }
}

#[test]
fn a_single_run_is_never_loaded() {
    let mut peers = [Document::new(app()), Document::new(app())];
    for (at, edit) in [(0, deploy(vec!["true".into()])), (1, note(1, 1, Some(1), None)), (0, Edit::Delete)] {
        let change = peers[at].edit(EditorId([at as u8 + 1; 16]), &edit).unwrap();
        assert!(peers[1 - at].apply(&change).unwrap());
        assert!(peers.iter().all(|peer| !peer.is_open()), "{edit:?}");
    }
    assert!(peers.iter().all(|peer| peer.deleted && peer.outcomes["a"].len() == 1));
}

#[test]
fn a_schedule_advances_without_loading_its_history() {
    let (mut steward, mut other) = (loaded(), Document::new(app()));
    for edit in [deploy(Vec::new()), note(0, 1, None, Some(1)), Edit::Restart { service: None }] {
        other.apply(&steward.edit(EditorId([1; 16]), &edit).unwrap()).unwrap();
    }
    steward.close();
    other.close();
    for cursor in 2..100 {
        other.apply(&steward.edit(EditorId([1; 16]), &note(0, 1, None, Some(cursor))).unwrap()).unwrap();
        assert_eq!((other.cursors["b"], steward.is_open(), other.is_open()), (cursor, false, false));
    }
}

#[test]
fn concurrent_notes_are_merged() {
    let mut one = Document::new(app());
    one.edit(EditorId([1; 16]), &deploy(Vec::new())).unwrap();
    let mut other = one.clone();
    let first = one.edit(EditorId([1; 16]), &note(1, 1, Some(1), Some(9))).unwrap();
    let second = other.edit(EditorId([2; 16]), &note(2, 2, Some(2), Some(4))).unwrap();
    assert!(one.apply(&second).unwrap() && other.apply(&first).unwrap());
    assert_eq!(contents(&one), contents(&other));
    assert_eq!((one.outcomes["a"]["1"].attempt, one.cursors["b"]), (2, 9));
}
