use super::*;

fn restore(id: u8, names: &[&str]) -> Restore {
    let volume = |name: &&str| VolumeRestore { name: name.to_string(), ..VolumeRestore::default() };
    let volumes = names.iter().map(volume).collect();
    let mut restore = Restore::new(ChangeId([id; 16]), "ada", Role::Deployer, RestoreSource::default(), volumes);
    restore.apply(RestoreUpdate::Stopped, 1).unwrap();
    restore
}

fn attempt(volume: &str) -> RestoreUpdate {
    RestoreUpdate::Attempt {
        volume: volume.into(),
        present: Some(VolumeId([1; 16])),
        snapshots: ["snap-0".into()].into(),
        kept: None,
    }
}

fn replace(restore: &mut Restore, volume: &str, kept: Option<&str>) {
    restore.apply(attempt(volume), 2).unwrap();
    restore.apply(RestoreUpdate::Replaced { volume: volume.into(), kept: kept.map(String::from) }, 3).unwrap();
}

fn cancel() -> RestoreUpdate {
    RestoreUpdate::Withdraw(Withdrawal { code: None, reason: "bob cancelled it".into() })
}

#[test]
fn volumes_take_turns_and_the_app_is_released_only_after_the_last() {
    let mut one = restore(1, &["db", "uploads"]);
    assert!(one.apply(attempt("uploads"), 2).is_err());
    replace(&mut one, "db", Some("snap-1"));
    assert!(one.holds_volumes());
    assert!(one.apply(RestoreUpdate::Release(Release::Started(None)), 4).is_err());
    assert!(one.apply(RestoreUpdate::Release(Release::WentBack), 4).is_err());

    replace(&mut one, "uploads", Some("snap-2"));
    assert!(!one.holds_volumes() && one.holds_app());
    assert!(one.apply(cancel(), 4).is_err());
    one.apply(RestoreUpdate::Release(Release::Started(None)), 4).unwrap();
    assert_eq!(one.end.as_ref().map(|end| end.state), Some(ChangeState::Succeeded));
    assert_eq!(one.undo_snapshots(), Ok(vec!["snap-1", "snap-2"]));
}

#[test]
fn a_cancellation_that_the_last_volume_has_not_seen_comes_too_late() {
    let mut there = restore(1, &["db"]);
    let mut here = there.clone();
    here.apply(cancel(), 2).unwrap();
    replace(&mut there, "db", None);

    for records in [[here.clone(), there.clone()], [there, here]] {
        let merged = Restore::merged(records).unwrap();
        assert!(merged.is_complete() && !merged.is_in_conflict());
        assert_eq!(merged.undo_snapshots(), Err(vec!["db"]));
    }
}

#[test]
fn a_cancellation_during_a_transfer_holds_the_volumes_until_they_are_back() {
    let mut one = restore(1, &["db"]);
    one.apply(attempt("db"), 2).unwrap();
    one.apply(cancel(), 2).unwrap();
    one.apply(RestoreUpdate::Replaced { volume: "db".into(), kept: Some("snap-1".into()) }, 3).unwrap();
    assert!(one.is_aborted && one.holds_volumes());

    one.apply(RestoreUpdate::Returned { volume: "db".into() }, 4).unwrap();
    one.apply(RestoreUpdate::Release(Release::WentBack), 5).unwrap();
    assert_eq!(one.end.map(|end| end.state), Some(ChangeState::Cancelled));
}

#[test]
fn a_restore_that_replaces_an_unfinished_one_undoes_both() {
    let mut first = restore(1, &["db", "uploads"]);
    replace(&mut first, "db", Some("snap-1"));
    assert_eq!(
        restore(2, &["uploads"]).succeed(&first),
        Err("the unfinished restore has changed volume db, which this one lacks".into())
    );

    let mut second = restore(2, &["db", "uploads"]);
    second.succeed(&first).unwrap();
    replace(&mut second, "db", Some("snap-2"));
    replace(&mut second, "uploads", Some("snap-3"));

    let merged = Restore::merged([second, first]).unwrap();
    assert_eq!(merged.undo_snapshots(), Ok(vec!["snap-1", "snap-3"]));
    assert_eq!(merged.earlier[0].end.state, ChangeState::Superseded);
    assert!(!merged.is_in_conflict());
}

#[test]
fn of_two_concurrent_restores_one_continues_and_reports_the_other() {
    let mut loser = restore(1, &["db", "uploads"]);
    let winner = restore(2, &["db", "uploads"]);
    assert!(!Restore::merged([loser.clone(), winner.clone()]).unwrap().is_in_conflict());

    replace(&mut loser, "db", Some("snap-1"));
    let merged = Restore::merged([winner.clone(), loser]).unwrap();
    assert_eq!(merged.id, winner.id);
    assert!(merged.is_in_conflict() && merged.volumes[0].is_touched());
}

#[test]
fn the_snapshots_tell_what_an_interrupted_attempt_has_done() {
    let same = Some(VolumeId([1; 16]));
    let other = VolumeId([2; 16]);
    let snapshots = ["snap-0", "snap-1", "snap-2"].map(String::from);
    let mut one = restore(1, &["db"]);
    one.apply(attempt("db"), 2).unwrap();

    let db = &mut one.volumes[0];
    assert_eq!(db.earlier_data(same, &snapshots[..1]), EarlierData::InPlace);
    assert_eq!(db.earlier_data(same, &snapshots), EarlierData::InSnapshot("snap-1".into()));
    assert_eq!(db.earlier_data(Some(other), &snapshots), EarlierData::Lost);

    db.may_discard = true;
    assert_eq!(db.earlier_data(same, &snapshots[..1]), EarlierData::Lost);
    db.former = None;
    assert_eq!(db.earlier_data(Some(other), &snapshots), EarlierData::Absent(other));
}

#[test]
fn a_restore_asks_the_machine_of_a_volume_that_its_predecessor_may_have_begun() {
    let seen = restore(1, &["db", "uploads", "index"]);
    let mut second = restore(2, &["db", "uploads", "index"]);
    second.succeed(&seen).unwrap();
    let touched = |restore: &Restore| Vec::from_iter(restore.volumes.iter().map(VolumeRestore::is_touched));
    assert_eq!(touched(&second), [true, false, false]);

    let mut unseen = seen;
    replace(&mut unseen, "db", Some("snap-1"));
    let merged = Restore::merged([second, unseen]).unwrap();
    assert_eq!(touched(&merged), [true, true, false]);
    assert_eq!(merged.volumes[0].kept.as_deref(), Some("snap-1"));
}

#[test]
fn a_restore_inherits_no_snapshot_that_its_predecessor_has_used_up() {
    let mut first = restore(1, &["db", "uploads"]);
    replace(&mut first, "db", Some("snap-1"));
    let stale = first.clone();
    let mut second = restore(2, &["db", "uploads"]);
    second.succeed(&stale).unwrap();

    first.apply(RestoreUpdate::Abort { volume: "uploads".into(), failure: None, is_unchanged: false }, 4).unwrap();
    first.apply(RestoreUpdate::Returned { volume: "db".into() }, 5).unwrap();
    let mut at_machine = Restore::merged([second.clone(), first]).unwrap();
    replace(&mut at_machine, "db", Some("snap-2"));

    let merged = Restore::merged([second, stale, at_machine]).unwrap();
    assert_eq!(merged.volumes[0].kept.as_deref(), Some("snap-2"));
}
