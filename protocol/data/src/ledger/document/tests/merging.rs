//! Tests for merging concurrent edits of one app.

use std::net::Ipv4Addr;

use super::*;
use crate::model::container::Ulimit;
use crate::model::health::{HealthCheck, HealthTest};
use crate::model::volume::{Bind, VolumeMount};
use crate::model::{Condition, FailureAction, Pace, Restart, Schedule, Sequence};

const REMOVED: &str = "services.web was removed, and a concurrent change modified it";

/// An app with several identical services.
fn services(names: &[&str]) -> AppSpec {
    let web = spec(3).services.remove("web").unwrap();
    AppSpec { services: names.iter().map(|name| (name.to_string(), web.clone())).collect(), single_run: false }
}

fn volume() -> VolumeMount {
    VolumeMount { path: "/data".into(), name: None, read_only: false, no_copy: false }
}

fn scale(service: &str, replicas: u32) -> Edit {
    Edit::Replicas { service: Some(service.into()), replicas, at: 0 }
}

#[test]
fn concurrent_first_entries_of_a_map_both_survive() {
    type Change = fn(&mut ServiceSpec);
    // Each row has the initial state and the two concurrent edits.
    let rows: [[Change; 3]; 9] = [
        [
            |_| {},
            |web| web.container.user = Some("a".into()),
            |web| web.container.health = Some(HealthCheck::default()),
        ],
        [
            |_| {},
            |web| web.container.ulimits.extend([("core".to_string(), Ulimit::default())]),
            |web| web.container.ulimits.extend([("nofile".to_string(), Ulimit::default())]),
        ],
        [
            |_| {},
            |web| web.container.mounts.binds = vec![Bind::default()],
            |web| web.container.mounts.volumes = vec![volume()],
        ],
        [|_| {}, |web| web.placement.max_per_machine = 2, |web| web.placement.spread = vec!["rack".into()]],
        [|_| {}, |web| web.rollout.canary = 1, |web| web.rollout.progress_deadline_ms = Some(9)],
        [|web| web.restart = Restart::No, |web| web.batch.parallelism = 1, |web| web.batch.retries = Some(2)],
        [
            |_| {},
            |web| web.depends_on.extend([("db".to_string(), Condition::default())]),
            |web| web.depends_on.extend([("mail".to_string(), Condition::default())]),
        ],
        [
            |web| web.container.health = Some(HealthCheck::default()),
            |web| web.container.health.get_or_insert_default().interval_ms = Some(9),
            |web| web.container.health.get_or_insert_default().retries = Some(9),
        ],
        // Clearing a map's last entry keeps a concurrent addition.
        [|web| web.container.tty = true, |web| web.container.tty = false, |web| web.container.init = true],
    ];
    for [before, here, there] in rows {
        let changed = |changes: &[Change]| with(|web| changes.iter().for_each(|change| change(web)));
        let edits = [here, there].map(|change| Edit::Spec(changed(&[before, change])));
        let (_, [one, two], _) = at_once(changed(&[before]), edits);
        assert_eq!((&*one.spec, &one.conflicts[..]), (&changed(&[before, here, there]), &[][..]));
        assert_eq!((&one.spec, &one.conflicts), (&two.spec, &two.conflicts));
    }
}

/// Each peer generates its own address and timestamp.
#[test]
fn identical_concurrent_edits_never_conflict() {
    let nightly = |at: u8, replicas| {
        with(|web| {
            (web.restart, web.replicas) = (Restart::No, replicas);
            web.address = Some(Ipv4Addr::new(10, 216, 0, at));
            web.schedule = Some(Schedule { cron: "0 3 * * *".into(), since: at.into(), ..Schedule::default() });
        })
    };
    let deploys = || [1, 2].map(|at| Edit::Spec(nightly(at, 3)));
    let resumes = [2, 3].map(|at| Edit::Replicas { service: None, replicas: 3, at });
    for (before, edits) in [(AppSpec::default(), deploys()), (spec(3), deploys()), (nightly(1, 0), resumes)] {
        let (first, [mut one, mut two], [here, there]) = at_once(before, edits);
        assert_eq!((one.conflicts.len(), &one.conflicts), (0, &two.conflicts));
        let mut wanted = AppSpec::clone(&two.spec);
        wanted.services.get_mut("web").unwrap().image = "web:2".into();
        let scaled = one.edit(editor(1), &scale("web", 5)).unwrap();
        let imaged = two.edit(editor(2), &Edit::Spec(wanted.clone())).unwrap();
        one.apply(&imaged).unwrap();
        two.apply(&scaled).unwrap();
        wanted.services.get_mut("web").unwrap().replicas = 5;
        // A peer that receives all changes later gets the same result.
        let mut late = Document::new(app());
        for change in [&imaged, &scaled, &there, &here, &first] {
            late.apply(change).unwrap();
        }
        for document in [&one, &two, &late] {
            assert_eq!((&*document.spec, &document.conflicts[..]), (&wanted, &[][..]));
        }
        assert_eq!(one.edit(editor(1), &Edit::Spec(wanted)), None);
    }
}

#[test]
fn different_concurrent_creations_conflict_until_the_next_deploy() {
    let edits = [3, 5].map(|replicas| Edit::Spec(spec(replicas)));
    let (_, [mut one, mut two], _) = at_once(AppSpec::default(), edits);
    assert_eq!((one.conflicts.len(), &one.conflicts), (1, &two.conflicts));
    let again = Edit::Spec(AppSpec::clone(&one.spec));
    two.apply(&one.edit(editor(1), &again).unwrap()).unwrap();
    assert_eq!((&one.spec, one.conflicts.len(), two.conflicts.len()), (&two.spec, 0, 0));
}

#[test]
fn concurrent_removal_and_change_of_a_service_conflict_until_the_next_deploy() {
    let of = |names: &[&str]| Edit::Spec(services(names));
    let mut imaged = services(&["db", "web"]);
    imaged.services.get_mut("web").unwrap().image = "web:2".into();
    for (here, there, is_told) in [
        (of(&["db"]), scale("web", 5), true),
        (of(&["db"]), Edit::Restart { service: None }, true),
        (of(&["db"]), Edit::Spec(imaged), true),
        (of(&["db", "shop"]), scale("web", 5), true),
        (of(&["db"]), scale("db", 5), false),
        (of(&["db"]), of(&["db", "shop"]), false),
    ] {
        let case = format!("{there:?}");
        let told: Vec<String> = is_told.then(|| REMOVED.into()).into_iter().collect();
        let (_, [mut one, mut two], _) = at_once(services(&["db", "web"]), [here, there]);
        assert!(!one.spec.services.contains_key("web"), "{case}");
        assert_eq!((&one.spec, [&one.conflicts, &two.conflicts]), (&two.spec, [&told; 2]), "{case}");
        // An edit of another service does not resolve the conflict.
        let scaled = one.edit(editor(1), &scale("db", 7)).unwrap();
        two.apply(&scaled).unwrap();
        assert_eq!([&one.conflicts, &two.conflicts], [&told; 2], "{case}");
        let again = Edit::Spec(AppSpec::clone(&one.spec));
        let settled = one.edit(editor(1), &again);
        assert_eq!(settled.is_some(), is_told, "{case}");
        settled.iter().for_each(|change| assert!(two.apply(change).unwrap()));
        assert_eq!((one.conflicts.len(), two.conflicts.len(), one.edit(editor(1), &again)), (0, 0, None), "{case}");
    }
}

#[test]
fn a_change_concurrent_with_the_removal_of_its_app_is_reported_as_lost() {
    let cursors = [("web".to_string(), 7)].into();
    let noted = Edit::Outcomes { batch: "a".into(), by: "me".into(), outcomes: BTreeMap::new(), cursors };
    let asked = Edit::Run { service: "web".into(), id: "ab".into(), asked: RequestedRun { at: 7, size: 1 } };
    for (there, is_lost) in [
        (scale("web", 5), true),
        (Edit::Spec(services(&["db", "web"])), true),
        (Edit::Restart { service: None }, true),
        (asked, true),
        (noted, false),
        (Edit::Delete, false),
    ] {
        let case = format!("{there:?}");
        let (first, [one, two], [here, there]) = at_once(services(&["web"]), [Edit::Delete, there]);
        let lost: BTreeSet<Arc<[u8]>> = is_lost.then(|| there.as_slice().into()).into_iter().collect();
        assert_eq!([&one.lost, &two.lost], [&lost; 2], "{case}");
        // The result is the same if the removal arrives first.
        for order in [[&here, &there, &first], [&here, &first, &there], [&there, &here, &first]] {
            let mut late = Document::new(app());
            order.into_iter().for_each(|change| assert!(late.apply(change).is_ok()));
            assert_eq!((late.deleted, &late.lost), (true, &lost), "{case}");
        }
    }
}

#[test]
fn concurrent_removal_and_change_of_a_field_conflict_until_the_next_deploy() {
    type Change = fn(&mut ServiceSpec);
    const PACE: Pace = Pace {
        parallelism: 1,
        delay_ms: 0,
        order: Sequence::StopFirst,
        monitor_ms: 5,
        failure_action: FailureAction::Pause,
        max_failure_ppm: 0,
    };
    // Each row has the initial value, the concurrent change and the expected message. The other edit removes the field.
    let rows: [(Change, Change, &str); 8] = [
        (
            |web| web.lost_after_ms = Some(5),
            |web| web.lost_after_ms = Some(9),
            "lost_after_ms is 9, and a concurrent change removed it",
        ),
        (
            |web| web.environment.extend([("B".to_string(), "1".to_string())]),
            |web| web.environment.extend([("B".to_string(), "2".to_string())]),
            "environment.B is \"2\", and a concurrent change removed it",
        ),
        (
            |web| web.container.ulimits.extend([("core".to_string(), Ulimit { soft: 1, hard: 9 })]),
            |web| web.container.ulimits.extend([("core".to_string(), Ulimit { soft: 2, hard: 9 })]),
            "container.ulimits.core is {\"hard\":9,\"soft\":2}, and a concurrent change removed it",
        ),
        (
            |web| web.container.health = Some(HealthCheck::default()),
            |web| web.container.health.get_or_insert_default().retries = Some(9),
            "container.health was removed, and a concurrent change modified it",
        ),
        (
            |web| web.container.health.get_or_insert_default().test = Some(HealthTest::Tcp { port: 80 }),
            |web| web.container.health.get_or_insert_default().test = Some(HealthTest::Tcp { port: 81 }),
            "container.health was removed, and a concurrent change modified it",
        ),
        (
            |web| web.schedule = Some(Schedule { cron: "0 3 * * *".into(), ..Schedule::default() }),
            |web| web.schedule = Some(Schedule { cron: "0 4 * * *".into(), ..Schedule::default() }),
            "schedule was removed, and a concurrent change modified it",
        ),
        (
            |web| web.rollout.update = Some(PACE),
            |web| web.rollout.update = Some(Pace { delay_ms: 9, ..PACE }),
            "rollout.update was removed, and a concurrent change modified it",
        ),
        (
            |web| web.rollout.rollback = Some(PACE),
            |web| web.rollout.rollback = Some(Pace { delay_ms: 9, ..PACE }),
            "rollout.rollback was removed, and a concurrent change modified it",
        ),
    ];
    for (before, there, told) in rows {
        let job: Change = |web| web.restart = Restart::No;
        let told = format!("services.web.{told}");
        let of = |changes: &[Change]| with(|web| changes.iter().for_each(|change| change(web)));
        let edits = [of(&[job]), of(&[job, before, there])].map(Edit::Spec);
        let (_, [mut one, mut two], _) = at_once(of(&[job, before]), edits);
        assert_eq!((&one.spec, &one.conflicts), (&two.spec, &vec![told.clone()]), "{told}");
        assert_eq!(one.conflicts, two.conflicts, "{told}");
        let again = Edit::Spec(AppSpec::clone(&one.spec));
        two.apply(&one.edit(editor(1), &again).unwrap()).unwrap();
        assert_eq!((one.conflicts.len(), two.conflicts.len(), two.edit(editor(2), &again)), (0, 0, None), "{told}");
    }
}

/// One of two concurrent edits wins both the image and the digest, whichever peer has made more changes before.
#[test]
fn no_image_has_the_digest_of_another() {
    let image = |name: &str, digest: Option<&str>| {
        with(|web| (web.image, web.image_digest) = (name.into(), digest.map(Into::into)))
    };
    let moved = image("web:1", Some("sha256:03"));
    for other in [image("web:2", None), image("web:2", Some("sha256:02"))] {
        for (editors, ahead) in
            [[1, 2], [2, 1]].into_iter().flat_map(|editors| (0..6).map(move |ahead| (editors, ahead)))
        {
            let mut one = Document::new(app());
            let first = one.edit(editor(9), &Edit::Spec(image("web:1", Some("sha256:01")))).unwrap();
            let mut two = Document::new(app());
            two.apply(&first).unwrap();
            let mut changes: Vec<Vec<u8>> =
                (0..ahead).map(|more| one.edit(editor(editors[0]), &scale("web", 4 + more)).unwrap()).collect();
            let scaled = one.spec.services["web"].replicas;
            let mut wanted = other.clone();
            wanted.services.get_mut("web").unwrap().replicas = scaled;
            changes.push(one.edit(editor(editors[0]), &Edit::Spec(wanted)).unwrap());
            one.apply(&two.edit(editor(editors[1]), &Edit::Spec(moved.clone())).unwrap()).unwrap();
            changes.iter().for_each(|change| assert!(two.apply(change).unwrap()));
            assert_eq!((&one.spec, &one.conflicts), (&two.spec, &two.conflicts));
            let read = |spec: &AppSpec| (spec.services["web"].image.clone(), spec.services["web"].image_digest.clone());
            assert!([&other, &moved].map(read).contains(&read(&one.spec)), "{:?}", read(&one.spec));
            assert_eq!(one.conflicts.len(), 2, "{:?}", one.conflicts);
        }
    }
}

#[test]
fn a_recreated_service_does_not_receive_changes_to_the_removed_one() {
    let mut one = Document::new(app());
    let first = one.edit(editor(1), &Edit::Spec(services(&["db", "web"]))).unwrap();
    let mut two = Document::new(app());
    two.apply(&first).unwrap();
    let scaled = two.edit(editor(2), &scale("web", 5)).unwrap();
    one.edit(editor(1), &Edit::Spec(services(&["db"]))).unwrap();
    one.edit(editor(1), &Edit::Spec(services(&["db", "web"]))).unwrap();
    one.apply(&scaled).unwrap();
    assert_eq!((one.spec.services["web"].replicas, &one.conflicts[..]), (3, &[REMOVED.to_string()][..]));
    one.edit(editor(1), &Edit::Spec(services(&["db", "web"]))).unwrap();
    assert_eq!(one.conflicts, [""; 0]);
}

/// Earlier versions write no empty maps, and delete those that they find.
#[test]
fn a_service_written_by_an_earlier_version_decodes_and_merges() {
    let mut one = Document::new(app());
    let first = one.edit(editor(1), &Edit::Spec(spec(3))).unwrap();
    let mut doc = one.take_open();
    doc.set_actor(ActorId::from(editor(7).0));
    let mut transaction = doc.transaction();
    let (_, services) = transaction.get(ROOT, "services").unwrap().unwrap();
    let (_, web) = transaction.get(&services, "web").unwrap().unwrap();
    for map in ["container", "placement", "batch", "depends_on", "rollout"] {
        transaction.delete(&web, map).unwrap();
    }
    let (hash, _) = transaction.commit_with(CommitOptions::default().with_time(0));
    let earlier = doc.get_change_by_hash(&hash.unwrap()).unwrap().raw_bytes().to_vec();
    let mut two = Document::new(app());
    two.apply(&first).unwrap();
    for document in [&mut one, &mut two] {
        document.apply(&earlier).unwrap();
        assert_eq!(*document.spec, spec(3));
        assert_eq!(document.edit(editor(3), &Edit::Spec(spec(3))), None);
    }
    // An empty health check differs from no health check.
    let checked = with(|web| web.container.health = Some(HealthCheck::default()));
    let checked = one.edit(editor(1), &Edit::Spec(checked)).unwrap();
    let imaged = two.edit(editor(2), &Edit::Spec(with(|web| web.image = "web:2".into()))).unwrap();
    one.apply(&imaged).unwrap();
    two.apply(&checked).unwrap();
    let both = with(|web| (web.container.health, web.image) = (Some(HealthCheck::default()), "web:2".into()));
    for document in [&one, &two] {
        assert_eq!((&*document.spec, &document.conflicts[..]), (&both, &[][..]));
    }
}
