//! Tests the turns of a diamond: `a`, then `b` and an array `c` of two tasks, then `d`.

use std::sync::Arc;

use super::*;
use crate::base::ids::AppId;
use crate::ledger::Edit;
use crate::ledger::document::EditorId;
use crate::ledger::index::ClaimEntry;
use crate::model::{AppSpec, Claim, ClaimState, Condition, Outcome, Restart};

const HOUR_MS: u64 = 3_600_000;
/// The first two scheduled times.
const FIRST: u64 = 24 * HOUR_MS;
const SECOND: u64 = 48 * HOUR_MS;
const REQUEST: &str = "r0000001";

static NO_CLAIMS: Slots = Slots::new();

fn editor() -> EditorId {
    EditorId::new(&PeerId([1; 32]), 1)
}

struct Scene {
    document: Document,
    claims: BTreeMap<String, Slots>,
    wall: u64,
    cursor: u64,
}

impl Scene {
    fn new(overlap: Overlap) -> Self {
        let job = |name: &str, replicas: u32, awaited: &[&str]| {
            let awaited = awaited.iter().map(|other| (other.to_string(), Condition::ServiceCompletedSuccessfully));
            let daily = Schedule { cron: "@daily".into(), overlap, since: 1, ..Schedule::default() };
            let schedule = (name == "a").then_some(daily);
            let depends_on = awaited.collect();
            (
                name.to_string(),
                ServiceSpec { replicas, restart: Restart::No, schedule, depends_on, ..Default::default() },
            )
        };
        let services = [job("a", 1, &[]), job("b", 1, &["a"]), job("c", 2, &["a"]), job("d", 1, &["b", "c"])].into();
        let spec = AppSpec { services, single_run: false }.with_pipelines();

        let mut document = Document::new(AppId { namespace: "default".into(), name: "etl".into(), generation: 1 });
        document.edit(editor(), &Edit::Spec(spec));
        Self { document, claims: BTreeMap::new(), wall: FIRST, cursor: 0 }
    }

    /// Gives each task of a step one more attempt. Without an exit code, it still runs.
    fn run(&mut self, step: &str, run: &str, codes: &[Option<i32>]) {
        let of = codes.len() as u32;
        for (slot, exit_code) in array::slots(Some(run), of).zip(codes.iter().copied()) {
            let entries = self.claims.entry(step.into()).or_default().entry(slot).or_default();
            entries.retain(|entry| entry.claim.state.has_ended());

            let state = if exit_code.is_some() { ClaimState::Exited } else { ClaimState::Running };
            let ended_at = exit_code.map(|_| self.wall);
            let claim = Claim { attempt: entries.len() as u32 + 1, of, state, exit_code, ended_at, ..Claim::default() };
            entries.push(ClaimEntry { owner: PeerId([1; 32]), claim: Arc::new(claim), ended_ms: self.wall });
        }
    }

    fn edit(&mut self, step: &str, edit: impl FnOnce(&mut ServiceSpec)) {
        edit(Arc::make_mut(&mut self.document.spec).services.get_mut(step).unwrap());
    }

    fn record(&mut self, step: &str, slot: &str, revision: u64, exit_code: Option<i32>, reason: Option<String>) {
        let (batch, slot) = (slot.to_string(), slot.to_string());
        let outcome =
            Outcome { slot, revision, attempt: 1, exit_code, lost: false, reason, ended_at: None, machine: None };
        let outcomes = BTreeMap::from([(step.to_string(), vec![outcome])]);

        let edit = Edit::Outcomes { batch, by: "test".into(), outcomes, cursors: BTreeMap::new() };
        self.document.edit(editor(), &edit);
    }

    fn pipeline(&self) -> Pipeline<'_> {
        let facts = Facts {
            now: Now { ms: self.wall, wall: self.wall },
            cursor: self.cursor,
            claims: &|name: &str| self.claims.get(name).unwrap_or(&NO_CLAIMS),
            is_lost: &|_: &ServiceSpec, _: &PeerId| false,
            jumps_gates: false,
        };
        Pipeline::new(&self.document, "a", &facts).unwrap()
    }

    fn due(&self, step: &str) -> Due {
        self.pipeline().turn(step).unwrap().due
    }

    /// The later steps that may have tasks at a scheduled time.
    fn started(&self, instant: u64) -> String {
        ["b", "c", "d"].into_iter().filter(|step| self.due(step).run.contains(&instant)).collect()
    }
}

#[test]
fn a_step_starts_when_all_before_it_have_succeeded() {
    let mut scene = Scene::new(Overlap::Allow);
    let run = slot_of(FIRST);
    assert_eq!((scene.due("a").run, scene.started(FIRST).as_str()), (vec![FIRST], ""));

    let steps: [(&str, &[Option<i32>], &str); 5] = [
        ("a", &[None], ""),
        ("a", &[Some(0)], "bc"),
        ("b", &[Some(0)], "c"),
        ("c", &[Some(0), None], "c"),
        ("c", &[Some(0), Some(0)], "d"),
    ];
    for (step, codes, started) in steps {
        scene.run(step, &run, codes);
        assert_eq!(scene.started(FIRST), started, "after {step} {codes:?}");
        assert_eq!(scene.due("a").settled, FIRST - 1, "the cursor waits for the last step");
        assert_eq!(scene.pipeline().ended_through(), FIRST - 1, "so does that of a backup");
    }

    scene.run("d", &run, &[Some(0)]);
    assert_eq!((scene.due("a").settled, scene.due("d").settled), (FIRST, FIRST));
    assert_eq!(scene.pipeline().last_ended(false), Some(run.as_str()));
}

#[test]
fn a_broken_step_ends_the_run_when_the_other_branch_has_ended() {
    for is_cancelled in [false, true] {
        let mut scene = Scene::new(Overlap::Allow);
        let run = slot_of(FIRST);
        scene.run("a", &run, &[Some(0)]);
        if is_cancelled {
            scene.record("b", &run, 0, None, Some(Outcome::cancellation_reason("ada")));
        } else {
            scene.run("b", &run, &[Some(3)]);
        }
        assert_eq!((scene.started(FIRST).as_str(), scene.pipeline().last_ended(false)), ("c", None));

        scene.run("c", &run, &[Some(0), Some(0)]);
        assert_eq!(scene.pipeline().stages(&run), [Stage::Succeeded, Stage::Broken, Stage::Succeeded, Stage::Blocked]);
        assert_eq!(scene.due("a").settled, FIRST);
    }
}

#[test]
fn a_cancelled_step_stays_so_when_its_count_changes() {
    for (size, replicas) in [(1, 2), (2, 1)] {
        let mut scene = Scene::new(Overlap::Allow);
        let run = slot_of(FIRST);
        scene.run("a", &run, &[Some(0)]);
        for slot in array::slots(Some(&run), size) {
            scene.record("c", &slot, 0, None, Some(Outcome::cancellation_reason("ada")));
        }

        scene.edit("c", |step| step.replicas = replicas);
        assert_eq!(scene.pipeline().stages(&run)[2], Stage::Broken, "from {size} to {replicas}");
    }
}

#[test]
fn a_retry_releases_the_later_steps_until_the_next_time_is_settled() {
    for (cursor, started) in [(0, "d"), (FIRST + HOUR_MS, "d"), (SECOND, "")] {
        let mut scene = Scene::new(Overlap::Allow);
        let run = slot_of(FIRST);
        scene.run("a", &run, &[Some(0)]);
        scene.run("b", &run, &[Some(3)]);
        scene.run("c", &run, &[Some(0), Some(0)]);
        (scene.cursor, scene.wall) = (cursor, cursor.max(FIRST) + 1);

        scene.record("b", &run, reopen::WITHDRAWN, Some(3), None);
        assert!(!scene.started(FIRST).contains('d'));
        scene.run("b", &run, &[Some(0)]);
        assert_eq!(scene.started(FIRST), started, "cursor {cursor}");
    }
}

#[test]
fn steps_that_are_retried_together_keep_their_order() {
    let mut scene = Scene::new(Overlap::Allow);
    let run = slot_of(FIRST);
    for step in ["a", "b"] {
        scene.run(step, &run, &[Some(0)]);
        scene.record(step, &run, reopen::WITHDRAWN, None, None);
    }
    assert!(scene.pipeline().turn("b").unwrap().barred.contains(&run));

    scene.run("a", &run, &[Some(0)]);
    assert!(scene.pipeline().turn("b").unwrap().barred.is_empty());
}

#[test]
fn a_retried_step_is_given_up_when_an_earlier_one_fails_again() {
    let mut scene = Scene::new(Overlap::Allow);
    let run = slot_of(FIRST);
    for step in ["a", "b"] {
        scene.run(step, &run, &[Some(0)]);
        scene.record(step, &run, reopen::WITHDRAWN, None, None);
    }
    assert!(!scene.pipeline().turn("b").unwrap().has_given_up(&run));
    assert_eq!(scene.pipeline().broken_before("b", &run), None);

    scene.run("a", &run, &[Some(3)]);
    assert!(scene.pipeline().turn("b").unwrap().has_given_up(&run));
    assert_eq!(scene.pipeline().broken_before("b", &run), Some("a"));
}

#[test]
fn the_overlap_policy_covers_all_steps() {
    for (overlap, run, replaced, started) in [
        (Overlap::Allow, vec![FIRST, SECOND], vec![], "bc"),
        (Overlap::Forbid, vec![FIRST], vec![], "bc"),
        (Overlap::Replace, vec![SECOND], vec![FIRST], ""),
    ] {
        let mut scene = Scene::new(overlap);
        scene.run("a", &slot_of(FIRST), &[Some(0)]);
        scene.run("b", &slot_of(FIRST), &[None]);
        scene.wall = SECOND;

        assert_eq!((scene.due("a").run, scene.due("b").replaced), (run, replaced), "{overlap:?}");
        assert_eq!(scene.started(FIRST), started, "{overlap:?}");
    }
}

#[test]
fn a_stopped_step_is_dropped_for_good_and_a_new_one_is_left_out() {
    let mut scene = Scene::new(Overlap::Allow);
    let run = slot_of(FIRST);
    scene.run("a", &run, &[Some(0)]);
    scene.wall += 10;

    scene.edit("b", |step| step.replicas = 0);
    let stopped = scene.pipeline().stages(&run);
    assert_eq!(stopped, [Stage::Succeeded, Stage::Dropped, Stage::Due, Stage::Dropped]);
    scene.edit("b", |step| {
        step.replicas = 1;
        step.schedule.as_mut().unwrap().since = FIRST + 5;
    });
    assert_eq!(scene.pipeline().stages(&run), stopped);

    scene.edit("d", |step| step.join_pipeline(None, FIRST + 5));
    assert_eq!(scene.pipeline().stages(&run)[3], Stage::Absent);
}

#[test]
fn a_requested_run_goes_through_all_steps_and_counts_for_the_overlap_policy() {
    let mut scene = Scene::new(Overlap::Forbid);
    let at = FIRST - HOUR_MS;
    scene.wall = at;
    scene.document.runs.insert("a".into(), [(REQUEST.to_string(), RequestedRun { at, size: 1 })].into());
    assert!(scene.pipeline().releases().is_empty());

    scene.run("a", REQUEST, &[Some(0)]);
    let release = |step: &str, size: u32| (step.to_string(), REQUEST.to_string(), RequestedRun { at, size });
    assert_eq!(scene.pipeline().releases(), [release("b", 1), release("c", 2)]);

    scene.wall = FIRST;
    assert_eq!(scene.due("a").passed, [(FIRST, "the previous run was still active")]);
}

#[test]
fn a_removed_dependency_continues_no_request_that_a_later_run_has_followed() {
    let mut scene = Scene::new(Overlap::Allow);
    scene.wall = FIRST - HOUR_MS;
    for (step, codes) in [("a", &[Some(0)][..]), ("b", &[Some(3)][..]), ("c", &[Some(0), Some(0)][..])] {
        let request = RequestedRun { at: scene.wall, size: codes.len() as u32 };
        scene.document.runs.insert(step.into(), [(REQUEST.to_string(), request)].into());
        scene.run(step, REQUEST, codes);
    }
    scene.edit("d", |step| step.depends_on.retain(|other, _| other != "b"));
    assert_eq!(scene.pipeline().releases().len(), 1);

    scene.wall = FIRST;
    scene.run("a", &slot_of(FIRST), &[Some(0)]);
    assert!(scene.pipeline().releases().is_empty());
}

#[test]
fn only_the_claims_of_open_and_latest_runs_are_needed() {
    let mut scene = Scene::new(Overlap::Allow);
    let times = [FIRST, SECOND, SECOND + FIRST];
    for (instant, code) in times.into_iter().zip([Some(1), Some(1), None]) {
        scene.wall = instant;
        scene.run("a", &slot_of(instant), &[code]);
    }
    scene.cursor = SECOND + HOUR_MS;

    assert_eq!(scene.pipeline().needed_runs(), BTreeSet::from([slot_of(times[1]), slot_of(times[2])]));
}
