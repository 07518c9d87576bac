//! The part of the route table that concerns the forwarding of logs and ports.

use rialto_protocol::model::access::Role;

use super::route::{Section, delete, get, put};
use super::table::{CLUSTER, VIEWER};
use crate::forwarding;
use crate::http::authorize::Access;
use crate::openapi::signature::Session;
use crate::tasks::port_forward;

pub fn section() -> Section {
    let introduction = "The servers that get the tasks' output, and connections to the tasks' ports. See \
                        [Forwarding](apps/logs.md#forwarding) and [Port forwarding](apps/ports-and-dns.md#port-forwarding).";
    let admin = Access::Namespace(Role::Admin);
    let routes = vec![
        get("/v1/log-receivers", VIEWER, forwarding::list).for_peers().about(
            "List the log receivers, with the counts of all machines. A cluster administrator also gets those of the \
             cluster.",
        ),
        put("/v1/log-receivers/{name}", admin, forwarding::add).about("Add a receiver for the namespace's logs."),
        delete("/v1/log-receivers/{name}", admin, forwarding::remove)
            .about("Remove a log receiver. Its buffered lines are deleted."),
        put("/v1/cluster/log-receivers/{name}", CLUSTER, forwarding::add_for_cluster)
            .about("Add a receiver for the logs of all namespaces."),
        delete("/v1/cluster/log-receivers/{name}", CLUSTER, forwarding::remove_for_cluster)
            .about("Remove a log receiver of the cluster. Its buffered lines are deleted."),
        get("/v1/tasks/{task}/port-forward", Access::Namespace(Role::Deployer), port_forward::open)
            .for_peers()
            .returns::<Session>()
            .about("Connect to a TCP port in a task. For a service, the peer picks a running task."),
    ];
    Section { name: "Forwarding", introduction, routes }
}
