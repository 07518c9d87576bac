//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The delivery of messages to webhooks, chat services and mail servers.
//!
//! | Module | Contents |
//! |---|---|
//! | `http` | The requests for a webhook, Slack, Discord and ntfy |
//! | `mail` | SMTP |

mod http;
mod mail;
#[cfg(test)]
mod tests;

use rialto_node_outbound::{Client, Error, host_of, resolve};
use rialto_operations::notify::{NotifyBody, NotifyKind, NotifyMessage};

/// The maximum length of a URL, a user name and a password, in bytes.
const FIELD_BYTES_MAX: usize = 4 << 10;
const HEARTBEAT_MS: std::ops::RangeInclusive<u64> = 5_000..=86_400_000;

/// Checks a new target, and returns the part of its destination that is not secret. A server that cannot be reached now
/// is no error, but an address that the client's guard refuses is.
pub async fn check(client: Client, target: &NotifyBody) -> Result<String, Error> {
    let fields = [("URL", Some(&target.url)), ("user", target.user.as_ref()), ("password", target.password.as_ref())];
    for (name, value) in fields {
        if value.is_some_and(|value| value.is_empty() || value.len() > FIELD_BYTES_MAX) {
            return Err(Error::Invalid(format!("the {name} must be 1 to {FIELD_BYTES_MAX} bytes long")));
        }
    }
    if target.heartbeat_ms.is_some_and(|ms| !HEARTBEAT_MS.contains(&ms) || target.kind != NotifyKind::Webhook) {
        return Err(Error::Invalid("a heartbeat is a webhook with an interval from 5 s to a day".into()));
    }
    let client = trusting(client, target)?;
    let (authority, destination) = match target.kind {
        NotifyKind::Smtp => {
            let server = mail::Server::of(target)?;
            (server.host.clone(), format!("{} via {}", target.to.join(", "), server.authority()))
        }
        _ if target.from.is_some() || !target.to.is_empty() || target.helo.is_some() => {
            return Err(Error::Invalid("only a mail has a sender, recipients and a greeting".into()));
        }
        _ => {
            http::request(target, String::new()).validate()?;
            let authority = host_of(&target.url)?;
            (authority.clone(), authority)
        }
    };
    match resolve(client.guard(), split_port(&authority).0, 0).await {
        Err(refusal @ Error::Refused(_)) => Err(refusal),
        _ => Ok(destination),
    }
}

/// The recipients that a message has missed, although it has reached others.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Missed {
    /// Their addresses and the causes.
    pub problem: String,
    /// Those for whom a later attempt may succeed, as the target writes them.
    pub deferred: Vec<String>,
}

/// Delivers a message within a bounded time. It fails if any recipient is missed. An error contains no secret.
pub async fn deliver(client: Client, target: &NotifyBody, message: &NotifyMessage) -> Result<(), Error> {
    deliver_to_any(client, target, message).await?.map_or(Ok(()), |missed| Err(Error::Unreachable(missed.problem)))
}

/// Like [`deliver`], but it fails only if the message reaches nobody.
pub async fn deliver_to_any(
    client: Client,
    target: &NotifyBody,
    message: &NotifyMessage,
) -> Result<Option<Missed>, Error> {
    match target.kind {
        NotifyKind::Smtp => mail::send(client.guard(), target, message).await,
        _ => http::send(&trusting(client, target)?, target, message).await.map(|()| None),
    }
}

fn trusting(client: Client, target: &NotifyBody) -> Result<Client, Error> {
    match &target.ca {
        Some(pem) => client.trusting(pem),
        None => Ok(client),
    }
}

/// Splits `HOST[:PORT]`. An IPv6 address keeps its brackets.
fn split_port(authority: &str) -> (&str, Option<&str>) {
    let split = authority.rsplit_once(':').filter(|_| !authority.ends_with(']'));
    split.map_or((authority, None), |(host, port)| (host, Some(port)))
}

/// The lines of a message that fit into `bytes_max` after `escape`, and a line that names the message.
fn body(message: &NotifyMessage, bytes_max: usize, escape: impl Fn(&str) -> String) -> String {
    let cluster: String = message.cluster.chars().take(8).collect();
    let footer = escape(&format!("Cluster {cluster}, sent by {}, message {}", message.sender, message.id));
    let (mut text, room) = (String::new(), bytes_max.saturating_sub(footer.len() + "and 1000 more\n".len()));
    for (index, line) in message.lines().iter().enumerate() {
        let line = escape(line) + "\n";
        if text.len() + line.len() > room {
            text += &format!("and {} more\n", message.events.len() - index);
            break;
        }
        text += &line;
    }
    text + &footer
}
