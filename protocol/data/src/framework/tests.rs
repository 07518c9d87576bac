//! Tests of admission, of the replay of a journal, and of merges.

use std::sync::Arc;

use proptest::prelude::*;
use serde_bytes::ByteBuf;

use super::limits::{BATCH_MAX, TASKS_MAX};
use super::*;
use crate::base::codec::encode;
use crate::base::ids::PeerId;
use crate::model::ServiceSpec;

const WRITER: PeerId = PeerId([1; 32]);

fn perform(table: &mut Table, call: Call) -> Result<Vec<Op>, Refusal> {
    call.validate()?;
    let caller = Caller { call: 1, user: "ada", leader: WRITER, wall: 1_800_000_000_000, incarnation: 0 };
    let ops = table.admit("jobs", &call, caller)?.ops;
    ops.iter().for_each(|op| table.apply(op.clone()));
    Ok(ops)
}

fn open(table: &mut Table) -> Vec<Op> {
    perform(table, Call::Open { failover_ms: 1_000, priority: None, epoch: None, driver: None }).unwrap()
}

fn opened() -> Table {
    let mut table = Table::default();
    table.begin_stream(1, 1, 0);
    open(&mut table);
    table
}

fn submit(table: &mut Table, ids: impl IntoIterator<Item = impl ToString>) -> Result<Vec<Op>, Refusal> {
    let template = Some(Arc::new(ServiceSpec { image: "host".into(), ..ServiceSpec::default() }));
    let task = |id| NamedTask { id, template: template.clone(), ..NamedTask::default() };
    let tasks = ids.into_iter().map(|id| task(id.to_string())).collect();
    perform(table, Call::Submit { epoch: table.epoch(), tasks })
}

/// Ends a task, and acknowledges all events.
fn complete(table: &mut Table, id: &str) {
    let update = Update(table.find(id).unwrap().0, TaskState::Exited, None, Some(0), Some(Cause::Exited), None);
    table.apply(Op::Update(update));
    perform(table, Call::Ack { epoch: table.epoch(), cursor: table.cursor(table.last_event()) }).unwrap();
}

fn ids(table: &Table) -> Vec<&str> {
    let mut ids: Vec<&str> = table.tasks().values().map(|task| task.id.as_str()).collect();
    ids.sort_unstable();
    ids
}

#[test]
fn an_id_is_accepted_once_until_it_is_acknowledged() {
    let mut table = opened();
    submit(&mut table, ["a", "a"]).unwrap();
    assert_eq!(submit(&mut table, ["a"]), Ok(Vec::new()));
    complete(&mut table, "a");
    assert_eq!(submit(&mut table, ["a"]).unwrap().len(), 1);
}

#[test]
fn a_refused_batch_changes_nothing() {
    let mut table = opened();
    assert!(matches!(submit(&mut table, 0..=BATCH_MAX), Err(Refusal::Invalid(_))));
    assert!(matches!(submit(&mut table, ["good", "no.dots"]), Err(Refusal::Invalid(_))));
    assert_eq!(table, opened());
    for first in (0..TASKS_MAX).step_by(BATCH_MAX) {
        submit(&mut table, first..first + BATCH_MAX).unwrap();
    }
    assert!(matches!(submit(&mut table, ["more"]), Err(Refusal::Busy(_))));
    assert_eq!(submit(&mut table, ["7"]), Ok(Vec::new()), "a retry needs no room");
    assert!(table.epoch() < 1 << 53);
}

#[test]
fn a_merge_keeps_new_tasks_and_does_not_revive_acknowledged_ones() {
    let mut left = opened();
    submit(&mut left, ["done-left", "done-right", "kept"]).unwrap();
    let mut right = left.clone();
    right.begin_stream(2, 2, 5);
    complete(&mut left, "done-left");
    complete(&mut right, "done-right");
    submit(&mut left, ["both", "new-left", "unconfirmed"]).unwrap();
    submit(&mut right, ["both", "new-right"]).unwrap();
    let cursor = left.cursor(left.last_event());
    for _ in 0..2 {
        right.merge(&left, 9, Confirmed { submitted: left.header().submitted - 1, ..Confirmed::all_of(&left) });
        assert_eq!(ids(&right), ["both", "kept", "new-left", "new-right"]);
    }
    assert_eq!(right.resume(Some(&cursor)), Ok(right.header().acked), "the reader gets all unacknowledged events");
    assert_eq!(right.resume(Some("ffffffff-1")), Err(Refusal::CursorUnknown));
}

#[test]
fn a_newer_epoch_learns_the_end_of_a_task_that_an_older_one_acknowledged() {
    for is_head in [false, true] {
        let mut old = opened();
        submit(&mut old, ["a"]).unwrap();
        let mut new = old.clone();
        if is_head { &mut new } else { &mut old }.begin_stream(2, 2, 5);
        open(&mut new);
        complete(&mut old, "a");
        let epoch = new.epoch();
        let (mut head, other) = if is_head { (new, old) } else { (old, new) };
        head.merge(&other, 9, Confirmed::all_of(&other));
        assert_eq!((head.epoch(), head.find("a").unwrap().1.state), (epoch, TaskState::Lost));
    }
}

/// Two tables that have each accepted the id `both`.
fn rivals() -> (Table, Table) {
    let (mut left, mut right) = (opened(), opened());
    right.begin_stream(2, 2, 5);
    submit(&mut left, ["both"]).unwrap();
    submit(&mut right, ["both"]).unwrap();
    (left, right)
}

#[test]
fn a_copy_that_gave_way_is_replaced_by_the_one_that_stayed() {
    let (mut left, mut right) = rivals();
    right.merge(&left, 9, Confirmed::all_of(&left));
    left.begin_stream(3, 3, 9);
    open(&mut left);
    left.merge(&right, 2, Confirmed::all_of(&right));
    assert_eq!(left.find("both").map(|(one, task)| (one.stream(), task.state)), Some((2, TaskState::Pending)));
}

#[test]
fn an_unconfirmed_copy_counts_once_another_has_given_way_to_it() {
    let (mut left, mut right) = rivals();
    let confirmed = Confirmed { submitted: 0, ..Confirmed::all_of(&right) };
    right.merge(&left, 9, Confirmed::all_of(&left));
    left.begin_stream(3, 3, 9);
    left.merge(&right, 2, confirmed.within(&right));
    assert_eq!(ids(&left), ["both"]);
}

#[test]
fn an_epoch_that_no_client_has_received_does_not_count() {
    let mut crashed = opened();
    submit(&mut crashed, ["a"]).unwrap();
    let (confirmed, mut successor) = (Confirmed::all_of(&crashed), crashed.clone());
    open(&mut crashed);
    successor.begin_stream(2, 2, 5);
    complete(&mut successor, "a");
    successor.merge(&crashed, 6, confirmed);
    assert_eq!((successor.epoch(), successor.task_count()), (confirmed.epoch, 0));
}

/// The segments of a stream with two checkpoints, and its final table.
fn stream() -> (Vec<Segment>, Table) {
    let (mut table, mut segments) = (opened(), Vec::<Segment>::new());
    let mut write = |ops: &[Op], checkpoint| {
        let (number, ops) = (segments.len() as u64 + 1, ops.iter().map(|op| ByteBuf::from(encode(op))).collect());
        segments.push(Segment { stream: 1, term: 1, number, confirmed: Confirmed::default(), checkpoint, ops });
    };
    write(&table.checkpoint(), Some((1, 1)));
    write(&submit(&mut table, ["a", "b"]).unwrap(), None);
    write(&open(&mut table), None);
    let checkpoint = table.checkpoint();
    write(&checkpoint[..2], Some((4, 5)));
    write(&checkpoint[2..], Some((4, 5)));
    write(&submit(&mut table, ["c"]).unwrap(), None);
    (segments, table)
}

proptest! {
    #[test]
    fn segments_give_the_same_table_in_any_order(order in Just((0..6).collect::<Vec<u32>>()).prop_shuffle(), lost in 0u32..3) {
        let ((segments, table), mut journal) = (stream(), Journal::default());
        for index in order.into_iter().filter(|index| *index != lost) {
            journal.take(0, WRITER, index, Some(segments[index as usize].clone()));
        }
        prop_assert_eq!(journal.head().map(|(_, table)| table), Some(&table));
        (0..6).for_each(|index| journal.take(0, WRITER, index, None));
        prop_assert!(journal.streams().is_empty());
    }
}
