//! Tests what waits for the restore of a whole app, on one machine.

use super::*;
use crate::api::findings::Finding;
use crate::event::{ClientRequest, RestoreChange, TaskReport};
use crate::model::ClaimState;
use crate::model::access::{Role, Scope};
use crate::model::restore::{Release, Restore, RestoreSource, RestoreUpdate, VolumeRestore};
use crate::model::snapshots::{Origin, Snapshot};
use crate::model::volume::{Named, VolumeMount};

const RESTORE: ChangeId = ChangeId([9; 16]);

fn deploy(driver: &mut Driver, change: u8, app: &str, replicas: u32) {
    let mut service = ServiceSpec { image: "host".into(), replicas, ..ServiceSpec::default() };
    let name = Some(Named::Shared { name: "data".into(), external: false });
    service.container.mounts.volumes =
        vec![VolumeMount { path: "/data".into(), name, read_only: false, no_copy: false }];
    let spec = AppSpec { services: [("db".into(), service)].into(), single_run: false };
    driver.ask(2, Request::Deploy { change: ChangeId([change; 16]), author: "ada".into(), app: app.into(), spec });
}

fn record(driver: &mut Driver, change: RestoreChange) {
    let request = ClientRequest::Restore { namespace: "default".into(), app: "shop".into(), change };
    driver.step(Input::Request { id: 3, request });
    for _ in 0..30 {
        driver.now = Now { ms: driver.now.ms + 100, wall: driver.now.wall + 100 };
        driver.step(Event::Woke.into());
    }
}

fn update(driver: &mut Driver, update: RestoreUpdate) {
    record(driver, RestoreChange::Update { id: RESTORE, update });
}

fn source() -> Snapshot {
    Snapshot::new(1, 1, Origin::Schedule)
}

/// A machine with the stopped app `shop` and its volume `data`.
fn stopped_shop() -> Driver {
    let mut driver = Driver::start(Brain::open(config(), Restored::default(), BEGIN));
    driver.ask(2, Request::VolumeMake { name: "data".into() });
    deploy(&mut driver, 1, "shop", 0);
    driver
}

/// Takes a restore of `shop` into the middle of its volume.
fn begin(driver: &mut Driver) {
    let volumes = vec![VolumeRestore { name: "data".into(), from: source().id, ..VolumeRestore::default() }];
    let restore = Box::new(Restore::new(RESTORE, "ada", Role::Deployer, RestoreSource::default(), volumes));
    record(driver, RestoreChange::Begin { restore, replaces: None });
    update(driver, RestoreUpdate::Stopped);
    update(
        driver,
        RestoreUpdate::Attempt { volume: "data".into(), present: None, snapshots: Default::default(), kept: None },
    );
}

fn complete(driver: &mut Driver, release: Release) {
    update(driver, RestoreUpdate::Replaced { volume: "data".into(), kept: None });
    update(driver, RestoreUpdate::Release(release));
}

fn live_tasks(driver: &Driver) -> usize {
    driver.brain.index().claims_of(&ME).filter(|claim| claim.state < ClaimState::Stopping).count()
}

fn restore_findings(driver: &Driver) -> Vec<&'static str> {
    let kinds = driver.brain.view(driver.now).findings().into_iter().map(|finding| finding.kind);
    kinds.filter(|kind| kind.starts_with("restore_")).collect()
}

#[test]
fn another_app_starts_on_the_volume_only_after_the_restore() {
    let mut driver = stopped_shop();
    begin(&mut driver);
    deploy(&mut driver, 2, "reports", 1);
    assert_eq!(live_tasks(&driver), 0);

    let declined = volumes::unavailable(&driver.brain.env, &[("data".into(), false)]);
    assert!(declined.unwrap().to_string().contains("being restored"));
    let findings = driver.brain.view(driver.now).findings();
    assert!(
        findings.iter().any(|finding| finding.text.contains("volume data is being restored with shop")),
        "{findings:?}"
    );

    complete(&mut driver, Release::Started(None));
    assert_eq!(live_tasks(&driver), 1);
}

#[test]
fn a_restore_stops_a_task_that_is_about_to_start_but_none_that_runs() {
    for is_running in [false, true] {
        let mut driver = stopped_shop();
        deploy(&mut driver, 2, "reports", 1);
        let claim = driver.brain.index().claims_of(&ME).next().unwrap().id;
        if is_running {
            let health = crate::model::Health::None;
            let report = TaskReport::Running { image_digest: None, started_at: driver.now.wall, health, ailment: None };
            driver.brain.agent.reported(&mut driver.brain.env, claim, report);
        }

        begin(&mut driver);
        assert_eq!(live_tasks(&driver), usize::from(is_running));
    }
}

#[test]
fn snapshots_and_backups_respect_the_hold_until_it_ends() {
    let mut driver = stopped_shop();
    begin(&mut driver);
    let snapshots = [source(), Snapshot::new(2, 2, Origin::Restore), Snapshot::new(3, 3, Origin::Schedule)];

    for is_held in [true, false] {
        let view = driver.brain.view(driver.now);
        let duty = view.snapshot_duties().remove(0);
        assert_eq!(duty.obstacle.is_some(), is_held);
        assert_eq!(snapshots.each_ref().map(|snapshot| duty.must_keep(snapshot)), [is_held, is_held, false]);
        assert_eq!(view.snapshot_hold(duty.volume.id, &source()).is_some(), is_held);
        assert_eq!(view.removal_hold(&view.volume("data", None).unwrap()).is_some(), is_held);
        assert_eq!(view.data_hold("shop").is_some(), is_held);

        complete(&mut driver, Release::Started(None));
    }
}

#[test]
fn a_restore_that_has_given_a_volume_back_may_delete_its_snapshots() {
    let mut driver = stopped_shop();
    begin(&mut driver);
    update(&mut driver, RestoreUpdate::Abort { volume: "data".into(), failure: None, is_unchanged: false });

    for is_held in [true, false] {
        let view = driver.brain.view(driver.now);
        let volume = view.volume("data", None).unwrap().volume.id;
        assert_eq!(view.snapshot_hold(volume, &Snapshot::new(2, 2, Origin::Restore)).is_some(), is_held);
        update(&mut driver, RestoreUpdate::Returned { volume: "data".into() });
    }
}

#[test]
fn the_check_of_a_deploy_admits_only_the_changes_of_the_restore() {
    let mut driver = stopped_shop();
    begin(&mut driver);
    let view = driver.brain.view(driver.now);
    let ada = Scope::new("default", "ada", Role::Deployer);
    let spec = AppSpec::clone(&view.app_spec("shop").unwrap());
    let check = |change| view.check_deploy_as(&ada, change, "shop", spec.clone(), &[]);

    assert_eq!(check(Some(view.restore_of("shop").unwrap().start_id())), Ok(()));
    assert!(check(Some(ChangeId([2; 16]))).is_err());
    assert!(check(None).is_err());
}

#[test]
fn a_stopped_app_has_a_finding_from_the_start_of_its_restore_until_a_bad_end_is_repaired() {
    for is_forced in [false, true] {
        let mut driver = stopped_shop();
        begin(&mut driver);
        assert_eq!(restore_findings(&driver), [Finding::RESTORE_RUNNING]);
        update(&mut driver, RestoreUpdate::Obstacle("the disk is full".into()));
        assert_eq!(restore_findings(&driver), [Finding::RESTORE_STALLED]);

        if is_forced {
            update(&mut driver, RestoreUpdate::Release(Release::Forced("bob".into())));
        } else {
            complete(&mut driver, Release::NotStarted("its image is gone".into()));
        }
        assert_eq!(restore_findings(&driver), [Finding::RESTORE_FAILED]);

        deploy(&mut driver, 2, "shop", 1);
        assert!(restore_findings(&driver).is_empty());
    }
}

#[test]
fn a_backup_of_the_cluster_leaves_the_restore_out() {
    let mut driver = stopped_shop();
    begin(&mut driver);
    let view = driver.brain.view(driver.now);
    let key = "restore/default/shop";
    assert!(driver.brain.index().setting(key).is_some());
    assert!(!format!("{:?}", view.backup()).contains(key));
}
