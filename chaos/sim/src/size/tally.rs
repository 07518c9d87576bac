//! Counters for messages and bytes by kind, and for the real time that each kind of event takes. The brain is not aware
//! of them.

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_protocol::Event;
use rialto_protocol::wire::Message;

/// A count of messages and their bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub messages: u64,
    pub bytes: u64,
}

/// A count of events, with their total and maximum duration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub events: u64,
    pub took: Duration,
    pub most: Duration,
}

/// All counters of one measurement period.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    pub traffic: BTreeMap<&'static str, Traffic>,
    /// The traffic between peers without a link, excluding requested clock reports. In an idle cluster, this is only
    /// anti-entropy.
    pub apart: Traffic,
    pub costs: BTreeMap<&'static str, Cost>,
    /// The number of received frames that were new. `duplicates` counts the others.
    pub news: u64,
    pub duplicates: u64,
    /// The number of received clock reports that were new. `vitals_duplicates` counts the others.
    pub vitals_news: u64,
    pub vitals_duplicates: u64,
    pub reports: BTreeMap<&'static str, u64>,
}

impl Traffic {
    fn and(self, other: &Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

impl Cost {
    fn and(self, other: &Self) -> Self {
        Self { events: self.events + other.events, took: self.took + other.took, most: self.most.max(other.most) }
    }
}

impl Tally {
    /// Adds another set of counters.
    pub fn add(&mut self, other: Tally) {
        for (word, more) in other.traffic {
            self.traffic.entry(word).and_modify(|traffic| *traffic = traffic.and(&more)).or_insert(more);
        }
        for (kind, more) in other.costs {
            self.costs.entry(kind).and_modify(|cost| *cost = cost.and(&more)).or_insert(more);
        }
        for (what, more) in other.reports {
            *self.reports.entry(what).or_default() += more;
        }
        self.apart = self.apart.and(&other.apart);
        self.news += other.news;
        self.duplicates += other.duplicates;
        self.vitals_news += other.vitals_news;
        self.vitals_duplicates += other.vitals_duplicates;
    }

    pub fn received(&mut self, message: &Message, is_news: bool) {
        match (message, is_news) {
            (Message::Frame(_), true) => self.news += 1,
            (Message::Frame(_), false) => self.duplicates += 1,
            (Message::Vitals(all), true) => self.vitals_news += all.len() as u64,
            (Message::Vitals(all), false) => self.vitals_duplicates += all.len() as u64,
            _ => {}
        }
    }

    pub fn sent(&mut self, message: &Message, bytes: usize) {
        self.sent_as(word(message), bytes);
    }

    pub(super) fn sent_as(&mut self, word: &'static str, bytes: usize) {
        let traffic = self.traffic.entry(word).or_default();
        traffic.messages += 1;
        traffic.bytes += bytes as u64;
    }

    pub fn handled(&mut self, kind: &'static str, took: Duration) {
        let cost = self.costs.entry(kind).or_default();
        cost.events += 1;
        cost.took += took;
        cost.most = cost.most.max(took);
    }

    pub fn total(&self) -> Traffic {
        self.traffic.values().fold(Traffic::default(), Traffic::and)
    }

    pub fn cost(&self) -> Cost {
        self.costs.values().fold(Cost::default(), Cost::and)
    }
}

/// Returns the label of an event's kind, for the report.
pub fn kind(event: &Event, is_news: bool) -> &'static str {
    match event {
        Event::Woke => "woke",
        Event::Received { message: Message::Frame(_), .. } if !is_news => "repeat frame",
        Event::Received { message: Message::Vitals(_), .. } if !is_news => "repeat vitals",
        Event::Received { message, .. } => word(message),
        Event::Link { .. } => "link",
        Event::Committed { .. } => "committed",
        Event::VitalsSigned { .. } => "vitals signed",
        Event::Request { .. } => "request",
        _ => "machine",
    }
}

fn word(message: &Message) -> &'static str {
    match message {
        Message::Heartbeat { .. } => "heartbeat",
        Message::Frame(_) => "frame",
        Message::Vitals(_) => "vitals",
        Message::Have(_) => "have",
        Message::Want(_) => "want",
        Message::Graft { .. } => "graft",
        Message::Prune => "prune",
        Message::Compare { .. } => "compare",
        Message::Digest { .. } => "digest",
        Message::Pull { .. } => "pull",
        Message::Records(_) => "records",
        Message::Keep { .. } | Message::Kept { .. } | Message::Told(_) => "copies",
        _ => "market",
    }
}
