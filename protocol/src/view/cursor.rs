//! A cursor into an app's event log. A client can pass it to any peer to get the events that it has not seen.
//!
//! Many peers write an app's events, each with its own clock, and a partition can deliver an event an hour late. A
//! timestamp is therefore not enough. The cursor records the last event read from each writer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::api::AppEvent;
use crate::base::order::OrderBy;
use crate::model::event_log::EVENTS_MAX;

/// The maximum number of writers in a cursor. For the others it records one id up to which everything was read.
const WRITERS_MAX: usize = 32;
/// The separator between the ids in a cursor.
const NEXT: char = '~';

/// The position of a reader in an app's events. An event id is also a valid cursor, and covers all events up to that
/// id.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    /// For writers that are not listed, everything up to this id was read.
    others: String,
    writers: BTreeMap<String, Read>,
}

/// The events of one writer that were read.
#[derive(Clone, Debug, Default)]
struct Read {
    /// The latest timestamp among them, in ms.
    at: u64,
    /// All events up to this sequence number were read.
    through: u64,
    /// Later events that were read while an earlier one is still missing.
    beyond: BTreeSet<u64>,
}

/// Splits an event id into its timestamp, writer and sequence number.
fn parts(id: &str) -> Option<(u64, &str, u64)> {
    let mut words = id.splitn(3, '-');
    Some((words.next()?.parse().ok()?, words.next()?, words.next()?.parse().ok()?))
}

impl Cursor {
    /// Parses a cursor or an event id. Any other text gives a cursor that has read nothing.
    pub fn of(text: &str) -> Self {
        let (others, named) = text.split_once(NEXT).unwrap_or((text, ""));
        let read = |(at, writer, through): (u64, &str, u64)| {
            (writer.to_string(), Read { at, through, beyond: BTreeSet::new() })
        };
        let writers = named.split(NEXT).take(WRITERS_MAX).filter_map(parts).map(read).collect();
        Self { others: parts(others).map_or(String::new(), |_| others.to_string()), writers }
    }

    fn has(&self, id: &str) -> bool {
        let Some((at, writer, number)) = parts(id) else { return false };
        match self.writers.get(writer) {
            // A later timestamp with a used number means that the writer's counter was reset.
            Some(read) => at <= read.at && (number <= read.through || read.beyond.contains(&number)),
            None => id <= self.others.as_str(),
        }
    }

    fn take(&mut self, id: &str) {
        let Some((at, writer, number)) = parts(id) else { return };
        let read = self.writers.entry(writer.to_string()).or_default();
        if number <= read.through && at > read.at {
            *read = Read::default();
        }
        read.at = read.at.max(at);
        read.beyond.insert(number);
        // Older events have been overwritten and will not arrive.
        read.through = read.through.max(number.saturating_sub(EVENTS_MAX));
        while read.beyond.remove(&read.through.saturating_add(1)) {
            read.through += 1;
        }
        read.beyond.retain(|number| *number > read.through);
    }

    /// Takes all events that a peer holds and returns the unread ones, each with its cursor in `next`. An event that
    /// arrives later counts as unread, however old it is.
    pub fn read(&mut self, events: Vec<AppEvent>) -> Vec<AppEvent> {
        let (old, mut new): (Vec<AppEvent>, Vec<AppEvent>) = events.into_iter().partition(|event| self.has(&event.id));
        old.iter().for_each(|event| self.take(&event.id));
        self.others.clear();
        for event in &mut new {
            self.take(&event.id);
            event.next = Some(self.to_string());
        }
        new
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut writers: Vec<(&String, &Read)> = self.writers.iter().collect();
        writers.order_by_key(|(_, read)| Reverse(read.at));
        let id = |(writer, read): &(&String, &Read)| format!("{:013}-{writer}-{:08}", read.at, read.through);
        write!(f, "{}", writers.get(WRITERS_MAX).map_or(self.others.clone(), id))?;
        writers.iter().take(WRITERS_MAX).try_for_each(|writer| write!(f, "{NEXT}{}", id(writer)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at: u64, writer: &str, number: u64) -> AppEvent {
        let word = |text: &str| text.to_string();
        let (id, machine) = (format!("{at:013}-{writer}-{number:08}"), word(writer));
        let (what, subject, text) = (word("placed"), word("shop.web.1"), word("on m1"));
        AppEvent { id, at: word("2026-01-01T00:00:00.000Z"), machine, what, subject, text, next: None }
    }

    fn ids(events: &[AppEvent]) -> Vec<&str> {
        events.iter().map(|event| &event.id[event.id.len() - 10..]).collect()
    }

    #[test]
    fn late_events_from_a_partition_are_returned() {
        let mut held = vec![event(10, "a", 1), event(20, "b", 1), event(50, "a", 2)];
        let told = Cursor::default().read(held.clone());
        assert_eq!(told.len(), 3);
        // Events from the other side of a partition, and from a slow clock.
        held.extend([event(30, "b", 2), event(5, "c", 1), event(60, "a", 3)]);
        let next = told[2].next.as_deref().unwrap();
        assert_eq!(ids(&Cursor::of(next).read(held.clone())), ["b-00000002", "c-00000001", "a-00000003"]);
        // A cursor from the middle of the list skips nothing either.
        let next = told[0].next.as_deref().unwrap();
        assert_eq!(Cursor::of(next).read(held).len(), 5);
    }

    #[test]
    fn an_event_id_works_as_a_cursor() {
        let mut held = vec![event(10, "a", 1), event(20, "b", 1), event(50, "a", 2)];
        let mut cursor = Cursor::of(&held[1].id);
        assert_eq!(ids(&cursor.read(held.clone())), ["a-00000002"]);
        held.push(event(1, "c", 1));
        let told = cursor.read(held.clone());
        assert_eq!(ids(&told), ["c-00000001"]);
        assert!(Cursor::of(told[0].next.as_deref().unwrap()).read(held.clone()).is_empty());
        for nonsense in ["", "x", "~", "~~x-y-z"] {
            assert_eq!(Cursor::of(nonsense).read(held.clone()).len(), 4, "{nonsense}");
        }
    }

    #[test]
    fn an_event_that_arrives_early_does_not_hide_a_missing_one() {
        let mut cursor = Cursor::default();
        cursor.read(vec![event(10, "a", 1)]);
        let told = cursor.read(vec![event(10, "a", 1), event(30, "a", 3)]);
        let all = vec![event(10, "a", 1), event(20, "a", 2), event(30, "a", 3)];
        assert_eq!(ids(&Cursor::of(told[0].next.as_deref().unwrap()).read(all.clone()))[0], "a-00000002");
        // A reader that keeps its cursor gets only the missing event.
        let told = cursor.read(all.clone());
        assert_eq!(ids(&told), ["a-00000002"]);
        assert!(Cursor::of(told[0].next.as_deref().unwrap()).read(all).is_empty());
    }

    #[test]
    fn events_after_a_counter_reset_are_returned() {
        let mut cursor = Cursor::default();
        cursor.read((1..=9).map(|number| event(number, "a", number)).collect());
        assert_eq!(cursor.read(vec![event(100, "a", 1), event(101, "a", 2)]).len(), 2);
    }

    #[test]
    fn the_cursor_is_bounded_and_repeats_nothing() {
        let names: Vec<String> = (0..100).map(|writer| format!("{writer:08x}")).collect();
        let wrote = |writer: usize| (1..=250).skip(150).map(move |number| (writer, number));
        let mut held: Vec<AppEvent> = (0..100)
            .flat_map(wrote)
            .map(|(writer, number)| event(1_000 * number + writer as u64, &names[writer], number))
            .collect();
        held.sort_by(|one, other| one.id.cmp(&other.id));
        let told = Cursor::default().read(held.clone());
        let next = told.last().unwrap().next.clone().unwrap();
        assert!(next.len() < 1_200, "{} bytes", next.len());
        assert!(Cursor::of(&next).read(held.clone()).is_empty());
        held.push(event(251_000, &names[3], 251));
        assert_eq!(Cursor::of(&next).read(held).len(), 1);
    }
}
