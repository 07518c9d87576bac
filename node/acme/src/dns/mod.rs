//! Publishes the TXT record of a DNS-01 challenge, waits until name servers have it, and removes it again. It also looks
//! up the addresses that the other challenges need.

mod command;
mod lookup;
#[cfg(test)]
mod tests;
mod update;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::warn;

use self::lookup::Resolver;
pub use self::update::TsigKey;
use crate::Error;

const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);
const ALIAS_TIMEOUT: Duration = Duration::from_secs(10);
const PROPAGATION_POLL: Duration = Duration::from_secs(1);

/// How a machine reads and changes DNS records. It comes only from that machine's settings. The default only reads.
#[derive(Clone, Debug, Default)]
pub struct Dns {
    provider: Option<Provider>,
    check: Option<SocketAddr>,
}

#[derive(Clone, Debug)]
enum Provider {
    Command(PathBuf),
    Update { server: String, key: TsigKey },
}

impl Dns {
    /// Runs `PROGRAM present NAME VALUE` and later `PROGRAM cleanup NAME VALUE`, without a shell. `NAME` ends with a
    /// dot.
    pub fn command(program: impl Into<PathBuf>) -> Self {
        Self { provider: Some(Provider::Command(program.into())), check: None }
    }

    /// Sends signed updates (RFC 2136) over TCP to `server`, which is `HOST` or `HOST:PORT`.
    pub fn rfc2136(server: impl Into<String>, key: TsigKey) -> Self {
        Self { provider: Some(Provider::Update { server: server.into(), key }), check: None }
    }

    /// Sends all queries to `server`. By default, the resolvers in `/etc/resolv.conf` find the zone's name servers, and
    /// all of those must have the record.
    #[must_use]
    pub fn checked_at(self, server: Option<SocketAddr>) -> Self {
        Self { check: server, ..self }
    }

    pub fn can_publish(&self) -> bool {
        self.provider.is_some()
    }

    /// The addresses at which an authority would look for `host`, or `None` if DNS gives no clear answer.
    pub async fn addresses(&self, host: &str) -> Option<BTreeSet<IpAddr>> {
        Resolver::new(self.check).await.addresses(host).await
    }

    pub(crate) async fn publish(&self, host: &str, value: String) -> Result<Published, Error> {
        let provider = self.provider.clone().ok_or_else(|| Error::invalid("this machine cannot change DNS records"))?;
        let resolver = Resolver::new(self.check).await;
        let name = resolver.follow_aliases(format!("_acme-challenge.{host}.")).await;

        // A task of its own removes the record even if the order is dropped. A failed attempt may have added it too.
        let record = (name.clone(), value.clone());
        let ((report, added), (release, released)) = (oneshot::channel(), oneshot::channel::<()>());
        let task = tokio::spawn(async move {
            let (name, value) = record;
            report.send(provider.change(Change::Add, &name, &value).await).ok();
            released.await.ok();
            if let Err(error) = provider.change(Change::Remove, &name, &value).await {
                warn!(name, %error, "cannot remove the TXT record of a challenge");
            }
        });
        let published = Published { release, task };
        if let Err(error) = added.await.unwrap_or_else(|_| Err(Error::publication("the peer is stopping"))) {
            published.remove().await;
            return Err(error);
        }

        let propagation = async {
            while !resolver.is_visible(&name, &value).await {
                sleep(PROPAGATION_POLL).await;
            }
        };
        // The authority may see what this machine cannot, for example behind a firewall or with split DNS.
        if timeout(PROPAGATION_TIMEOUT, propagation).await.is_err() {
            if let Ok(Some(target)) = timeout(ALIAS_TIMEOUT, resolver.alias_at_source(&name)).await {
                published.remove().await;
                return Err(Error::publication(format!(
                    "{name} is an alias of {target}, so it cannot have the TXT record; let the alias lead to a name \
                     that starts with _acme-challenge."
                )));
            }
            warn!(name, "the TXT record of a challenge is not visible from this machine; validating anyway");
        }
        Ok(published)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Change {
    Add,
    Remove,
}

impl Provider {
    async fn change(&self, change: Change, name: &str, value: &str) -> Result<(), Error> {
        match self {
            Self::Command(program) => {
                let verb = if change == Change::Add { "present" } else { "cleanup" };
                command::run(program, [verb, name, value], command::TIMEOUT).await
            }
            Self::Update { server, key } => update::send(server, key, change, name, value).await.map_err(|cause| {
                Error::publication(format!("cannot update {name} at the name server {server}: {cause}"))
            }),
        }
    }
}

/// A record that exists until this value is dropped.
pub(crate) struct Published {
    release: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Published {
    /// Also waits for the removal.
    pub(crate) async fn remove(self) {
        drop(self.release);
        self.task.await.ok();
    }
}
