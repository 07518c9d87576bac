//! Chooses the registries, mirrors and credentials for an image, from the machine's configuration and Docker's
//! `config.json`.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rialto_data::model::app::registry_of;
use rialto_data::model::secret::canonical_registry;
use serde::Deserialize;

use super::ImageError;
use super::blob::Digest;
use super::credential_helper::Helper;
use super::name::{DOCKER_HUB, Reference};

/// The host that serves Docker Hub.
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
/// The name of Docker Hub in requests to a credential helper.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";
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
    /// Mirrors to try first, in order, each as `[SCHEME://]HOST[:PORT][/PATH]`.
    pub mirrors: Vec<String>,
    /// Whether to use HTTP without TLS. By default, only loopback registries do.
    pub plain_http: Option<bool>,
    /// A PEM file with the CA certificates to trust for this registry, instead of the system's. It may hold the
    /// registry's own self-signed certificate.
    pub ca: Option<PathBuf>,
    /// Whether to accept any TLS certificate from this registry.
    pub skip_verify: bool,
    /// A credentials file that replaces the general one for this registry.
    pub credentials: Option<PathBuf>,
}

/// One registry that may have an image.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// `HOST[:PORT]`, for messages.
    pub host: String,
    /// `https://HOST[:PORT][/PATH]`, the URL above `/v2/`.
    pub base: String,
    pub ca: Option<PathBuf>,
    pub repository: String,
    /// A tag or a digest.
    pub version: String,
    /// The credentials in the machine's file.
    pub credentials: Option<Credentials>,
    /// The machine's credential helper, which is tried before `credentials`.
    pub(super) helper: Option<Helper>,
    /// The cluster's login, which is tried last.
    pub(super) login: Option<Credentials>,
    pub(super) skip_verify: bool,
    /// For a mirror, the registry that it mirrors.
    pub(super) upstream: Option<String>,
}

impl Endpoint {
    /// Identifies the registry and the credentials. Machines with the same scope get the same responses and share a
    /// quota, and new credentials start without a back-off.
    pub(super) fn scope(&self) -> String {
        let mut scope = format!("{} {:?}", self.base, self.helper);
        for credentials in [&self.credentials, &self.login].into_iter().flatten() {
            let (user, secret) = match credentials {
                Credentials::Password { user, password } => (user.as_str(), password),
                Credentials::Identity(token) | Credentials::Token(token) => ("", token),
            };
            // Other peers see the scope. Sixteen bits tell secrets apart, but are too few to confirm a guess.
            scope += &format!(" {user} {}", &Digest::of(secret.as_bytes()).hex()[..4]);
        }
        if is_loopback(&self.host) {
            // Each network namespace has its own loopback interface.
            let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
            scope += &format!(" {boot:?} {:?}", fs::read_link("/proc/self/ns/net").ok());
        }
        Digest::of(scope.as_bytes()).hex()
    }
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
        self.endpoints_at(registry, reference)
    }

    /// Returns the mirrors of `registry`, followed by the registry itself.
    pub(super) fn endpoints_at(&self, registry: &str, reference: &Reference) -> Result<Vec<Endpoint>, ImageError> {
        let upstream = canonical_registry(registry);
        let there = reference.at(upstream);
        let mut endpoints = Vec::new();
        for mirror in self.settings(registry).iter().flat_map(|host| &host.mirrors) {
            for endpoint in self.mirror(mirror, &there)? {
                endpoints.push(Endpoint { upstream: Some(upstream.to_owned()), ..endpoint });
            }
        }
        endpoints.push(self.endpoint(registry, self.settings(registry), &there)?);
        Ok(endpoints)
    }

    fn settings(&self, registry: &str) -> Option<&Host> {
        self.host.get(registry).or_else(|| self.host.get(canonical_registry(registry)))
    }

    /// Returns the endpoints of a mirror. Its path can be a repository prefix (`/v2/PATH/NAME`) or the root of the API
    /// (`/PATH/v2/NAME`). Both are tried, unless the path contains `v2` itself.
    fn mirror(&self, mirror: &str, there: &Reference) -> Result<Vec<Endpoint>, ImageError> {
        let (scheme, address) = mirror.split_once("://").map_or((None, mirror), |(scheme, rest)| (Some(scheme), rest));
        let (host, path) = address.split_once('/').unwrap_or((address, ""));
        if !matches!(scheme, None | Some("http" | "https")) || host.is_empty() || address.contains(['@', '?', '#']) {
            return Err(ImageError::Invalid(
                "a mirror in the [registries] settings is invalid; use the form [SCHEME://]HOST[:PORT][/PATH]".into(),
            ));
        }
        let mut settings = self.host.get(mirror).or_else(|| self.settings(host)).cloned().unwrap_or_default();
        settings.plain_http = scheme.map(|scheme| scheme == "http").or(settings.plain_http);
        let plain = self.endpoint(host, Some(&settings), there)?;
        let with = |root: &[&str], prefix: &[&str]| Endpoint {
            base: [&[plain.base.as_str()], root].concat().join("/"),
            repository: [prefix, &[plain.repository.as_str()]].concat().join("/"),
            ..plain.clone()
        };
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        Ok(match parts.iter().position(|part| *part == "v2") {
            Some(at) => vec![with(&parts[..at], &parts[at + 1..])],
            None if parts.is_empty() => vec![with(&[], &[])],
            None => vec![with(&[], &parts), with(&parts, &[])],
        })
    }

    /// Returns the endpoint of a registry itself, without a repository.
    pub fn door(&self, registry: &str) -> Result<Endpoint, ImageError> {
        let nothing = Reference { registry: None, repository: String::new(), version: String::new(), digest: None };
        self.endpoint(registry, self.settings(registry), &nothing)
    }

    fn endpoint(&self, name: &str, settings: Option<&Host>, there: &Reference) -> Result<Endpoint, ImageError> {
        let special = settings.cloned().unwrap_or_default();
        let name = canonical_registry(name);
        let host = if name == DOCKER_HUB { DOCKER_HUB_HOST } else { name };
        let scheme = if special.plain_http.unwrap_or_else(|| is_loopback(host)) { "http" } else { "https" };
        let (helper, credentials) = match special.credentials.as_ref().or(self.credentials.as_ref()) {
            Some(file) => credentials(file, name)?,
            None => (None, None),
        };
        Ok(Endpoint {
            host: name.to_owned(),
            base: format!("{scheme}://{host}"),
            ca: special.ca,
            repository: there.repository.clone(),
            version: there.version.clone(),
            credentials,
            helper,
            login: None,
            skip_verify: special.skip_verify,
            upstream: None,
        })
    }
}

/// Returns whether `host` is this machine. Loopback traffic needs no TLS.
pub(super) fn is_loopback(host: &str) -> bool {
    let bare = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((inside, _)) => inside,
        None => host.split(':').next().unwrap_or(host),
    };
    bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Reads a registry's credential helper and credentials from a file. A missing file has neither.
fn credentials(file: &Path, registry: &str) -> Result<(Option<Helper>, Option<Credentials>), ImageError> {
    let wrong = |reason: String| {
        ImageError::Invalid(format!("cannot read the registry credentials in {}: {reason}", file.display()))
    };
    let text = match fs::metadata(file).and_then(|found| {
        if found.len() > FILE_BYTES_MAX { Err(std::io::ErrorKind::FileTooLarge.into()) } else { fs::read(file) }
    }) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok((None, None)),
        Err(error) => return Err(wrong(error.to_string())),
    };
    if text.trim_ascii().is_empty() {
        return Ok((None, None));
    }

    // The parser's own message could quote a secret from the file.
    let stored: Stored = serde_json::from_slice(&text)
        .map_err(|error| wrong(format!("invalid Docker config.json at line {}", error.line())))?;
    let is_it = |key: &str| {
        let key = key.trim_start_matches("https://").trim_start_matches("http://");
        let key = key.split('/').next().unwrap_or(key);
        canonical_registry(key) == registry
    };
    let own = stored.helpers.into_iter().flatten().find(|(key, _)| is_it(key)).map(|(_, name)| name);
    let server = if registry == DOCKER_HUB { DOCKER_HUB_SERVER } else { registry };
    let invalid = || wrong("the name of a credential helper may contain only letters, digits and . _ -".into());
    let name = own.or(stored.store).filter(|name| !name.is_empty());
    let helper = name.map(|name| Helper::named(&name, server).ok_or_else(invalid)).transpose()?;
    let entry = stored.auths.into_iter().flatten().find(|(key, _)| is_it(key)).map(|(_, entry)| entry);
    Ok((helper, entry.unwrap_or_default().open().map_err(wrong)?))
}

#[derive(Deserialize)]
struct Stored {
    auths: Option<BTreeMap<String, Entry>>,
    /// The credential helpers of individual registries.
    #[serde(rename = "credHelpers")]
    helpers: Option<BTreeMap<String, String>>,
    /// The credential helper of all other registries.
    #[serde(rename = "credsStore")]
    store: Option<String>,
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
    fn docker_hubs_other_names_share_its_settings() {
        let registries = read("[host.\"docker.io\"]\nmirrors = [\"m.example\"]");
        let endpoints = registries.endpoints(&Reference::parse("index.docker.io/redis").unwrap()).unwrap();
        let found: Vec<_> = endpoints.iter().map(|at| (&*at.host, &*at.repository, at.upstream.as_deref())).collect();
        assert_eq!(found, [("m.example", "library/redis", Some(DOCKER_HUB)), (DOCKER_HUB, "library/redis", None)]);
    }

    #[test]
    fn a_mirror_may_have_a_scheme_and_a_path() {
        let mirrors = r#"["http://a.example/", "b.example/api/v2/hub", "c.example/hub"]"#;
        let found = bases(&read(&format!("[host.\"r.example\"]\nmirrors = {mirrors}")), "r.example/web");
        let prefixed = ["https://b.example/api/hub/web", "https://c.example/hub/web", "https://c.example/hub/web"];
        assert_eq!(found, [&["http://a.example/web"], &prefixed[..], &["https://r.example/web"]].concat());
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
               "empty.example": {{}}, "bad.example": {{"auth": "!"}}}}, "credsStore": "desktop",
               "credHelpers": {{"ecr.example": "ecr-login"}}}}"#
        );
        fs::write(&file, text).unwrap();
        let of = |registry| credentials(&file, registry).map(|(_, credentials)| credentials);
        let helper = |registry| credentials(&file, registry).unwrap().0;
        assert_eq!(helper("ecr.example"), Helper::named("ecr-login", "ecr.example"));
        assert_eq!(helper(DOCKER_HUB), Helper::named("desktop", DOCKER_HUB_SERVER));
        let ada = Credentials::Password { user: "ada".into(), password: "se:cret".into() };
        assert_eq!(of(DOCKER_HUB).unwrap(), Some(ada.clone()));
        assert_eq!(of("r.example:5000").unwrap(), Some(Credentials::Identity("i".into())));
        assert_eq!((of("r.example").unwrap(), of("empty.example").unwrap()), (None, None));
        assert!(of("bad.example").is_err());
        assert_eq!(credentials(&dir.path().join("none"), "r.example").unwrap(), (None, None));
        assert!(!format!("{ada:?}").contains("cret"));

        for empty in ["", "\n", r#"{"auths": null, "credHelpers": null}"#] {
            fs::write(&file, empty).unwrap();
            assert_eq!(credentials(&file, "r.example").unwrap(), (None, None), "{empty}");
        }
    }
}
