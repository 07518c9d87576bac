//! The part of the route table that concerns the backups, restores and drills of whole apps.

use rialto_protocol::api::VolumeBackupLine;
use rialto_recovery::api::RecoveryLine;

use super::route::{Section, get, post};
use super::table::DEPLOYER;
use crate::app_backups::{backup, drill, restore};
use crate::openapi::signature::Ndjson;
use crate::volume_backups;

pub fn section() -> Section {
    let introduction = "See [Restoring a whole app](data/restore.md#restore-a-whole-app).";
    let routes = vec![
        post("/v1/apps/{app}/backups", DEPLOYER, backup::start).returns::<Ndjson<RecoveryLine>>().about(
            "Back up an app's revision, its own secrets and its volumes. It continues if the client disconnects.",
        ),
        get("/v1/apps/{app}/backups", DEPLOYER, backup::list).about("List the backups of an app. It need not exist."),
        post("/v1/apps/{app}/restore", DEPLOYER, restore::start).returns::<Ndjson<RecoveryLine>>().about(
            "Stop an app, restore its volumes and its revision, and start it. The cluster records the \
             restore, so it continues if the client disconnects or this peer stops.",
        ),
        get("/v1/apps/{app}/restore", DEPLOYER, restore::follow)
            .returns::<Ndjson<RecoveryLine>>()
            .about("Follow a restore that any peer has accepted, or show how it has ended."),
        post("/v1/apps/{app}/restore/cancel", DEPLOYER, restore::cancel)
            .returns::<Ndjson<RecoveryLine>>()
            .about("Cancel an app's restore, and follow it until the app has its earlier data."),
        post("/v1/apps/{app}/drill", DEPLOYER, drill::start).returns::<Ndjson<RecoveryLine>>().about(
            "Restore an isolated copy of an app, check it and remove it. It ends if the client disconnects. If the \
                 same drill already runs, the response has its result. Any other drill of the app is awaited first.",
        ),
        post("/v1/volume-backups", DEPLOYER, volume_backups::start_together)
            .for_peers()
            .returns::<Ndjson<VolumeBackupLine>>()
            .about(
                "Back up the files of several volumes of the responding machine from one moment. The response has one \
                 line `saved` for each, in the order of their names.",
            ),
    ];
    Section { name: "Backups of apps", introduction, routes }
}
