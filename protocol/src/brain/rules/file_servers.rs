//! Relates the services that serve files to the tasks that mount them, across the apps of a namespace.
//!
//! A process that has written to an NFS mount cannot end without the server, not even after SIGKILL. The clients must
//! therefore end first, and must not outlive a server that is stopped or removed.

use std::net::Ipv4Addr;

use super::stop_order::is_outdated;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::filesystem::Filesystem;
use crate::model::{ServiceSpec, TaskSpec};
use crate::wire::market::DeclineReason;

/// A task that mounts a service's files.
pub(in crate::brain) struct Client<'a> {
    pub document: &'a Document,
    pub service: &'a ServiceSpec,
    pub entry: &'a ClaimEntry,
}

/// The virtual address of a service, unless it is stopped or removed.
pub(in crate::brain) fn address_of(env: &Env, app: &AppId, service: &str) -> Option<Ipv4Addr> {
    env.state.desired_service(app, service).filter(|service| service.replicas > 0)?.address
}

/// The address of the service that serves a file system to a task of the app `client`.
fn server_address(env: &Env, client: &AppId, filesystem: &Filesystem) -> Option<Ipv4Addr> {
    let (app, service) = filesystem.serving_service()?;
    address_of(env, env.state.app_named(&client.namespace, app)?, service)
}

/// Gives a task's mounts the addresses of their services. The machine's own resolver does not know them.
pub(in crate::brain) fn resolve(env: &Env, spec: &mut TaskSpec) {
    for filesystem in &mut spec.container.mounts.filesystems {
        if let Some(address) = server_address(env, &spec.task.app, filesystem) {
            filesystem.set_service_address(address);
        }
    }
}

/// The app and the service of a server that will no longer answer at the address that a task has mounted.
pub(in crate::brain) fn lost_server<'a>(env: &Env, spec: &'a TaskSpec) -> Option<(&'a str, &'a str)> {
    let mut resolved = spec.container.mounts.filesystems.iter().filter(|one| one.service_address().is_some());
    resolved.find(|one| one.service_address() != server_address(env, &spec.task.app, one))?.serving_service()
}

/// Why a service cannot start: its file server is stopped or removed. A name that this peer does not know is left to
/// the machine's resolver.
pub(in crate::brain) fn absent_server(env: &Env, client: &AppId, service: &str) -> Option<DeclineReason> {
    env.state.desired_service(client, service)?.container.mounts.filesystems.iter().find_map(|filesystem| {
        let (app, server) = filesystem.serving_service()?;
        let mut documents =
            env.state.generations_of(&client.namespace, app).filter_map(|id| env.state.documents().get(id));
        let is_known =
            documents.any(|document| document.known_service(server).is_some_and(|one| one.address.is_some()));
        let is_absent = is_known && server_address(env, client, filesystem).is_none();
        is_absent.then(|| DeclineReason::Constraint(format!("'the file server {app}.{server} is started'")))
    })
}

/// Whether a service mounts the files of any other.
pub(in crate::brain) fn is_client(service: &ServiceSpec) -> bool {
    service.container.mounts.filesystems.iter().any(|one| one.serving_service().is_some())
}

/// The live tasks that mount the files of a service.
pub(in crate::brain) fn clients_of<'a>(env: &'a Env, app: &AppId, server: &str) -> Vec<Client<'a>> {
    let is_served = |filesystem: &Filesystem| filesystem.serving_service() == Some((&app.name, server));
    let mut clients = Vec::new();
    for document in env.state.documents().values().filter(|document| document.app.namespace == app.namespace) {
        for (name, service) in document.known_services() {
            let mounts_now = service.container.mounts.filesystems.iter().any(is_served);
            let has_mounted = document.removed_mounts().iter().any(|(client, one)| client == name && is_served(one));
            if !mounts_now && !has_mounted || document.app == *app && name == server {
                continue;
            }
            let slots = env.state.index().slots(&document.app, name);
            for entry in slots.into_iter().flat_map(|slots| slots.values().flatten()) {
                if !entry.claim.state.has_ended() && (mounts_now || is_outdated(document, &entry.claim)) {
                    clients.push(Client { document, service, entry });
                }
            }
        }
    }
    clients
}
