//! Selects the peers to connect to.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use rialto_client::{Client, Endpoint};

use crate::args::EndpointArgs;
use crate::exit::Failure;

const ROOT_SOCKET: &str = "/run/rialto/rialto.sock";

/// Creates a client from the flags, then `RIALTO_API`, then `RIALTO_SOCKET`, then the local sockets.
///
/// # Errors
///
/// An address is invalid.
pub fn client(endpoint: &EndpointArgs) -> Result<Client, Failure> {
    let set = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    let token = set("RIALTO_API_TOKEN").and_then(|token| token.into_string().ok());
    let endpoints = if let Some(socket) = &endpoint.socket {
        vec![Endpoint::Socket(socket.clone())]
    } else if let Some(api) = &endpoint.api {
        named(api)?
    } else if let Some(api) = set("RIALTO_API") {
        named(&api.to_string_lossy())?
    } else if let Some(socket) = set("RIALTO_SOCKET") {
        vec![Endpoint::Socket(socket.into())]
    } else {
        local(set("XDG_RUNTIME_DIR"), set("XDG_DATA_HOME"), set("HOME"))
    };
    Ok(Client::new(endpoints, token))
}

fn named(api: &str) -> Result<Vec<Endpoint>, Failure> {
    let addresses = api.split(',').map(str::trim).filter(|address| !address.is_empty());
    let read: Result<Vec<Endpoint>, _> = addresses.map(str::parse).collect();
    match read {
        Ok(endpoints) if endpoints.is_empty() => {
            Err(Failure::usage("the peer address is empty").hint("expected http://HOST:PORT"))
        }
        read => read.map_err(|error| Failure::usage(error.to_string())),
    }
}

/// Returns the local sockets: the user's own peer, except for root, and then the system peer. Without a runtime
/// directory, a peer's socket is in its data directory.
fn local(runtime: Option<OsString>, data: Option<OsString>, home: Option<OsString>) -> Vec<Endpoint> {
    let home = home.map(|home| PathBuf::from(home).join(".local/share"));
    let dir = runtime.or(data).map(PathBuf::from).or(home).filter(|dir| dir.is_absolute());
    let own = dir.map(|dir| dir.join("rialto/rialto.sock"));
    let own = own.filter(|_| !nix::unistd::geteuid().is_root());
    own.into_iter().chain([ROOT_SOCKET.into()]).map(Endpoint::Socket).collect()
}
