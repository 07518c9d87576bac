//! The part of the route table that concerns the proxy: the routes of apps, their settings and their certificates.

use super::route::{Section, delete, get, patch, post, put};
use super::table::{ANY_USER, CLUSTER, DEPLOYER, VIEWER};
use crate::cluster::addresses;
use crate::routing::{certificates, list, settings};

pub fn section() -> Section {
    let introduction = "The host names under which every machine serves HTTPS. See [Routes](apps/routes.md).";
    let routes = vec![
        get("/v1/routes", VIEWER, list::list)
            .about("List the routes with their certificates and traffic. It queries every machine that is up."),
        get("/v1/routes/traffic", VIEWER, list::traffic)
            .for_peers()
            .about("Get the requests that this machine has served in the last minute."),
        get("/v1/routes/settings", ANY_USER, settings::read).about("Get the cluster's settings for routes."),
        patch("/v1/routes/settings", CLUSTER, settings::change).about("Change the cluster's settings for routes."),
        get("/v1/addresses", CLUSTER, addresses::list).about(
            "List the [floating addresses](apps/https.md#floating-addresses), with their machines and problems.",
        ),
        put("/v1/addresses/{address}", CLUSTER, addresses::add)
            .about("Add a floating address. The response does not wait until a machine holds it."),
        delete("/v1/addresses/{address}", CLUSTER, addresses::remove).about("Remove a floating address."),
        get("/v1/routes/acme", CLUSTER, certificates::read_acme).about("Get the [ACME setting](apps/https.md#acme)."),
        put("/v1/routes/acme", CLUSTER, certificates::enable_acme).about(
            "Enable ACME. The peer first creates an account at the directory. An unchanged policy retries the failed \
             orders, and keeps its account unless the directory refuses that.",
        ),
        delete("/v1/routes/acme", CLUSTER, certificates::disable_acme).about("Disable ACME. The certificates stay."),
        post("/v1/routes/renew", DEPLOYER, certificates::renew).about(
            "[Replace certificates](apps/https.md#renewal) from ACME. The response does not wait for the orders.",
        ),
        get("/v1/routes/root", ANY_USER, certificates::root).for_peers().about(
            "Get the certificate of the cluster's authority for private names. The first call creates it, if a route \
             exists or the caller is a cluster administrator.",
        ),
        get("/v1/routes/challenges/{host}", CLUSTER, certificates::challenges)
            .for_peers()
            .about("List the answers to a host's open challenges. Peers ask for those that they have not received."),
    ];
    Section { name: "Routes", introduction, routes }
}
