//! The definition of a source, and its validation.

use std::ops::RangeInclusive;

use rialto_protocol::model::setting::Topic;
use rialto_protocol::model::volume::whole_name_fault;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum length of a URL, a branch, a path or a profile, in bytes.
const TEXT_BYTES_MAX: usize = 512;
/// The maximum number of Compose files, and of profiles.
const ENTRIES_MAX: usize = 16;
/// The maximum size of the certificates or of the host keys, in bytes.
const TRUST_BYTES_MAX: usize = 16 << 10;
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

    /// Validates all fields but the name. Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let transport = match self.transport() {
            Ok(transport) => transport,
            Err(message) => return Some(("repo", message.into())),
        };
        for (field, name) in [("secret", &self.secret), ("webhook_secret", &self.webhook_secret)] {
            match name {
                Some(name) if name.contains('/') => {
                    return Some((field, "a source cannot use the secret of an app; set one without `APP/`".into()));
                }
                Some(name) if whole_name_fault(name).is_some() => return Some((field, whole_name_fault(name)?)),
                _ => {}
            }
        }
        let is_inside = |path: &String| is_text(path) && path.split('/').all(|part| part != "..");
        let is_list = |list: &[String]| list.len() <= ENTRIES_MAX && list.iter().all(|entry| is_text(entry));
        let is_trust = |text: &String| text.len() <= TRUST_BYTES_MAX && text.chars().all(is_printable);
        let (is_ssh, has_keys) = (transport == Transport::Ssh, self.known_hosts.is_some() && self.secret.is_some());
        let is_pem = |text: &String| text.contains("-----BEGIN CERTIFICATE-----") && !text.contains("PRIVATE KEY");
        let checks = [
            (is_branch(&self.branch), "branch", "the branch is not a valid name in Git"),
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
