//! Ends all cron schedules at the time of the snapshot. Later runs are unrelated to the simulated changes, but they
//! would use capacity or replace running tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_protocol::base::codec;
use rialto_protocol::base::ids::{AppId, ChangeId};
use rialto_protocol::ledger::document::EditorId;
use rialto_protocol::ledger::record::{Kind, Proof, Record, RecordKey, SCHEMA, Signature, Stored};
use rialto_protocol::ledger::{ChangeValue, Document, Edit};
use rialto_protocol::model::schedule::slot_of;
use rialto_protocol::model::{AppSpec, Schedule};
use rialto_protocol::view::snapshot::Snapshot;

use crate::engine::rng::SimRng;

/// Returns the snapshot with added changes, written by its own peer, that end all schedules.
pub fn end(snapshot: &Snapshot, documents: &mut BTreeMap<AppId, Document>) -> Snapshot {
    let changes = endings(snapshot, documents);
    let mut snapshot = snapshot.clone();
    let (owner, stamp) = (snapshot.peer, snapshot.as_of);
    let mut rng = SimRng::new(stamp, "schedules");
    if let Some((_, complete, _)) = snapshot.owners.iter_mut().find(|(peer, ..)| *peer == owner) {
        for change in changes {
            let key = RecordKey { kind: Kind::CHANGE, id: ChangeId(rng.bytes()).hex().into() };
            let proof = Proof { prev: *complete, path: Vec::new(), signature: Signature([0; 64]) };
            *complete += 1;
            let value = Some(codec::encode(&change));
            let record = Record { owner, key, seq: *complete, stamp, schema: SCHEMA, value };
            snapshot.records.push(Arc::new(Stored::new(Arc::new(record), proof)));
        }
    }
    snapshot
}

/// Builds one such change for each app with a schedule.
fn endings(snapshot: &Snapshot, documents: &mut BTreeMap<AppId, Document>) -> Vec<ChangeValue> {
    let ending = |document: &mut Document| {
        let has_schedule = document.spec.services.values().any(|service| service.schedule.is_some());
        if document.deleted || !has_schedule {
            return None;
        }
        let edit = Edit::Spec(ended(&document.spec, snapshot.as_of));
        let bytes = document.edit(EditorId::new(&snapshot.peer, snapshot.as_of), &edit)?;
        let app = document.app.clone();
        Some(ChangeValue { app, bytes, author: "foresee".into(), summary: "end schedules".into() })
    };
    documents.values_mut().filter_map(ending).collect()
}

/// Limits each schedule to its last scheduled time up to `as_of`, whose run may still be running or pending. A schedule
/// that has not started yet gets the earliest time that a cron expression can name.
pub fn ended(spec: &AppSpec, as_of: u64) -> AppSpec {
    let mut spec = spec.clone();
    for schedule in spec.services.values_mut().filter_map(|service| service.schedule.as_mut()) {
        let Some(instants) = schedule.instants() else { continue };
        let at = slot_of(instants.through(as_of).unwrap_or(1_000));
        let [year, month, day, hour, minute, second] =
            [0..4, 4..6, 6..8, 9..11, 11..13, 13..15].map(|digits| &at[digits]);
        let cron = format!("{second} {minute} {hour} {day} {month} * {year}");
        *schedule = Schedule { cron, time_zone: String::new(), ..schedule.clone() };
    }
    spec
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::ServiceSpec;
    use rialto_protocol::model::schedule::instant_of;

    use super::*;

    #[test]
    fn only_the_last_scheduled_time_remains() {
        let as_of = instant_of("20260301t083015z").unwrap();
        for (cron, time_zone, last) in [
            ("*/30 * * * * *", "", "20260301t083000z"),
            ("0 3 * * *", "Europe/Berlin", "20260301t020000z"),
            ("@yearly", "", "20260101t000000z"),
            ("0 0 12 24 12 * 2026", "", "19700101t000001z"),
        ] {
            let schedule = Schedule { cron: cron.into(), time_zone: time_zone.into(), ..Schedule::default() };
            let service = ServiceSpec { schedule: Some(schedule), ..ServiceSpec::default() };
            let spec = AppSpec { services: BTreeMap::from([("report".into(), service)]), single_run: false };
            let spec = ended(&spec, as_of);
            let schedule = spec.services["report"].schedule.as_ref().unwrap();
            assert_eq!(schedule.fault(), None, "{cron}");
            let instants = schedule.instants().unwrap();
            assert_eq!(instants.through(as_of), instant_of(last), "{cron}");
            assert_eq!(instants.after(as_of), None, "{cron}");
        }
    }
}
