//! The part of the route table that concerns upgrades.

use super::route::{Section, delete, get, post};
use super::table::CLUSTER;
use crate::upgrade;

pub fn section() -> Section {
    let introduction = "The upgrade of one machine at a time. See [Upgrades](clusters/upgrades.md).";
    let routes = vec![
        get("/v1/upgrade", CLUSTER, upgrade::status).for_peers().about("Get the state of the latest upgrade."),
        post("/v1/upgrade", CLUSTER, upgrade::start).about(
            "Start an upgrade with packages that this peer has. If one with the same packages and machines is \
             running, it continues.",
        ),
        delete("/v1/upgrade", CLUSTER, upgrade::cancel)
            .about("Cancel the upgrade. A machine that is being checked returns to its old version."),
        post("/v1/upgrade/packages", CLUSTER, upgrade::upload)
            .about("Upload a package. The body is a Debian package or the program `rialtod`."),
        get("/v1/upgrade/packages/{digest}", CLUSTER, upgrade::download)
            .for_peers()
            .returns::<Vec<u8>>()
            .about("Download a package that this peer has."),
    ];
    Section { name: "Upgrades", introduction, routes }
}
