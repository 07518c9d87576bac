//! The files of the audit log: their names, and which of them a machine deletes.

use std::collections::{BTreeMap, BinaryHeap};
use std::fmt;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::is_dns_label;

/// The longest time for which a file takes entries.
pub const DAY_MS: u64 = 86_400_000;
/// A file of this size takes no more entries.
pub const SEGMENT_BYTES: u64 = 256 << 10;
/// A file counts as at least this size, which bounds the number of files.
const CHARGE_MIN: u64 = 16 << 10;
/// The namespace of the cluster's entries in a file name.
const CLUSTER_NAME: &str = "_";

/// The owner of an entry: the cluster, or one incarnation of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope(pub Option<(String, u32)>);

/// The kinds of entry. Each has its own disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Class {
    Changes,
    /// Summaries of routine requests, and a user's changes beyond the hourly allowance.
    Bulk,
    /// Summaries of refusals and of strangers' requests.
    Refusals,
    /// The history's runs. Like `Hours`, they are in a directory of their own.
    Runs,
    /// The history's charges for reserved resources.
    Hours,
}

impl Class {
    const ALL: [Self; 5] = [Self::Changes, Self::Bulk, Self::Refusals, Self::Runs, Self::Hours];

    fn word(self) -> &'static str {
        match self {
            Self::Changes => "changes",
            Self::Bulk => "bulk",
            Self::Refusals => "refusals",
            Self::Runs => "runs",
            Self::Hours => "hours",
        }
    }

    /// The bytes that one machine keeps for one scope, and for all.
    fn budgets(self) -> (u64, u64) {
        match self {
            Self::Changes => (64 << 20, 512 << 20),
            Self::Bulk => (32 << 20, 128 << 20),
            Self::Refusals => (8 << 20, 32 << 20),
            Self::Runs => (64 << 20, 256 << 20),
            // With its copies, a user whose tasks keep ending takes about 40 MiB in a month.
            Self::Hours => (256 << 20, 256 << 20),
        }
    }
}

/// The entries that share a budget.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Lane {
    pub scope: Scope,
    pub class: Class,
}

impl Lane {
    pub fn new(scope: Scope, class: Class) -> Self {
        Self { scope, class }
    }
}

/// One file. It only grows, and every copy is a prefix of its origin's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Segment {
    pub lane: Lane,
    /// The machine that wrote it.
    pub origin: PeerId,
    /// The time of its first write, in ms since the Unix epoch.
    pub begun: u64,
}

/// A machine's files and their lengths.
pub type Segments = BTreeMap<Segment, u64>;

impl Segment {
    pub fn new(lane: Lane, origin: PeerId, begun: u64) -> Self {
        Self { lane, origin, begun }
    }

    /// Parses a file name, which is the text of a segment.
    pub fn parse(name: &str) -> Option<Self> {
        let [namespace, incarnation, class, origin, begun, "jsonl"] = name.split('.').collect::<Vec<_>>()[..] else {
            return None;
        };
        let scope = match namespace {
            CLUSTER_NAME => Scope(None),
            _ if is_dns_label(namespace) => Scope(Some((namespace.into(), incarnation.parse().ok()?))),
            _ => return None,
        };
        let class = Class::ALL.into_iter().find(|one| one.word() == class)?;
        let segment = Self::new(Lane::new(scope, class), PeerId::from_hex(origin)?, begun.parse().ok()?);
        (segment.to_string() == name).then_some(segment)
    }

    /// The time from which it takes no entries.
    pub fn closes(&self) -> u64 {
        self.begun.saturating_add(DAY_MS)
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (namespace, incarnation) =
            self.lane.scope.0.as_ref().map_or((CLUSTER_NAME, 0), |(name, n)| (name.as_str(), *n));
        write!(f, "{namespace}.{incarnation}.{}.{}.{}.jsonl", self.lane.class.word(), self.origin.hex(), self.begun)
    }
}

/// Selects the files to delete: those before `horizon`, and the oldest of the largest lanes until all budgets hold.
pub fn surplus(files: &Segments, horizon: u64) -> Vec<Segment> {
    let mut deleted = Vec::new();
    for class in Class::ALL {
        let mut lanes: BTreeMap<&Lane, Vec<(&Segment, u64)>> = BTreeMap::new();
        for (segment, length) in files.iter().filter(|(segment, _)| segment.lane.class == class) {
            match segment.closes() <= horizon {
                true => deleted.push(segment.clone()),
                false => lanes.entry(&segment.lane).or_default().push((segment, CHARGE_MIN.max(*length))),
            }
        }
        let mut lanes: Vec<_> = lanes.into_values().collect();
        lanes.iter_mut().for_each(|lane| lane.sort_by_key(|(segment, _)| std::cmp::Reverse(segment.begun)));
        let mut sizes: BinaryHeap<(u64, usize)> =
            lanes.iter().map(|lane| lane.iter().map(|(_, bytes)| bytes).sum::<u64>()).zip(0..).collect();
        let (mut total, (lane_max, total_max)) = (sizes.iter().map(|(size, _)| size).sum::<u64>(), class.budgets());
        while let Some((size, lane)) = sizes.pop().filter(|(size, _)| *size > lane_max || total > total_max) {
            let Some((oldest, bytes)) = lanes[lane].pop() else { break };
            deleted.push(oldest.clone());
            total -= bytes;
            sizes.push((size - bytes, lane));
        }
    }
    deleted
}

/// The lanes that may have lost files to a budget, each with the time at which its oldest file was begun.
#[doc(hidden)]
pub fn full_lanes(files: &Segments, class: Class) -> Vec<(&Lane, u64)> {
    let mut lanes: BTreeMap<&Lane, (u64, u64)> = BTreeMap::new();
    for (segment, length) in files.iter().filter(|(segment, _)| segment.lane.class == class) {
        let (size, oldest) = lanes.entry(&segment.lane).or_insert((0, u64::MAX));
        *size += CHARGE_MIN.max(*length);
        *oldest = segment.begun.min(*oldest);
    }

    // A deletion frees one file, whose last line may exceed the usual size.
    let margin = 2 * SEGMENT_BYTES;
    let (lane_max, total_max) = class.budgets();
    let total: u64 = lanes.values().map(|(size, _)| size).sum();
    let largest = lanes.values().map(|(size, _)| *size).max().unwrap_or(0);

    // When all lanes together exceed their budget, the largest ones give way.
    let limit = if total + margin > total_max { lane_max.min(largest) } else { lane_max };
    lanes.into_iter().filter(|(_, (size, _))| size + margin > limit).map(|(lane, (_, oldest))| (lane, oldest)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(namespace: &str, class: Class, times: std::ops::Range<u64>) -> Segments {
        let lane = Lane::new(Scope(Some((namespace.into(), 0))), class);
        times.map(|begun| (Segment::new(lane.clone(), PeerId([1; 32]), begun), 1 << 20)).collect()
    }

    #[test]
    fn only_the_name_of_a_segment_parses() {
        for scope in [Scope(None), Scope(Some(("shop".into(), 3)))] {
            let segment = Segment::new(Lane::new(scope, Class::Bulk), PeerId([1; 32]), 5);
            let name = segment.to_string();
            assert_eq!(Segment::parse(&name), Some(segment));
            for other in [format!("../{name}"), format!("/{name}"), name.replace(".5.", ".05."), format!("{name}~")] {
                assert_eq!(Segment::parse(&other), None, "{other}");
            }
        }
    }

    #[test]
    fn a_flood_evicts_only_its_own_oldest_files() {
        let mut all = files("quiet", Class::Changes, 0..3);
        all.extend(files("loud", Class::Changes, 0..3));
        all.extend(files("loud", Class::Refusals, 10..110));
        assert_eq!(surplus(&all, 0), files("loud", Class::Refusals, 10..102).into_keys().collect::<Vec<_>>());
    }

    #[test]
    fn the_largest_namespaces_give_way_when_all_together_exceed_the_budget() {
        let mut all = files("quiet", Class::Changes, 0..32);
        all.extend((0..10).flat_map(|n| files(&format!("loud{n}"), Class::Changes, 100..160)));
        let deleted = surplus(&all, 0);
        assert_eq!(deleted.len(), 632 - 512);
        assert!(deleted.iter().all(|segment| (100..112).contains(&segment.begun)));
    }

    #[test]
    fn only_a_lane_at_its_budget_is_full() {
        let mut all = files("quiet", Class::Runs, 0..3);
        all.extend(files("loud", Class::Runs, 10..110));
        for segment in surplus(&all, 0) {
            all.remove(&segment);
        }
        let loud = Lane::new(Scope(Some(("loud".into(), 0))), Class::Runs);
        assert_eq!(full_lanes(&all, Class::Runs), [(&loud, 46)]);
    }

    #[test]
    fn a_file_goes_once_its_last_possible_entry_has_expired() {
        let all = files("shop", Class::Changes, 10..12);
        assert_eq!([9, 10, 11].map(|begun| surplus(&all, begun + DAY_MS).len()), [0, 1, 2]);
    }
}
