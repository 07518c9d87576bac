//! The definition of a source, and its validation.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use rialto_protocol::model::setting::Topic;
use rialto_protocol::model::volume::whole_name_fault;
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::outbound::{check, is_cluster_name};

/// The maximum length of a URL, a branch, a path or a profile, in bytes.
const TEXT_BYTES_MAX: usize = 512;
/// The maximum number of Compose files, and of profiles.
const ENTRIES_MAX: usize = 16;
/// The maximum size of the certificates or of the host keys, in bytes.
const TRUST_BYTES_MAX: usize = 16 << 10;
const VARIABLES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 128;
const INTERVALS_MS: RangeInclusive<u64> = 1_000..=86_400_000;

/// The repository that an app follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct SourceSpec {
    /// The name of the source and of its app.
    pub name: String,
    /// An `https`, `http`, `ssh` or `git` URL, or `USER@HOST:PATH`. It contains no password.
    pub repo: String,
    pub branch: String,
    /// The directory to check out. The default is the whole repository.
    pub path: String,
    /// The Compose files in that directory. The default is the file with a standard name and its override file.
    pub files: Vec<String>,
    /// The active Compose profiles.
    pub profiles: Vec<String>,
    /// The time between polls, in ms.
    pub interval_ms: u64,
    /// The name of a secret with `TOKEN`, `USER:TOKEN` or an SSH private key.
    pub secret: Option<String>,
    /// The name of the secret that webhooks are signed with. Without one, the source takes no webhooks.
    pub webhook_secret: Option<String>,
    /// The SSH server's keys, in the format of `known_hosts`.
    pub known_hosts: Option<String>,
    /// The certificates in PEM that an HTTPS server is verified with, in place of the machine's.
    pub ca: Option<String>,
    /// The variables of the Compose files. They override `.env`, and every viewer can read them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// Further variables, each with the name of the secret that has its value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secret_variables: BTreeMap<String, String>,
    /// Follows the highest version among the tags that match this pattern, in place of the branch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// Stays at the commit with this full hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Polls and deploys nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The start of the hash of a commit that is deployed although it takes data or values from the app.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept: Option<String>,
}

impl Default for SourceSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            repo: String::new(),
            branch: "main".into(),
            path: String::new(),
            files: Vec::new(),
            profiles: Vec::new(),
            interval_ms: 60_000,
            secret: None,
            webhook_secret: None,
            known_hosts: None,
            ca: None,
            variables: BTreeMap::new(),
            secret_variables: BTreeMap::new(),
            tag: None,
            commit: None,
            paused: false,
            accept: None,
        }
    }
}

/// The setting of a source. Every change makes the worker deploy the branch again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Source {
    pub spec: SourceSpec,
    /// The number of deploys that users have asked for.
    pub syncs: u64,
}

impl Topic for Source {
    const NAME: &'static str = "source";
    const MAX: usize = 100;
}

/// The protocol of a repository's URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transport {
    Http,
    Ssh,
    Git,
}

impl SourceSpec {
    /// The protocol of the repository, or the reason why its URL is invalid. The reason never quotes the URL.
    pub fn transport(&self) -> Result<Transport, &'static str> {
        const FORMS: &str = "the repository must be an https, http, ssh or git URL, or USER@HOST:PATH";
        let url = &self.repo;
        if url.len() > TEXT_BYTES_MAX || !url.chars().all(|c| c.is_ascii_graphic()) || url.starts_with('-') {
            return Err(FORMS);
        }
        let (transport, authority) = match url.split_once("://") {
            Some((scheme, rest)) => {
                let transport = match scheme {
                    "https" | "http" => Transport::Http,
                    "ssh" => Transport::Ssh,
                    "git" => Transport::Git,
                    _ => return Err(FORMS),
                };
                (transport, rest.split('/').next().unwrap_or_default())
            }
            None => {
                let host = url.split_once(':').map(|(host, _)| host);
                (Transport::Ssh, host.filter(|host| host.contains('@') && !host.contains('/')).ok_or(FORMS)?)
            }
        };
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        if user.contains(':') || (transport != Transport::Ssh && !user.is_empty()) || url.contains(['?', '#']) {
            return Err("every viewer can read the URL, so it has no credentials and no query; put them in a secret");
        }
        if host.is_empty() || host.starts_with('-') { Err(FORMS) } else { Ok(transport) }
    }

    /// The directory to check out, without redundant components. It is empty for the whole repository.
    pub fn directory(&self) -> String {
        self.path.split('/').filter(|part| !matches!(*part, "" | ".")).collect::<Vec<_>>().join("/")
    }

    /// The tag, if it has a wildcard and no pinned commit overrides it.
    #[doc(hidden)]
    pub fn tag_pattern(&self) -> Option<&str> {
        self.tag.as_deref().filter(|tag| self.commit.is_none() && tag.contains(['*', '?']))
    }

    /// An earlier acceptance does not cover the damage that other settings may cause.
    pub fn replace(&mut self, mut new: Self) {
        self.paused = new.paused;
        if new != *self && new.accept == self.accept {
            new.accept = None;
        }
        *self = new;
    }

    /// The names of the secrets, each with its field.
    pub fn secrets(&self) -> Vec<(&'static str, &String)> {
        let named = [("secret", &self.secret), ("webhook_secret", &self.webhook_secret)];
        let named = named.into_iter().filter_map(|(field, name)| Some((field, name.as_ref()?)));
        named.chain(self.secret_variables.values().map(|name| ("secret_variables", name))).collect()
    }

    /// A setting that a worker of protocol 4 would ignore, to the harm of the app.
    pub fn newer_feature(&self) -> Option<&'static str> {
        let features = [
            (!self.variables.is_empty() || !self.secret_variables.is_empty(), "a source with variables"),
            (self.tag.is_some() || self.commit.is_some(), "a source with a tag or a commit"),
            (self.paused, "pausing a source"),
        ];
        features.into_iter().find(|(is_used, _)| *is_used).map(|(_, feature)| feature)
    }

    /// The networks on which `git` reaches the repository, if a service of the view's namespace serves it.
    pub fn networks(&self, view: View<'_>) -> Vec<String> {
        let rest = self.repo.split_once("://").map_or(self.repo.as_str(), |(_, rest)| rest);
        let authority = rest.split(['/', ':']).next().unwrap_or_default().to_ascii_lowercase();
        let host = authority.rsplit('@').next().filter(|host| is_cluster_name(host)).unwrap_or_default();
        let [service, app, ..] = host.split('.').collect::<Vec<_>>()[..] else { return Vec::new() };
        let spec = view.app_spec(app).unwrap_or_default();
        spec.services.get(service).map(|service| spec.networks_of(app, service)).unwrap_or_default()
    }

    /// Whether the URL has an address that the view's namespace may not reach.
    #[doc(hidden)]
    pub fn has_denied_address(&self, view: View<'_>) -> bool {
        self.address().is_some_and(|address| check(&view, view.current_namespace(), address, &[]).is_err())
    }

    fn address(&self) -> Option<IpAddr> {
        let authority = self.repo.split_once("://")?.1.split('/').next()?;
        let host = match authority.strip_prefix('[') {
            Some(bracketed) => bracketed.split(']').next()?,
            None => authority.split(':').next()?,
        };
        host.parse().ok()
    }

    /// Validates all fields but the name. Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let transport = match self.transport() {
            Ok(transport) => transport,
            Err(message) => return Some(("repo", message.into())),
        };
        for (field, name) in self.secrets() {
            if name.contains('/') {
                return Some((field, "a source cannot use the secret of an app; set one without `APP/`".into()));
            }
            if let Some(message) = whole_name_fault(name) {
                return Some((field, message));
            }
        }
        let names = || self.variables.keys().chain(self.secret_variables.keys());
        let is_hex = |text: &String| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let is_inside = |path: &String| is_text(path) && path.split('/').all(|part| part != "..");
        let is_list = |list: &[String]| list.len() <= ENTRIES_MAX && list.iter().all(|entry| is_text(entry));
        let is_trust = |text: &String| text.len() <= TRUST_BYTES_MAX && text.chars().all(is_printable);
        let (is_ssh, has_keys) = (transport == Transport::Ssh, self.known_hosts.is_some() && self.secret.is_some());
        let is_pem = |text: &String| text.contains("-----BEGIN CERTIFICATE-----") && !text.contains("PRIVATE KEY");
        let checks = [
            (is_branch(&self.branch), "branch", "the branch is not a valid name in Git"),
            (
                self.tag.as_ref().is_none_or(|tag| is_branch(&tag.replace(['*', '?'], "x"))),
                "tag",
                "the tag must be a name in Git, in which * and ? are wildcards",
            ),
            (
                self.commit.as_ref().is_none_or(|id| is_hex(id) && [40, 64].contains(&id.len())),
                "commit",
                "the commit must be a full hash, as `git rev-parse` prints it",
            ),
            (
                self.accept.as_ref().is_none_or(|id| is_hex(id) && (7..=64).contains(&id.len())),
                "accept",
                "the accepted commit must be at least 7 digits of its hash",
            ),
            (names().count() <= VARIABLES_MAX, "variables", "a source has at most 256 variables"),
            (
                names().all(|name| is_variable(name)),
                "variables",
                "a variable's name has up to 128 letters, digits and _",
            ),
            (is_inside(&self.path), "path", "the path must be a directory inside the repository"),
            (is_list(&self.files), "files", "a source has at most 16 Compose files"),
            (self.files.iter().all(is_inside), "files", "a Compose file must be inside the source's path"),
            (is_list(&self.profiles), "profiles", "a source has at most 16 profiles"),
            (INTERVALS_MS.contains(&self.interval_ms), "interval_ms", "the interval must be from 1 s to 24 h"),
            (
                !is_ssh || has_keys,
                "known_hosts",
                "SSH needs a private key (--secret) and the server's keys from ssh-keyscan (--known-hosts)",
            ),
            (
                self.known_hosts.as_ref().is_none_or(|text| is_trust(text) && !text.contains("PRIVATE KEY")),
                "known_hosts",
                "the host keys must be at most 16 KiB of text in the format of known_hosts",
            ),
            (
                self.ca.as_ref().is_none_or(|text| is_trust(text) && is_pem(text)),
                "ca",
                "the certificates must be at most 16 KiB of PEM, without a private key",
            ),
            (transport != Transport::Git || self.secret.is_none(), "secret", "a git:// URL takes no credentials"),
        ];
        checks.into_iter().find(|(is_valid, ..)| !is_valid).map(|(_, field, message)| (field, message.into()))
    }
}

fn is_text(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control)
}

fn is_variable(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn is_printable(c: char) -> bool {
    !c.is_control() || c.is_ascii_whitespace()
}

/// The rules of `git check-ref-format --branch`.
fn is_branch(name: &str) -> bool {
    let is_part = |part: &str| !part.is_empty() && !part.starts_with('.') && !part.ends_with(".lock");
    is_text(name)
        && name.split('/').all(is_part)
        && !name.contains([' ', '~', '^', ':', '?', '*', '[', '\\'])
        && !(name.starts_with('-') || name.ends_with('.') || name.contains("..") || name.contains("@{"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(repo: &str) -> SourceSpec {
        SourceSpec { repo: repo.into(), ..SourceSpec::default() }
    }

    #[test]
    fn a_url_may_name_its_server_by_address() {
        let address = |repo: &str| of(repo).address().map(|address| address.to_string());
        assert_eq!(address("http://192.0.2.1:3000/a:b").as_deref(), Some("192.0.2.1"));
        assert_eq!(address("https://[fd00::1]/a").as_deref(), Some("fd00::1"));
        assert_eq!(address("https://git.test/192.0.2.1"), None);
    }

    #[test]
    fn only_network_urls_without_credentials_are_valid() {
        for (repo, transport) in [
            ("https://git.test/a/b.git", Transport::Http),
            ("http://[fd00::1]:3000/a@b", Transport::Http),
            ("ssh://git@git.test:2222/a", Transport::Ssh),
            ("git@git.test:a/b.git", Transport::Ssh),
            ("git://git.test/a", Transport::Git),
        ] {
            assert_eq!(of(repo).transport(), Ok(transport), "{repo}");
        }
        let local = ["", "/srv/a", "./a@b:c", "file:///srv/a", "ext::sh", "-u@h:p", "ssh://-o/a", "https://", "a b"];
        let secret = ["https://u:p@git.test/a", "https://token@git.test/a", "ssh://u:p@h/a", "https://h/a?token=1"];
        for repo in local.into_iter().chain(secret) {
            assert_eq!(of(repo).fault().map(|(field, _)| field), Some("repo"), "{repo}");
        }
    }

    #[test]
    fn each_invalid_field_is_named() {
        let valid = of("https://git.test/a");
        assert_eq!(valid.fault(), None);
        for (field, spec) in [
            ("branch", SourceSpec { branch: "--upload-pack=x".into(), ..valid.clone() }),
            ("branch", SourceSpec { branch: "a*".into(), ..valid.clone() }),
            ("branch", SourceSpec { branch: String::new(), ..valid.clone() }),
            ("tag", SourceSpec { tag: Some("-v*".into()), ..valid.clone() }),
            ("commit", SourceSpec { commit: Some("abc1234".into()), ..valid.clone() }),
            ("accept", SourceSpec { accept: Some(String::new()), ..valid.clone() }),
            ("variables", SourceSpec { variables: [("A B".into(), String::new())].into(), ..valid.clone() }),
            ("path", SourceSpec { path: "a/../..".into(), ..valid.clone() }),
            ("files", SourceSpec { files: vec!["../c.yaml".into()], ..valid.clone() }),
            ("interval_ms", SourceSpec { interval_ms: 999, ..valid.clone() }),
            ("secret", SourceSpec { secret: Some("shop/key".into()), ..valid.clone() }),
            ("webhook_secret", SourceSpec { webhook_secret: Some("a b".into()), ..valid.clone() }),
            ("ca", SourceSpec { ca: Some("text".into()), ..valid.clone() }),
            ("known_hosts", SourceSpec { secret: Some("key".into()), ..of("git@git.test:a") }),
        ] {
            assert_eq!(spec.fault().map(|(field, _)| field), Some(field), "{spec:?}");
        }
        assert_eq!(SourceSpec { path: "./deploy//prod/".into(), ..valid }.directory(), "deploy/prod");
    }
}
