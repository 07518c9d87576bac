//! Selects the peers to connect to.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use rialto_client::ssh::SCHEME;
use rialto_client::{Client, Endpoint, Trust};

use crate::args::EndpointArgs;
use crate::contexts::{Contexts, DEFAULT, uses_ssh};
use crate::exit::{Exit, Failure};
use crate::output::report;
use crate::ssh_context;

const ROOT_SOCKET: &str = "/run/rialto/rialto.sock";
/// What the peer of a machine leaves there, even while it is stopped.
const PEER_TRACES: [&str; 3] = ["/run/rialto", "/var/lib/rialto", "/etc/rialto/membership"];

/// Returns an environment variable. An empty one counts as unset.
pub fn variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}

/// Creates a client from the selected context, else from the flags, `RIALTO_API`, `RIALTO_SOCKET` or the local sockets.
///
/// # Errors
///
/// An address, the context or the trusted certificates are invalid.
pub async fn client(endpoint: &EndpointArgs) -> Result<Client, Failure> {
    let token = variable("RIALTO_API_TOKEN").and_then(|token| token.into_string().ok());
    if let Some(name) = selected_context(endpoint)? {
        let client = of_context(&name, token).await?;
        endpoint.context.iter().for_each(|name| crate::namespace::remember_context(name));
        return Ok(client);
    }
    let endpoints = if let Some(socket) = &endpoint.socket {
        vec![Endpoint::Socket(socket.clone())]
    } else if let Some(api) = endpoint.api.clone().map(OsString::from).or_else(|| variable("RIALTO_API")) {
        return named(&api.to_string_lossy(), endpoint, token).await;
    } else if let Some(socket) = variable("RIALTO_SOCKET") {
        vec![Endpoint::Socket(socket.into())]
    } else {
        local().into_iter().map(Endpoint::Socket).collect()
    };
    Ok(Client::new(endpoints, token))
}

/// Returns the name of the context to use, if any. Flags override variables, which override the current context.
pub fn selected_context(endpoint: &EndpointArgs) -> Result<Option<String>, Failure> {
    let has_address = endpoint.api.is_some() || endpoint.socket.is_some();
    let name = match (&endpoint.context, variable("RIALTO_CONTEXT")) {
        (Some(_), _) if has_address => return Err(Failure::usage("--context cannot be used with --api or --socket")),
        (Some(name), _) => Some(name.clone()),
        _ if has_address => None,
        (None, Some(name)) => Some(name.to_string_lossy().into_owned()),
        _ if variable("RIALTO_API").or_else(|| variable("RIALTO_SOCKET")).is_some() => None,
        _ => Contexts::load()?.current,
    };
    Ok(name.filter(|name| name != DEFAULT))
}

/// Connects through a context, and stores the root and the addresses that the cluster reports.
pub async fn of_context(name: &str, token: Option<String>) -> Result<Client, Failure> {
    let all = Contexts::load()?;
    if let Some(context) = all.ssh(name) {
        return Ok(ssh_context::client(name, context, token).await);
    }
    let stored = all.get(name)?.clone();
    if uses_ssh(&stored) {
        let failure = Failure::new(Exit::Failed, format!("context {name} is missing from ssh-contexts.json"));
        return Err(failure.hint("add it again with `rialto context create --replace`"));
    }

    let mut context = stored.clone();
    context.token = token.unwrap_or(context.token);
    let client = context.connect().await.map_err(|error| {
        Failure::new(Exit::Failed, format!("context {name}: {error}"))
            .hint("add it again with `rialto context create --replace`")
    })?;
    context.token.clone_from(&stored.token);
    if context != stored {
        let saved = Contexts::update(|all| {
            // Another command may have replaced or removed the context.
            if let Some(entry) = all.contexts.get_mut(name).filter(|entry| **entry == stored) {
                *entry = context;
            }
            Ok(())
        });
        if let Err(failure) = saved {
            report(format!("warning: context {name} is out of date: {}", failure.message));
        }
    }
    Ok(client)
}

/// Moves a client with several peers past those that were removed from the cluster.
///
/// Such a machine answers reads from its old records, and refuses only the change that follows. A member would then apply
/// a change that was checked against those records. The machine fails its health check with `busy`, which makes the client
/// continue at its next peer. The command's own calls report any other failure.
pub async fn skip_removed(client: &Client) {
    if client.can_fail_over() {
        let _ = client.disk_fault().await;
    }
}

async fn named(api: &str, endpoint: &EndpointArgs, token: Option<String>) -> Result<Client, Failure> {
    let addresses: Vec<&str> = api.split(',').map(str::trim).filter(|address| !address.is_empty()).collect();
    if addresses.is_empty() {
        return Err(Failure::usage("the peer address is empty").hint("expected http://HOST:PORT"));
    }
    if addresses.iter().any(|address| address.starts_with(SCHEME)) {
        return Ok(ssh_context::connect(ssh_context::parse(addresses)?, None, token).await.client);
    }

    // If one address has TLS, all must: a failover would otherwise send the token in the clear.
    let is_secure = addresses.iter().any(|address| address.starts_with("https://"));
    let parse = |address: &str| if is_secure { Endpoint::parse_https(address) } else { address.parse() };
    let endpoints: Result<Vec<Endpoint>, _> = addresses.into_iter().map(parse).collect();
    let endpoints = endpoints.map_err(|error| Failure::usage(error.to_string()))?;
    if !is_secure {
        return Ok(Client::new(endpoints, token));
    }
    let trust = match endpoint.ca_cert.clone().or_else(|| variable("RIALTO_CA_CERT").map(PathBuf::from)) {
        Some(path) => Trust::from_pem(&read_certificates(&path)?),
        None => Trust::of_system(),
    };
    let trust = trust.map_err(|error| Failure::usage(error.to_string()).hint("pass the root with --api-ca FILE"))?;
    Ok(Client::over_tls(endpoints, trust, token))
}

/// Reads the certificates of a PEM file. Everything else in the file, such as a private key, is left out.
pub fn read_certificates(path: &Path) -> Result<String, Failure> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let failed = |why: String| Failure::usage(format!("cannot read the certificates in {}: {why}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
    let bodies = text.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    let pem: String = bodies.map(|(body, _)| format!("{BEGIN}{body}{END}\n")).collect();
    Trust::from_pem(&pem).map_err(|error| failed(error.to_string()))?;
    Ok(pem)
}

/// Whether a peer has run on this computer. It need not be running.
pub fn is_cluster_machine() -> bool {
    let own_data = data_home().map(|dir| dir.join("rialto/identity.key"));
    let traces = PEER_TRACES.iter().map(PathBuf::from);
    traces.chain(own_data).chain(local()).any(|path| path.exists())
}

/// Returns the sockets for `rialto ssh-relay`. A context of the remote user must not redirect it.
pub fn relayed_sockets(endpoint: &EndpointArgs) -> Vec<PathBuf> {
    let named = endpoint.socket.clone().or_else(|| variable("RIALTO_SOCKET").map(PathBuf::from));
    named.map_or_else(local, |socket| vec![socket])
}

fn data_home() -> Option<PathBuf> {
    let home = || variable("HOME").map(|home| PathBuf::from(home).join(".local/share"));
    variable("XDG_DATA_HOME").map(PathBuf::from).or_else(home)
}

/// Returns the local sockets: the user's own peer, except for root, and then the system peer. Without a runtime
/// directory, a peer's socket is in its data directory.
pub fn local() -> Vec<PathBuf> {
    let dir = variable("XDG_RUNTIME_DIR").map(PathBuf::from).or_else(data_home);
    let own = dir.filter(|dir| dir.is_absolute()).map(|dir| dir.join("rialto/rialto.sock"));
    let own = own.filter(|_| !nix::unistd::geteuid().is_root());
    own.into_iter().chain([ROOT_SOCKET.into()]).collect()
}
