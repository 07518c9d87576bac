//! Chooses the registries, mirrors and credentials for an image, from the machine's configuration and Docker's
//! `config.json`.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rialto_protocol::model::app::registry_of;
use serde::Deserialize;

use super::ImageError;
use super::name::{DOCKER_HUB, Reference};

/// The host that serves Docker Hub.
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
/// The keys for Docker Hub in a credentials file.
const DOCKER_HUB_KEYS: [&str; 3] = ["index.docker.io", "docker.io", DOCKER_HUB_HOST];
/// The size limit of a credentials file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The `registries` section of a machine's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Registries {
    /// The registry for names without one, such as `docker.io`.
    ///
    /// If unset, Docker Hub is used for images that no machine has. If empty, no registry is used.
    pub default: Option<String>,
    /// A credentials file in the format of Docker's `config.json`.
    pub credentials: Option<PathBuf>,
    /// Settings for individual registries, by `HOST[:PORT]`.
    pub host: BTreeMap<String, Host>,
}

/// The settings of one registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Host {
    /// Mirrors to try first, in order, each as `HOST[:PORT]`.
    pub mirrors: Vec<String>,
    /// Whether to use HTTP without TLS. By default, only loopback registries do.
    pub plain_http: Option<bool>,
    /// A PEM file with the CA certificates to trust for this registry, instead of the system's.
    pub ca: Option<PathBuf>,
    /// A credentials file that replaces the general one for this registry.
    pub credentials: Option<PathBuf>,
}

/// One registry that may have an image.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// `HOST[:PORT]`, for messages.
    pub host: String,
    /// `https://HOST[:PORT]`.
    pub base: String,
    pub ca: Option<PathBuf>,
    pub repository: String,
    /// A tag or a digest.
    pub version: String,
    pub credentials: Option<Credentials>,
}

/// Credentials for a registry. Never log them.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    Password {
        user: String,
        password: String,
    },
    /// An OAuth 2 refresh token, which is exchanged for a bearer token.
    Identity(String),
    /// A bearer token, which is sent unchanged.
    Token(String),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Registries {
    /// Returns the full reference, at the default registry, of a name that has no registry.
    pub fn whole_name(&self, name: &str) -> Option<String> {
        let registry = self.default.as_deref().unwrap_or(DOCKER_HUB);
        let is_bare = Reference::parse(name).is_ok_and(|reference| reference.registry.is_none());
        let dir = if registry == DOCKER_HUB && !name.contains('/') { "library/" } else { "" };
        let whole = format!("{registry}/{dir}{name}");
        (is_bare && registry_of(&whole).is_some()).then_some(whole)
    }

    /// Returns the registries to try for an image, in order. The list is empty if neither the name nor the default
    /// gives a registry.
    pub fn endpoints(&self, reference: &Reference) -> Result<Vec<Endpoint>, ImageError> {
        let default = self.default.as_ref().filter(|registry| !registry.is_empty());
        let Some(registry) = reference.registry.as_ref().or(default) else { return Ok(Vec::new()) };
        let there = reference.at(registry);
        let mirrors = self.host.get(registry).map(|host| host.mirrors.as_slice()).unwrap_or_default();
        mirrors.iter().chain([registry]).map(|host| self.endpoint(host, &there)).collect()
    }

    /// Returns the endpoint of a registry itself, without a repository.
    pub fn door(&self, registry: &str) -> Result<Endpoint, ImageError> {
        let nothing = Reference { registry: None, repository: String::new(), version: String::new(), digest: None };
        self.endpoint(registry, &nothing)
    }

    fn endpoint(&self, name: &str, there: &Reference) -> Result<Endpoint, ImageError> {
        let special = self.host.get(name).cloned().unwrap_or_default();
        let host = if name == DOCKER_HUB { DOCKER_HUB_HOST } else { name };
        let scheme = if special.plain_http.unwrap_or_else(|| is_loopback(host)) { "http" } else { "https" };
        let credentials = match special.credentials.as_ref().or(self.credentials.as_ref()) {
            Some(file) => credentials(file, name)?,
            None => None,
        };
        Ok(Endpoint {
            host: name.to_owned(),
            base: format!("{scheme}://{host}"),
            ca: special.ca,
            repository: there.repository.clone(),
            version: there.version.clone(),
            credentials,
        })
    }
}

/// Returns whether `host` is this machine. Loopback traffic needs no TLS.
fn is_loopback(host: &str) -> bool {
    let bare = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((inside, _)) => inside,
        None => host.split(':').next().unwrap_or(host),
    };
    bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Reads a registry's credentials from a file. A missing file has none.
fn credentials(file: &Path, registry: &str) -> Result<Option<Credentials>, ImageError> {
    let wrong = |reason: String| {
        ImageError::Invalid(format!("cannot read the registry credentials in {}: {reason}", file.display()))
    };
    let text = match fs::metadata(file).and_then(|found| {
        if found.len() > FILE_BYTES_MAX { Err(std::io::ErrorKind::FileTooLarge.into()) } else { fs::read(file) }
    }) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(wrong(error.to_string())),
    };
    // The parser's own message could quote a secret from the file.
    let stored: Stored = serde_json::from_slice(&text)
        .map_err(|error| wrong(format!("invalid Docker config.json at line {}", error.line())))?;
    let is_it = |key: &str| {
        let key = key.trim_start_matches("https://").trim_start_matches("http://");
        let key = key.split('/').next().unwrap_or(key);
        key == registry || (registry == DOCKER_HUB && DOCKER_HUB_KEYS.contains(&key))
    };
    let Some((_, entry)) = stored.auths.into_iter().find(|(key, _)| is_it(key)) else { return Ok(None) };
    entry.open().map_err(wrong)
}

#[derive(Deserialize)]
struct Stored {
    #[serde(default)]
    auths: BTreeMap<String, Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

impl Entry {
    fn open(self) -> Result<Option<Credentials>, String> {
        if !self.registrytoken.is_empty() {
            return Ok(Some(Credentials::Token(self.registrytoken)));
        }
        if !self.identitytoken.is_empty() {
            return Ok(Some(Credentials::Identity(self.identitytoken)));
        }
        if !self.auth.is_empty() {
            let whole = BASE64_STANDARD.decode(self.auth.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            let (user, password) = whole
                .as_deref()
                .and_then(|whole| whole.split_once(':'))
                .ok_or("an `auth` value is not base64-encoded `user:password`")?;
            // Some writers end the password with a NUL.
            let password = password.trim_end_matches('\0').to_owned();
            return Ok(Some(Credentials::Password { user: user.to_owned(), password }));
        }
        // An empty entry means that a credential helper holds the secret.
        let is_there = !self.username.is_empty();
        Ok(is_there.then_some(Credentials::Password { user: self.username, password: self.password }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(toml: &str) -> Registries {
        toml::from_str(toml).unwrap()
    }

    fn bases(registries: &Registries, name: &str) -> Vec<String> {
        let endpoints = registries.endpoints(&Reference::parse(name).unwrap()).unwrap();
        endpoints.into_iter().map(|endpoint| format!("{}/{}", endpoint.base, endpoint.repository)).collect()
    }

    #[test]
    fn the_name_selects_the_registry_and_its_mirrors() {
        let none = Registries::default();
        assert!(bases(&none, "redis").is_empty());
        assert_eq!(bases(&none, "r.example/a/b"), ["https://r.example/a/b"]);
        assert_eq!(bases(&none, "127.0.0.1:5000/a"), ["http://127.0.0.1:5000/a"]);
        let own = read(
            "default = \"docker.io\"\n[host.\"docker.io\"]\nmirrors = [\"m.example:80\"]\n\
             [host.\"m.example:80\"]\nplain-http = true\n[host.localhost]\nplain-http = false",
        );
        assert_eq!(
            bases(&own, "redis:7"),
            ["http://m.example:80/library/redis", "https://registry-1.docker.io/library/redis"]
        );
        assert_eq!(bases(&own, "localhost/a"), ["https://localhost/a"]);
        assert!(toml::from_str::<Registries>("defualt = \"x\"").is_err());
    }

    #[test]
    fn a_bare_name_is_a_name_at_the_default_registry() {
        for (toml, name, whole) in [
            ("", "redis:7", Some("docker.io/library/redis:7")),
            ("", "grafana/loki", Some("docker.io/grafana/loki")),
            ("", "r.example/web", None),
            ("default = \"r.example:5000\"", "web", Some("r.example:5000/web")),
            ("default = \"\"", "web", None),
        ] {
            assert_eq!(read(toml).whole_name(name).as_deref(), whole, "{toml} {name}");
        }
        assert!(bases(&read("default = \"\""), "web").is_empty());
    }

    #[test]
    fn credentials_are_read_from_dockers_config() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.json");
        let auth = BASE64_STANDARD.encode("ada:se:cret");
        let text = format!(
            r#"{{"auths": {{"https://index.docker.io/v1/": {{"auth": "{auth}"}}, "r.example:5000": {{"identitytoken": "i"}},
               "empty.example": {{}}, "bad.example": {{"auth": "!"}}}}, "credsStore": "desktop"}}"#
        );
        fs::write(&file, text).unwrap();
        let of = |registry| credentials(&file, registry);
        let ada = Credentials::Password { user: "ada".into(), password: "se:cret".into() };
        assert_eq!(of(DOCKER_HUB).unwrap(), Some(ada.clone()));
        assert_eq!(of("r.example:5000").unwrap(), Some(Credentials::Identity("i".into())));
        assert_eq!((of("r.example").unwrap(), of("empty.example").unwrap()), (None, None));
        assert!(of("bad.example").is_err());
        assert_eq!(credentials(&dir.path().join("none"), "r.example").unwrap(), None);
        assert!(!format!("{ada:?}").contains("cret"));
    }
}
