//! Gives the machine's HTTP proxy to the programs that a peer runs in the task of git, and in builds if that is allowed.
//!
//! # Invariants
//!
//! - The variables reach only the processes of a session, which a namespace's users cannot open in these tasks. They
//!   are in no record and no file.
//! - Git gets only URLs that it can parse, because its error would quote the password.

use std::io;
use std::sync::LazyLock;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::backup_task::BackupTask;
use rialto_data::model::build_task::PROXY_ALLOWANCE;
use rialto_node_task::control::PROXY_VARIABLES;
use rialto_primitives::percent_encode;

use super::proxy_relay::Relay;
use super::sessions::Sessions;

const EXCEPTIONS_VARIABLE: &str = "NO_PROXY";
/// Git connects to these itself. The proxy does not know the cluster's names, and the addresses would mean its own host.
const DIRECT: &str = "rialto.internal,localhost,127.0.0.1,127.0.0.0/8,169.254.0.0/16,::1";

static MACHINE: LazyLock<Settings> = LazyLock::new(|| Settings::read(|name| std::env::var(name).ok()));

/// What one session gets. Its relays end when this is dropped.
#[derive(Default)]
pub(super) struct SessionProxy {
    /// The names are in upper case.
    pub variables: Vec<(&'static str, String)>,
    relays: Vec<Relay>,
}

impl SessionProxy {
    pub fn open(sessions: &Sessions, claim: ClaimId) -> io::Result<Self> {
        if MACHINE.proxies.is_empty() {
            return Ok(Self::default());
        }

        let supervisor = &sessions.0;
        let plan = supervisor.dir(claim).read_plan()?;
        let options = plan.container.options();
        if options.build {
            let variables = MACHINE.for_build(&supervisor.config.provisions.allows);
            return Ok(Self { variables, relays: Vec::new() });
        }
        let is_git = plan.task.as_ref().is_some_and(|task| task.service == BackupTask::GIT_SERVICE);
        if !is_git || options.backup.is_none() {
            return Ok(Self::default());
        }

        let mut session = Self::default();
        for (name, proxy) in &MACHINE.proxies {
            let mut address = proxy.address.clone();
            // Git checks the certificate of an HTTPS proxy against the host in the URL, so that must stay.
            if proxy.scheme != "https" {
                let relay = Relay::start(sessions.network(claim)?, address, &supervisor.runtime)?;
                address = relay.address.to_string();
                session.relays.push(relay);
            }
            session.variables.push((*name, proxy.url_at(&address)));
        }
        session.variables.push((EXCEPTIONS_VARIABLE, MACHINE.exceptions_for_git()));
        Ok(session)
    }
}

/// The daemon's proxy variables.
#[derive(Default)]
struct Settings {
    /// Each proxy, after the name of its variable.
    proxies: Vec<(&'static str, Proxy)>,
    exceptions: Option<String>,
}

impl Settings {
    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let mut settings = Self::default();
        for name in PROXY_VARIABLES {
            // Upper case comes first, as it does for image pulls.
            let values = [variable(name), variable(&name.to_ascii_lowercase())];
            let Some(value) = values.into_iter().flatten().find(|value| !value.trim().is_empty()) else { continue };

            if name == EXCEPTIONS_VARIABLE {
                settings.exceptions = Some(value);
            } else if let Some(proxy) = Proxy::parse(value.trim()) {
                settings.proxies.push((name, proxy));
            } else {
                tracing::warn!(variable = name, "the URL of the proxy is invalid, so git and builds do not use it");
            }
        }
        settings
    }

    /// Not even `privileged` implies the allowance, because it reveals the password.
    fn for_build(&self, allows: &[String]) -> Vec<(&'static str, String)> {
        if !allows.iter().any(|allowed| allowed == PROXY_ALLOWANCE) {
            return Vec::new();
        }
        let urls = self.proxies.iter().map(|(name, proxy)| (*name, proxy.url_at(&proxy.address)));
        urls.chain(self.exceptions.clone().map(|hosts| (EXCEPTIONS_VARIABLE, hosts))).collect()
    }

    fn exceptions_for_git(&self) -> String {
        match &self.exceptions {
            // Git knows this wildcard only as the whole list.
            Some(hosts) if hosts.split(',').any(|host| host.trim() == "*") => "*".into(),
            Some(hosts) => format!("{DIRECT},{hosts}"),
            None => DIRECT.into(),
        }
    }
}

/// The parts of a proxy's URL. It has no `Debug`, because of the password.
struct Proxy {
    scheme: String,
    /// `USER:PASSWORD@` with percent-encoding, or nothing.
    login: String,
    /// `HOST:PORT`.
    address: String,
}

impl Proxy {
    fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let scheme = scheme.to_ascii_lowercase();
        let default_port: u16 = match scheme.as_str() {
            "http" => 80,
            "https" => 443,
            "socks4" | "socks4a" | "socks5" | "socks5h" => 1080,
            _ => return None,
        };

        // Git would take a password with a bare `/` or `@` for the host. Existing escapes stay as they are.
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let mut login = percent_encode(login).replacen("%3A", ":", 1).replace("%25", "%");
        if login.to_ascii_uppercase().contains("%0A") {
            return None;
        }
        if !login.is_empty() {
            // Without a password, git would ask for one.
            login += if login.contains(':') { "@" } else { ":@" };
        }

        let authority = rest.split('/').next().unwrap_or_default();
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !authority.ends_with(']') => (host, port.parse::<u16>().ok()?),
            _ => (authority, default_port),
        };
        if host.is_empty() || !host.chars().all(|c| c.is_ascii_alphanumeric() || "-._[:]".contains(c)) {
            return None;
        }
        Some(Self { scheme, login, address: format!("{host}:{port}") })
    }

    fn url_at(&self, address: &str) -> String {
        format!("{}://{}{address}", self.scheme, self.login)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(variables: &[(&str, &str)]) -> Settings {
        Settings::read(|name| variables.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn a_proxy_url_is_made_safe_for_git_or_dropped() {
        for (url, expected) in [
            ("proxy.test:3128", Some("http://proxy.test:3128")),
            ("HTTPS://proxy.test/", Some("https://proxy.test:443")),
            ("socks5h://[fd00::1]", Some("socks5h://[fd00::1]:1080")),
            ("http://ada:a/b@c:d%40@[::1]:8", Some("http://ada:a%2Fb%40c%3Ad%40@[::1]:8")),
            ("http://token@proxy.test", Some("http://token:@proxy.test:80")),
            ("http://ada:a%0ab@proxy.test", None),
            ("http://ada:hunter2", None),
            ("ftp://proxy.test", None),
            ("http://a b", None),
        ] {
            assert_eq!(Proxy::parse(url).map(|proxy| proxy.url_at(&proxy.address)).as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn a_build_gets_the_proxy_only_with_its_own_allowance() {
        let machine = settings(&[
            ("HTTP_PROXY", "http://upper:1"),
            ("http_proxy", "http://lower:1"),
            ("HTTPS_PROXY", ""),
            ("https_proxy", "http://lower:2"),
            ("no_proxy", "a.test"),
        ]);
        assert!(machine.for_build(&["privileged".into()]).is_empty());

        let expected = [("HTTP_PROXY", "http://upper:1"), ("HTTPS_PROXY", "http://lower:2"), ("NO_PROXY", "a.test")];
        assert_eq!(
            machine.for_build(&[PROXY_ALLOWANCE.into()]),
            expected.map(|(name, value)| (name, value.to_owned()))
        );
    }

    #[test]
    fn git_connects_to_the_cluster_and_to_the_exceptions_itself() {
        assert_eq!(settings(&[]).exceptions_for_git(), DIRECT);
        assert_eq!(settings(&[("no_proxy", "a.test")]).exceptions_for_git(), format!("{DIRECT},a.test"));
        assert_eq!(settings(&[("NO_PROXY", "a.test, *")]).exceptions_for_git(), "*");
    }
}
