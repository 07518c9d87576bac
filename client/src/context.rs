//! Contexts: everything that a client needs to reach a cluster over TLS, and their text form, the connect string.
//!
//! A cluster replaces its root when a machine is removed. [`Context::connect`] therefore asks the peers for the current
//! root before it sends the token to any of them.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_protocol::api::TlsInfo;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::transport::Call;
use crate::{Client, Endpoint, Error, Trust};

/// The prefix of every connect string of this version.
const PREFIX: &str = "rialto-connect1.";
/// The maximum number of addresses in each of a context's lists.
const ADDRESSES_MAX: usize = 8;
/// How long the peers have to report their root.
const SURVEY_MAX: Duration = Duration::from_secs(4);
/// How long the other peers have after the first one has confirmed the known root.
const SURVEY_GRACE: Duration = Duration::from_millis(250);

/// The addresses, trust root and token with which a client reaches one cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Context {
    /// Addresses that the operator chose, such as a load balancer's, as `https://HOST:PORT`. They never change.
    pub addresses: Vec<String>,
    /// The addresses that the cluster last reported.
    pub peers: Vec<String>,
    /// The trusted certificates in PEM format. Without them, the system's authorities are trusted.
    pub root: Option<String>,
    /// The name to verify instead of each address's host. It is set if `root` is the cluster's own.
    pub server_name: Option<String>,
    pub token: String,
}

/// The reason why a context or a connect string is unusable. It never quotes the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct BadContext(String);

impl Client {
    /// Returns the cluster's TLS root and the addresses of its TLS listeners (`GET /v1/tls`).
    pub async fn tls(&self) -> Result<TlsInfo, Error> {
        self.call_json(Call::get("/v1/tls")).await
    }
}

impl Context {
    /// Parses a connect string, ignoring surrounding whitespace.
    ///
    /// # Errors
    ///
    /// The text is not a complete connect string.
    pub fn parse(text: &str) -> Result<Self, BadContext> {
        let encoded = text.trim().strip_prefix(PREFIX);
        let encoded = encoded.ok_or_else(|| BadContext(format!("a connect string must start with `{PREFIX}`")))?;
        let json = URL_SAFE_NO_PAD.decode(encoded).ok();
        let context = json.and_then(|json| serde_json::from_slice::<Self>(&json).ok());
        let context = context.ok_or_else(|| BadContext("the connect string is truncated or corrupt".into()))?;
        context.check()?;
        Ok(context)
    }

    /// Returns the connect string. It contains the token.
    pub fn connect_string(&self) -> String {
        // The fields are strings, so serialization cannot fail.
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default()))
    }

    /// Checks the addresses, the root and the form of the token.
    ///
    /// # Errors
    ///
    /// One of them is unusable.
    pub fn check(&self) -> Result<(), BadContext> {
        self.check_without_token()?;
        if self.token.is_empty() || !self.token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(BadContext("the token is empty, or contains spaces or special characters".into()));
        }
        Ok(())
    }

    fn check_without_token(&self) -> Result<(), BadContext> {
        self.endpoints()?;
        self.root.as_ref().map_or(Ok(()), |_| self.trust().map(drop))
    }

    /// Updates the root and the peers' addresses from the cluster, and returns a client that tries the responsive peers
    /// first. The caller should store the context if it has changed. With an empty token, the client sends none.
    ///
    /// # Errors
    ///
    /// The context is unusable. Unreachable peers are not an error here; the client's calls report them.
    pub async fn connect(&mut self) -> Result<Client, BadContext> {
        let mut responsive = Vec::new();
        if self.server_name.is_some() {
            responsive = self.adopt(&self.survey().await?);
        }
        let mut endpoints = self.endpoints()?;
        endpoints.sort_by_key(|endpoint| !responsive.contains(endpoint));
        Ok(Client::over_tls(endpoints, self.trust()?, Some(self.token.clone()).filter(|token| !token.is_empty())))
    }

    fn endpoints(&self) -> Result<Vec<Endpoint>, BadContext> {
        if self.addresses.len().max(self.peers.len()) > ADDRESSES_MAX {
            return Err(BadContext(format!("a context can have at most {ADDRESSES_MAX} addresses")));
        }
        let mut endpoints = Vec::new();
        for address in self.addresses.iter().chain(&self.peers) {
            let endpoint = Endpoint::parse_https(address).map_err(|error| BadContext(error.to_string()))?;
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        if endpoints.is_empty() { Err(BadContext("the context has no address".into())) } else { Ok(endpoints) }
    }

    fn trust(&self) -> Result<Trust, BadContext> {
        let trust = self.root.as_deref().map_or_else(Trust::of_system, Trust::from_pem);
        let trust = trust.and_then(|trust| match &self.server_name {
            Some(name) => trust.with_server_name(name),
            None => Ok(trust),
        });
        trust.map_err(|error| BadContext(format!("the trust root is unusable: {error}")))
    }

    /// Asks every address for the cluster's root, without the token. A change of the root waits for all responses.
    async fn survey(&self) -> Result<Vec<(Endpoint, TlsInfo)>, BadContext> {
        let trust = self.trust()?;
        let ask = |endpoint: Endpoint| {
            let client = Client::over_tls(vec![endpoint.clone()], trust.clone(), None);
            async move { (endpoint, client.tls().await) }
        };
        let mut pending: FuturesUnordered<_> = self.endpoints()?.into_iter().map(ask).collect();
        let end = Instant::now() + SURVEY_MAX;
        let (mut responses, mut deadline) = (Vec::<(Endpoint, TlsInfo)>::new(), end);
        while let Ok(Some((endpoint, response))) = timeout_at(deadline, pending.next()).await {
            let Some(info) = response.ok().filter(|info| self.with(info).check_without_token().is_ok()) else {
                continue;
            };
            responses.push((endpoint, info));
            let is_unchanged = responses.iter().all(|(_, info)| info.root == self.root);
            deadline = if is_unchanged { deadline.min(Instant::now() + SURVEY_GRACE) } else { end };
        }
        Ok(responses)
    }

    /// Returns this context with a peer's root and addresses. Without a root, the result has no address and is invalid.
    fn with(&self, info: &TlsInfo) -> Self {
        if info.root.is_none() || info.server_name.is_none() {
            return Self::default();
        }
        let (root, server_name, peers) = (info.root.clone(), info.server_name.clone(), info.addresses.clone());
        Self { root, server_name, peers, ..self.clone() }
    }

    /// Applies the responses, and returns the endpoints that agree with the result.
    ///
    /// A new root wins over the known one, because a removed machine may not know of its removal. Among several new
    /// roots, the one from the most addresses wins. A tie changes nothing.
    fn adopt(&mut self, responses: &[(Endpoint, TlsInfo)]) -> Vec<Endpoint> {
        let votes = |info: &TlsInfo| match info.root == self.root {
            true => 0,
            false => responses.iter().filter(|(_, other)| other.root == info.root).count(),
        };
        let infos = || responses.iter().map(|(_, info)| info);
        // A peer that has just started may know fewer addresses than the others.
        let Some(best) = infos().max_by_key(|info| (votes(info), info.addresses.len())) else { return Vec::new() };
        if infos().any(|other| other.root != best.root && votes(other) == votes(best)) {
            return responses.iter().map(|(endpoint, _)| endpoint.clone()).collect();
        }
        let mut next = self.with(best);
        // Each peer lists itself first. Keep the known order, so that the context changes only with the cluster.
        next.peers.sort_by_key(|peer| self.peers.iter().position(|known| known == peer).unwrap_or(usize::MAX));
        *self = next;
        responses.iter().filter(|(_, info)| info.root == self.root).map(|(endpoint, _)| endpoint.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context() -> Context {
        Context { peers: vec!["https://a:1".into()], token: "t".into(), ..Context::default() }
    }

    #[test]
    fn a_connect_string_is_stable_and_damage_is_reported() {
        let json = r#"{"addresses":[],"peers":["https://a:1"],"root":null,"server_name":null,"token":"t"}"#;
        let text = format!("rialto-connect1.{}", URL_SAFE_NO_PAD.encode(json));
        assert_eq!(context().connect_string(), text);
        assert!(Context::parse(&format!(" {text}\n")) == Ok(context()));
        assert!((0..text.len()).all(|cut| Context::parse(&text[..cut]).is_err()));
        for bad in [
            Context { peers: vec![], ..context() },
            Context { peers: vec!["http://a:1".into()], ..context() },
            Context { peers: vec!["/run/a.sock".into()], ..context() },
            Context { token: "a\nb".into(), ..context() },
            Context { root: Some("text".into()), ..context() },
        ] {
            assert!(Context::parse(&bad.connect_string()).is_err());
        }
    }

    #[test]
    fn the_new_root_that_most_peers_report_is_adopted() {
        for (reported, adopted, agreeing) in [
            (vec![], "old", 0),
            (vec!["old", "old"], "old", 2),
            (vec!["old", "old", "new"], "new", 1),
            (vec!["other", "new", "new"], "new", 2),
            (vec!["other", "new"], "old", 2),
        ] {
            let response = |(port, root): (u16, &&str)| {
                let mut info = TlsInfo::default();
                (info.root, info.server_name) = (Some(root.to_string()), Some("name".into()));
                info.addresses = vec![format!("https://{root}:1")];
                (Endpoint::Tcp { host: "a".into(), port }, info)
            };
            let responses: Vec<_> = (1..).zip(&reported).map(response).collect();
            let mut context = Context { root: Some("old".into()), peers: vec!["https://old:1".into()], ..context() };
            assert_eq!(context.adopt(&responses).len(), agreeing, "{reported:?}");
            assert_eq!((context.root.as_deref(), context.peers), (Some(adopted), vec![format!("https://{adopted}:1")]));
        }
    }
}
