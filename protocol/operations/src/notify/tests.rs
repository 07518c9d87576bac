//! Tests a sender and its journal with invented troubles. The simulator's stories test them in a cluster.

use rialto_protocol::base::codec::{decode, encode};
use rialto_protocol::model::setting::VALUE_BYTES_MAX;
use rialto_protocol::view::Trouble;

use super::NotifyState::{Changed, Firing, Resolved};
use super::journal::Journal;
use super::message::shortened;
use super::sender::{INCIDENTS_MAX, Moment, Sender};
use super::survey::{OVERFLOW, Troubles, key_of};
use super::{DiskLevel, NotifyEvent, NotifyState};

struct Bench {
    journal: Journal,
    sender: Sender,
    now: Moment,
    is_reachable: bool,
}

impl Bench {
    fn new() -> Self {
        Self::taking_over(&Journal::new("target"), 1_000_000)
    }

    fn taking_over(journal: &Journal, wall: u64) -> Self {
        let journal: Journal = decode(&encode(journal)).unwrap();
        let (sender, now) =
            (Sender::new(&journal, 0), Moment { ms: 0, wall, is_minority: false, is_forecast_off: false });
        Self { journal, sender, now, is_reachable: true }
    }

    /// Runs with these troubles, and returns the events of each attempt.
    fn run(&mut self, seconds: u64, troubles: &[Trouble]) -> Vec<Vec<NotifyEvent>> {
        let troubles: Troubles = troubles.iter().map(|trouble| (key_of(trouble), trouble.clone())).collect();
        let mut messages = Vec::new();
        for _ in 0..seconds / 2 {
            (self.now.ms, self.now.wall) = (self.now.ms + 2_000, self.now.wall + 2_000);
            let entries = self.sender.step(&mut self.journal, &troubles, self.now, &|name| name != "removed");
            if !entries.is_empty() {
                messages.push(entries.iter().filter_map(|(key, entry)| self.journal.event(*key, entry)).collect());
                self.journal.attempted(&entries, (!self.is_reachable).then(|| "refused".into()), self.now.wall);
            }
        }
        messages
    }

    fn states(&mut self, seconds: u64, troubles: &[Trouble]) -> Vec<NotifyState> {
        self.run(seconds, troubles).concat().iter().map(|event| event.state).collect()
    }
}

fn down(name: &str) -> Trouble {
    Trouble::new(Trouble::MACHINE_DOWN, None, name, format!("machine {name} is down"))
}

#[test]
fn an_incident_has_one_event_for_its_start_each_stage_and_its_recovery() {
    let (mut bench, mut trouble) = (Bench::new(), down("m1"));
    let first = bench.run(600, &[trouble.clone()]).concat();
    trouble.text = "other words".into();
    assert_eq!(bench.states(60, &[trouble.clone()]), []);
    trouble.stage = 1;
    let second = bench.run(60, &[trouble.clone()]).concat();
    trouble.is_uncertain = true;
    assert_eq!(bench.states(60, &[trouble]), []);
    let events = [first, second, bench.run(60, &[]).concat()].concat();
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.state)), [Firing, Changed, Resolved]);
    assert!(events.iter().all(|event| event.incident == events[0].incident && event.since == events[0].since));
    assert!(events[0].id != events[1].id && events[1].id != events[2].id);
    assert_ne!(bench.run(60, &[down("m1")])[0][0].incident, events[0].incident);
}

/// A sender that reached neither its peers nor the target, and saw m1 fail and return this often.
fn cut_off(failures: usize) -> Bench {
    let mut bench = Bench::new();
    bench.is_reachable = false;
    bench.now.is_minority = true;
    for _ in 0..failures {
        bench.run(60, &[down("m1")]);
        bench.run(60, &[]);
    }
    bench
}

#[test]
fn a_delivered_incident_is_resolved_although_a_cut_off_sender_withdrew_it() {
    for failures in [1, 2] {
        let mut connected = Bench::new();
        let start = connected.run(60, &[down("m1")]).concat();
        let isolated = cut_off(failures);
        for (own, other) in [(&connected, &isolated), (&isolated, &connected)] {
            let mut healed = Bench::taking_over(&own.journal, isolated.now.wall);
            healed.journal.merge(&other.journal);
            let events = healed.run(600, &[]).concat();
            let events = Vec::from_iter(events.iter().map(|event| (event.state, &event.incident)));
            assert_eq!(events, [(Resolved, &start[0].incident)]);
        }
    }
}

#[test]
fn a_start_that_arrives_after_the_recovery_gets_another_recovery() {
    for (delay_s, expected) in [(0, &[][..]), (200, &[Resolved][..])] {
        let mut first = Bench::new();
        first.run(60, &[down("m1")]);
        assert_eq!(first.states(60, &[]), [Resolved]);

        let mut second = Bench::new();
        second.run(delay_s, &[]);
        assert_eq!(second.states(60, &[down("m1")]), [Firing]);

        for (own, other) in [(&first, &second), (&second, &first)] {
            let mut healed = Bench::taking_over(&own.journal, second.now.wall);
            healed.journal.merge(&other.journal);
            assert_eq!(healed.states(600, &[]), expected);

            // The reports of both sides outlast the new recovery.
            healed.journal.merge(&own.journal);
            healed.journal.merge(&other.journal);
            assert_eq!(healed.states(600, &[]), []);
        }
    }
}

#[test]
fn an_incident_that_is_withdrawn_during_its_delivery_is_resolved() {
    let mut bench = Bench::new();
    bench.journal.open(key_of(&down("m1")), &down("m1"), bench.now.wall, true);
    let sent = Vec::from_iter(bench.journal.entries.clone());
    bench.journal.merge(&cut_off(1).journal);
    bench.journal.attempted(&sent, None, bench.now.wall);
    assert_eq!(bench.states(600, &[]), [Resolved]);
}

#[test]
fn a_withdrawn_incident_can_begin_again_after_the_clock_went_back() {
    let withdrawn = cut_off(1).journal;
    let mut bench = Bench::taking_over(&withdrawn, 0);
    bench.journal.open(key_of(&down("m1")), &down("m1"), 0, false);
    bench.journal.merge(&withdrawn);
    assert!(bench.journal.entries.values().all(|entry| entry.is_open));
    assert_eq!(bench.states(600, &[down("m1")]), [Firing]);
}

#[test]
fn short_and_flapping_troubles_send_few_messages() {
    let mut bench = Bench::new();
    let mut flap = |seconds| -> Vec<NotifyState> {
        (0..20).flat_map(|_| [bench.states(seconds, &[down("m1")]), bench.states(seconds, &[])].concat()).collect()
    };
    assert_eq!(flap(8), []);
    assert_eq!(flap(40), [Firing, Resolved, Firing, Resolved, Firing]);
    assert_eq!(bench.states(300, &[]), [Resolved]);
}

#[test]
fn a_storm_is_one_message_and_leaves_room_for_the_cluster() {
    let failing = |n| Trouble::new(Trouble::TASK_FAILING, Some("team"), format!("{n}{:300}", ""), "é".repeat(900));
    let (mut bench, mut storm) = (Bench::new(), Vec::from_iter((0..200).map(failing)));
    assert!(bench.run(4, &storm[..7]).is_empty());
    let messages = bench.run(40, &storm);
    assert_eq!((messages.len(), messages[0].len()), (1, INCIDENTS_MAX + 1));
    assert!(messages[0].iter().any(|event| event.kind == OVERFLOW && event.text.contains("170 task_failing")));

    storm.extend((0..50).map(|n| down(&format!("{n}{:400}", ""))));
    storm.push(Trouble::new(Trouble::QUORUM_LOST, None, "locks", String::new()));
    let events = bench.run(40, &storm).concat();
    let count = |kind| events.iter().filter(|event| event.kind == kind).count();
    assert_eq!((count(Trouble::MACHINE_DOWN), count(Trouble::QUORUM_LOST)), (INCIDENTS_MAX, 1));
    assert!(encode(&bench.journal).len() <= VALUE_BYTES_MAX);
    assert_eq!(bench.states(40, &[]), [Resolved; 2 * INCIDENTS_MAX + 2]);
}

#[test]
fn a_target_that_was_unreachable_learns_of_an_incident_that_has_ended() {
    let mut bench = Bench::new();
    bench.is_reachable = false;
    let (work, attempts) = (bench.journal.work(), bench.run(60, &[down("m1")]));
    assert!((3..6).contains(&attempts.len()) && attempts.iter().all(|events| *events == attempts[0]));
    assert_ne!(bench.journal.work(), work);
    bench.run(20, &[]);
    bench.is_reachable = true;
    let events = bench.run(300, &[]).concat();
    assert_eq!((events.len(), &*events[0].text), (1, "machine m1 is no longer down (before: machine m1 is down)"));
    assert_eq!(bench.journal.last.error, None);
}

#[test]
fn a_removed_machine_is_not_reported_as_recovered() {
    let mut bench = Bench::new();
    bench.run(60, &[down("removed")]);

    let events = bench.run(60, &[]).concat();
    assert_eq!(events[0].line(), "Resolved: machine removed was removed from the cluster");
}

#[test]
fn retries_end_after_a_day() {
    let mut bench = Bench::new();
    bench.is_reachable = false;
    assert!(bench.run(3_600, &[down("m1")]).len() < 20);
    bench.now.wall += 86_400_000;
    assert!(bench.run(1_000, &[down("m1")]).is_empty());
}

#[test]
fn a_machine_that_was_cut_off_from_everything_raises_no_alarm_afterwards() {
    let mut bench = Bench::new();
    (bench.is_reachable, bench.now.is_minority) = (false, true);
    assert!(bench.run(60, &[down("m1"), down("m2")])[0][0].text.contains("cut off"));
    (bench.is_reachable, bench.now.is_minority) = (true, false);
    assert_eq!(bench.states(600, &[]), []);
}

#[test]
fn a_successor_repeats_an_unreported_event_with_its_id() {
    let mut first = Bench::new();
    first.run(60, &[down("m1")]);
    let mut second = Bench::taking_over(&first.journal, first.now.wall + 7_777);
    let sent = first.run(60, &[down("m1"), down("m2")]).concat();
    let again = second.run(60, &[down("m1"), down("m2"), down("m3")]).concat();
    assert_eq!((sent.len(), again.len()), (1, 2));
    assert!(again.iter().any(|event| event.id == sent[0].id));
}

#[test]
fn both_sides_of_a_partition_get_their_recoveries() {
    let (mut left, mut right) = (Bench::new(), Bench::new());
    left.run(60, &[down("m3")]);
    right.run(60, &[down("m1"), down("m2")]);
    let before = left.journal.clone();
    left.journal.merge(&right.journal);
    right.journal.merge(&before);
    assert_eq!(left.journal, right.journal);
    assert_eq!(left.states(60, &[]), [Resolved; 3]);
}

#[test]
fn an_old_journal_revives_no_forgotten_incident_and_no_id_returns() {
    let (mut bench, lasting) = (Bench::new(), down("lasting"));
    let first = bench.run(30, &[down("m1")]).concat();
    let old = bench.journal.clone();
    for round in 0..7 {
        let troubles = (0..25).map(|n| down(&format!("{round}-{n}"))).chain([lasting.clone()]);
        bench.run(30, &Vec::from_iter(troubles));
        bench.run(30, std::slice::from_ref(&lasting));
    }
    assert_eq!(bench.journal.entries.len(), 129);
    let (before, mut reversed) = (bench.journal.clone(), old.clone());
    bench.journal.merge(&old);
    reversed.merge(&before);
    assert!(bench.journal == before && reversed == before);
    let again = bench.run(30, &[down("m1"), lasting]).concat();
    assert!(again.len() == 1 && again[0].incident != first[0].incident);
}

#[test]
fn a_disk_recovers_later_than_it_fills() {
    let (fine, filling) = (DiskLevel::Fine, DiskLevel::Filling);
    assert_eq!([9, 12].map(|free| fine.next(free << 30, 100 << 30)), [filling, fine]);
    assert_eq!([12, 16].map(|free| filling.next(free << 30, 100 << 30)), [filling, fine]);
    assert_eq!([fine.next(50 << 30, 4 << 40), fine.next(0, 0)], [fine, fine]);
}

#[test]
fn a_text_is_one_bounded_line() {
    assert_eq!(shortened("a\r\nBcc: b\u{1b}\u{2028}", 99), "a  Bcc: b  ");
    assert_eq!(shortened("ééééé", 8), "éé...");
}

#[test]
fn a_message_that_misses_a_recipient_shows_the_problem_and_is_not_repeated() {
    let mut bench = Bench::new();
    bench.is_reachable = false;
    assert!(!bench.run(20, &[down("m1")]).is_empty());
    let entries = Vec::from_iter(bench.journal.entries.clone());
    bench.journal.attempted_partly(&entries, "no such user", bench.now.wall);
    bench.is_reachable = true;
    assert!(bench.run(600, &[down("m1")]).is_empty());
    assert_eq!((bench.journal.last.error.as_deref(), bench.journal.last.failures), (Some("no such user"), 0));
    assert_eq!(bench.states(60, &[]), [Resolved]);
}

fn short(name: &str) -> Trouble {
    Trouble::new(Trouble::SERVICE_DOWN, Some("team"), name, format!("{name} has 0 of 1 task ready"))
}

#[test]
fn a_cause_and_its_lasting_consequences_are_one_message() {
    let [db, web] = ["shop.db", "shop.web"].map(|name| {
        let mut trouble = short(name);
        trouble.cause = Some((Trouble::MACHINE_DOWN, "m1".into()));
        trouble
    });
    let mut bench = Bench::new();
    assert!(bench.run(16, &[down("m1"), db.clone(), web]).is_empty());
    let messages = bench.run(600, &[down("m1"), db]);
    let [events] = &messages[..] else { panic!("{messages:?}") };
    let about = |subject: &str| events.iter().find(|event| event.subject == subject).unwrap();
    assert_eq!((events.len(), about("shop.db").cause.as_ref()), (2, Some(&about("m1").incident)));

    // The machine's return says nothing about the service.
    let ended = bench.run(600, &[short("shop.db")]).concat();
    assert_eq!(Vec::from_iter(ended.iter().map(|event| (&*event.subject, event.state))), [("m1", Resolved)]);
}

#[test]
fn brief_outages_that_keep_returning_are_one_incident_unless_commands_cause_them() {
    for is_planned in [false, true] {
        let mut bench = Bench::new();
        let mut trouble = short("shop.web");
        trouble.is_planned = is_planned;
        let round = |_| [bench.states(4, std::slice::from_ref(&trouble)), bench.states(40, &[])].concat();
        let mut states: Vec<_> = (0..20).flat_map(round).collect();
        states.extend(bench.states(300, &[]));
        assert_eq!(states, if is_planned { vec![] } else { vec![Firing, Resolved] });
    }
}
