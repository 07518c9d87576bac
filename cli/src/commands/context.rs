//! `rialto context`: manages the stored contexts, and prints connect strings and the cluster's root.

use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use rialto_client::ssh::SCHEME;
use rialto_client::{Client, Context};
use rialto_protocol::api::{ErrorCode, TlsInfo};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::args::{self, ConnectOptions, EndpointArgs, NewContext};
use crate::contexts::{Contexts, DEFAULT};
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::ssh_context::{self, SshContext};
use crate::{peer, table, terminal};

/// The maximum length of a connect string or a token on stdin.
const INPUT_BYTES_MAX: u64 = 1 << 20;
/// How long to wait for the root of a peer that has just started.
const ROOT_TIMEOUT: Duration = Duration::from_secs(15);
const ROOT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// One context in the output of `ls`. It omits the token.
#[derive(Serialize)]
struct Row {
    name: String,
    /// Whether commands use this context, given the flags and the environment.
    current: bool,
    addresses: Vec<String>,
}

pub async fn context(endpoint: &EndpointArgs, out: Output, command: args::Context) -> Result<(), Failure> {
    match command {
        args::Context::Create(new) | args::Context::Add(new) => add(new).await,
        args::Context::Login(options) => super::sign_in::login(endpoint, out, options).await,
        args::Context::Ls => list(endpoint, out),
        args::Context::Use { name } => select(endpoint, name),
        args::Context::Rm { names } => remove(&names),
        args::Context::ConnectString { token, options } => {
            let token = argument_or_stdin(token, "Token: ")?;
            let template = template(&peer::client(endpoint).await?, options).await?;
            let text = connect_string(template, &token)?;
            out.data(&json!({ "connect_string": text }), || text.clone())
        }
        args::Context::Root => {
            let info = tls_info(&peer::client(endpoint).await?).await?;
            let root = info.root.clone().ok_or_else(|| no_listener("the cluster has no root certificate"))?;
            out.data(&info, || root)
        }
    }
}

async fn add(new: NewContext) -> Result<(), Failure> {
    let NewContext { name, connection, more_addresses, replace } = new;
    let is_current = if connection.starts_with(SCHEME) || !more_addresses.is_empty() {
        let machines = ssh_context::parse([&connection].into_iter().chain(&more_addresses).map(String::as_str))?;
        // The user should not type passwords for a command that must fail.
        check_name(&Contexts::load()?, &name, replace)?;
        let context = SshContext::discover(machines).await?;
        store_with(&name, replace, |all| all.insert_ssh(&name, context))?
    } else {
        let context = Context::parse(&argument_or_stdin(connection, "Connect string: ")?).map_err(|error| {
            let hint = "copy the whole output of `rialto context connect-string`, or give ssh://USER@HOST";
            Failure::new(Exit::Refused, error.to_string()).hint(hint)
        })?;
        store(&name, context, replace)?
    };

    report(match is_current {
        true => format!("added context {name}, which is the current context"),
        false => format!("added context {name}; select it with `rialto context use {name}` or --context"),
    });
    Ok(())
}

/// Stores a context, and returns whether it is the current one. Without a local peer, the first becomes that.
pub(super) fn store(name: &str, context: Context, force: bool) -> Result<bool, Failure> {
    store_with(name, force, |all| {
        all.contexts.insert(name.into(), context);
    })
}

fn store_with(name: &str, force: bool, insert: impl FnOnce(&mut Contexts)) -> Result<bool, Failure> {
    let has_local_peer = peer::local().iter().any(|socket| socket.exists());
    Contexts::update(|all| {
        check_name(all, name, force)?;
        if all.contexts.is_empty() && !has_local_peer {
            all.current = Some(name.into());
        }
        insert(all);
        Ok(all.current.as_deref() == Some(name))
    })
}

fn check_name(all: &Contexts, name: &str, force: bool) -> Result<(), Failure> {
    if !force && all.contexts.contains_key(name) {
        let failure = Failure::new(Exit::Refused, format!("context {name} already exists"));
        return Err(failure.hint("pass --replace to overwrite it"));
    }
    Ok(())
}

fn list(endpoint: &EndpointArgs, out: Output) -> Result<(), Failure> {
    let selected = peer::selected_context(endpoint)?;
    let mut rows = vec![Row { name: DEFAULT.into(), current: selected.is_none(), addresses: Vec::new() }];
    for (name, context) in Contexts::load()?.contexts {
        let current = selected.as_ref() == Some(&name);
        rows.push(Row { name, current, addresses: [context.addresses, context.peers].concat() });
    }
    let cells = |row: &Row| {
        let addresses = if row.addresses.is_empty() { "the local peer".into() } else { row.addresses.join(", ") };
        vec![row.name.clone(), if row.current { "*" } else { "" }.into(), addresses]
    };
    out.data(&rows, || {
        table::table(&["NAME", "CURRENT", "ADDRESSES"], &[], &rows.iter().map(cells).collect::<Vec<_>>())
    })
}

fn select(endpoint: &EndpointArgs, name: String) -> Result<(), Failure> {
    report(Contexts::update(|all| {
        all.current = if name == DEFAULT { None } else { all.get(&name).map(|_| Some(name.clone()))? };
        Ok(format!("the current context is {name}"))
    })?);
    if peer::selected_context(endpoint)?.as_deref().unwrap_or(DEFAULT) != name {
        report("warning: RIALTO_CONTEXT, RIALTO_API and RIALTO_SOCKET override the current context, and one is set");
    }
    Ok(())
}

fn remove(names: &[String]) -> Result<(), Failure> {
    let was_current = Contexts::update(|all| {
        names.iter().try_for_each(|name| all.get(name).map(drop))?;
        all.contexts.retain(|name, _| !names.contains(name));
        Ok(all.current.take_if(|current| names.contains(current)).is_some())
    })?;
    names.iter().for_each(|name| report(format!("removed context {name}")));
    if was_current {
        report("commands now use the local peer");
    }
    Ok(())
}

/// Returns a context for the connected cluster that lacks only a token.
pub async fn template(client: &Client, options: ConnectOptions) -> Result<Context, Failure> {
    let info = tls_info(client).await?;
    let mut context = Context::default();
    context.addresses = options.addresses;
    if options.root.is_none() && !info.addresses.is_empty() {
        (context.peers, context.root, context.server_name) = (info.addresses, info.root, info.server_name);
        return Ok(context);
    }
    // The operator's certificates are verified against each address, so add no addresses to the given ones.
    context.root = options.root.as_deref().map(peer::read_certificates).transpose()?;
    if context.addresses.is_empty() {
        context.addresses = info.custom_addresses;
    }
    if context.addresses.is_empty() {
        return Err(no_listener("no peer serves the API with a matching TLS certificate"));
    }
    if context.root.is_none() {
        report(
            "the client will trust its system's authorities; for a private authority, use `rialto context \
             connect-string --ca FILE`",
        );
    }
    Ok(context)
}

/// Completes a [`template`] and returns its connect string.
pub fn connect_string(mut context: Context, token: &str) -> Result<String, Failure> {
    context.token = token.trim().into();
    context.check().map_err(|error| Failure::usage(error.to_string()))?;
    Ok(context.connect_string())
}

/// Requests the root and the addresses. If a listener still awaits the cluster's first root, it waits too.
async fn tls_info(client: &Client) -> Result<TlsInfo, Failure> {
    let deadline = Instant::now() + ROOT_TIMEOUT;
    loop {
        let info = client.tls().await.map_err(|error| match error.code() {
            Some(ErrorCode::NotFound) => {
                Failure::new(Exit::Refused, "the peer does not support TLS").hint("upgrade rialtod")
            }
            _ => error.into(),
        })?;
        if info.root.is_some() || info.addresses.is_empty() {
            return Ok(info);
        }
        if Instant::now() >= deadline {
            let failure = Failure::new(Exit::TimedOut, "the cluster has not created its root certificate");
            return Err(failure.hint("run `rialto status` on a peer that has --api-tls"));
        }
        sleep(ROOT_RETRY_INTERVAL).await;
    }
}

fn no_listener(message: &str) -> Failure {
    Failure::new(Exit::Refused, message).hint("start a peer with `rialtod --api-tls IP:PORT`")
}

/// Returns `argument`, or reads stdin if it is `-`. A terminal does not echo the input.
pub(super) fn argument_or_stdin(argument: String, prompt: &str) -> Result<String, Failure> {
    if argument != "-" {
        return Ok(argument);
    }
    let read = match io::stdin().is_terminal() {
        true => terminal::read_password(prompt),
        false => io::read_to_string(io::stdin().lock().take(INPUT_BYTES_MAX)),
    };
    read.map_err(|error| Failure::new(Exit::Failed, format!("stdin: {error}")))
}
