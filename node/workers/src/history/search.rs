//! Reads one machine's files of the history, and the lines that wait for them. All methods that read block.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rialto_node_audit::Store;
use rialto_operations::audit::{Class, Lane, Segment, full_lanes};
use rialto_operations::history::{
    Batch, Charge, CopiedHours, Line, MachineHours, Parsed, Recorder, RunSelection, Totals,
};
use rialto_protocol::Now;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::facts::{Owner, RunFact};
use serde::de::DeserializeOwned;

/// The state of a machine's history at one moment.
pub struct Search {
    me: PeerId,
    /// Newest first.
    files: Vec<Listed>,
    unwritten: Batch,
    /// The lanes at their budget, each with the time from which it is complete.
    full: Vec<(Lane, u64)>,
    lost_at: Option<u64>,
}

struct Listed {
    segment: Segment,
    path: PathBuf,
    /// Later bytes hold lines that the search has as unwritten ones.
    length: u64,
    /// The latest time of a write to it.
    newest: u64,
}

impl Search {
    pub(super) fn empty(me: PeerId) -> Self {
        Self { me, files: Vec::new(), unwritten: Batch::default(), full: Vec::new(), lost_at: None }
    }

    pub(super) fn new(me: PeerId, store: &Store, recorder: &Recorder, now: Now) -> Self {
        let listed = |(segment, newest): (&Segment, u64)| Listed {
            segment: segment.clone(),
            path: store.path(segment),
            length: store.files().get(segment).copied().unwrap_or(0),
            newest,
        };
        let mut files: Vec<Listed> = store.last_writes().into_iter().map(listed).collect();
        files.sort_by_key(|file| Reverse(file.newest));

        let full = [Class::Runs, Class::Hours].into_iter().flat_map(|class| full_lanes(store.files(), class));
        let full = full.map(|(lane, complete_from)| (lane.clone(), complete_from)).collect();
        Self { me, files, unwritten: recorder.unwritten(now), full, lost_at: recorder.lost_at() }
    }

    /// Offers the ended runs of a namespace, also those in copies. Returns the reasons why some may be missing.
    pub fn offer_runs(mut self, owner: &Owner, selection: &mut RunSelection) -> BTreeSet<String> {
        for line in self.unwritten.runs.remove(owner).into_iter().flatten() {
            selection.offer(line.entry);
        }

        let mut gaps = BTreeSet::new();
        for (file, _) in self.files_of(Class::Runs).filter(|(_, of)| *of == owner) {
            if file.newest >= selection.earliest() {
                file.entries::<RunFact>(&mut gaps).into_iter().for_each(|run| selection.offer(run));
            }
        }
        gaps.extend(self.losses(Class::Runs, selection.earliest(), |of| of == owner));
        gaps
    }

    /// Sums the hours of some namespaces. It leaves out the copies of the machines in `up`, which answer for themselves.
    pub fn sum_hours(self, since: u64, is_meant: impl Fn(&Owner) -> bool, up: &BTreeSet<PeerId>) -> MachineHours {
        let mut gaps: BTreeSet<String> = self.losses(Class::Hours, since, &is_meant).into_iter().collect();
        let mut own = Totals::default();
        let mut copies = Vec::new();
        for (file, owner) in self.files_of(Class::Hours).filter(|(file, owner)| file.newest >= since && is_meant(owner))
        {
            let origin = file.segment.origin;
            if origin == self.me {
                file.add_charges(&owner.0, since, &mut own, &mut gaps);
            } else if !up.contains(&origin) {
                let mut totals = Totals::default();
                file.add_charges(&owner.0, since, &mut totals, &mut gaps);
                let name = file.segment.to_string();
                copies.push(CopiedHours {
                    origin: origin.hex(),
                    file: name,
                    length: file.length,
                    rows: totals.into_rows(),
                });
            }
        }

        for (owner, lines) in self.unwritten.charges.into_iter().filter(|(owner, _)| is_meant(owner)) {
            lines.into_iter().for_each(|line| own.add_charge(&owner.0, line.entry, since));
        }
        MachineHours { machine: self.me.hex(), own: own.into_rows(), copies, gaps }
    }

    fn files_of(&self, class: Class) -> impl Iterator<Item = (&Listed, &Owner)> {
        let of_class = self.files.iter().filter(move |file| file.segment.lane.class == class);
        of_class.filter_map(|file| Some((file, file.segment.lane.scope.0.as_ref()?)))
    }

    /// Describes what this machine has dropped of the time from `since` on.
    fn losses(&self, class: Class, since: u64, is_meant: impl Fn(&Owner) -> bool) -> Vec<String> {
        let mut losses = Vec::new();
        for (lane, complete_from) in self.full.iter().filter(|(lane, from)| lane.class == class && *from > since) {
            if let Some((namespace, _)) = lane.scope.0.as_ref().filter(|owner| is_meant(owner)) {
                let from = rfc3339(*complete_from);
                losses.push(format!("its history of the namespace {namespace} is full, and begins at {from}"));
            }
        }
        if let Some(at) = self.lost_at.filter(|at| *at >= since) {
            losses.push(format!("it dropped entries at {}, because it could not write them", rfc3339(at)));
        }
        losses
    }
}

impl Listed {
    /// The entries of the file. What it cannot read is added to `gaps`.
    fn entries<T: DeserializeOwned>(&self, gaps: &mut BTreeSet<String>) -> Vec<T> {
        let text = read_text(&self.path, self.length).unwrap_or_else(|error| {
            gaps.insert(format!("it cannot read a file of its history: {error}"));
            String::new()
        });

        let mut entries = Vec::new();
        for line in text.lines() {
            match Line::<T>::parse(line) {
                Parsed::Entry(entry) => entries.push(entry),
                Parsed::Torn => {}
                Parsed::Unknown => {
                    gaps.insert("its history has entries that are damaged or from a later version".into());
                }
            }
        }
        entries
    }

    fn add_charges(&self, namespace: &str, since: u64, totals: &mut Totals, gaps: &mut BTreeSet<String>) {
        for charge in self.entries::<Charge>(gaps) {
            totals.add_charge(namespace, charge, since);
        }
    }
}

/// Reads the start of a file. One that has expired in the meantime is empty.
fn read_text(path: &Path, length: u64) -> io::Result<String> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// By namespace, the end of this machine's last stored charge.
pub(super) fn stored_until(store: &Store, me: PeerId) -> io::Result<BTreeMap<String, u64>> {
    let mut ends = BTreeMap::new();
    for (segment, length) in store.files().iter().rev() {
        let Some((namespace, _)) = &segment.lane.scope.0 else { continue };
        if segment.origin != me || segment.lane.class != Class::Hours || ends.contains_key(namespace) {
            continue;
        }

        // The newest file may hold only a torn line.
        let text = read_text(&store.path(segment), *length)?;
        let last = text.lines().rev().find_map(|line| match Line::<Charge>::parse(line) {
            Parsed::Entry(charge) => Some(charge.to),
            _ => None,
        });
        if let Some(end) = last {
            ends.insert(namespace.clone(), end);
        }
    }
    Ok(ends)
}

#[cfg(test)]
mod tests {
    use rialto_operations::audit::Scope;
    use rialto_operations::history::Hours;

    use super::*;

    const ME: PeerId = PeerId([1; 32]);
    const NOW: Now = Now { ms: 0, wall: 1_000 };

    /// Stores a charge of one CPU hour, and returns its file.
    fn charge(store: &mut Store, owner: (&str, u32), to: u64) -> Segment {
        let mut hours = Hours::default();
        hours.cpu_hours = 1.0;
        let lane = Lane::new(Scope(Some((owner.0.into(), owner.1))), Class::Hours);
        store.write_lines(&lane, &mut vec![Line::new(Charge { from: 0, to, user: None, hours })], to).unwrap();
        store.files().keys().rfind(|segment| segment.lane == lane).unwrap().clone()
    }

    #[test]
    fn a_restart_finds_the_last_whole_charge() {
        let data = tempfile::tempdir().unwrap();
        let open = || Store::in_directory(data.path().into(), ME);
        charge(&mut open(), ("lab", 0), 100);
        let torn = charge(&mut open(), ("lab", 0), 200);
        File::options().write(true).open(open().path(&torn)).unwrap().set_len(30).unwrap();
        assert_eq!(stored_until(&open(), ME).unwrap(), BTreeMap::from([("lab".to_string(), 100)]));
    }

    #[test]
    fn a_search_has_only_its_namespace_and_no_later_line() {
        let data = tempfile::tempdir().unwrap();
        let mut store = Store::in_directory(data.path().into(), ME);
        for owner in [("lab", 0), ("lab", 1), ("shop", 1)] {
            charge(&mut store, owner, 100);
        }
        let search = Search::new(ME, &store, &Recorder::default(), NOW);
        charge(&mut store, ("lab", 1), 200);

        let found = search.sum_hours(0, |owner| owner.0 == "lab" && owner.1 == 1, &BTreeSet::new());
        assert_eq!((found.own.len(), found.own[0].hours.cpu_hours, found.gaps.len()), (1, 1.0, 0));
    }
}
