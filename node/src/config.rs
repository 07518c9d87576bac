//! The daemon's configuration. In order of precedence it comes from flags, `RIALTO_*` variables, the TOML file and
//! defaults.
//!
//! All three sources parse into a [`Layer`], so each setting is declared once. A variable uses the same parser as its
//! flag. The submodules `values`, `size`, `bootstrap` and `attributes` parse individual settings. `generate` writes the
//! manual page and the completion scripts. `diagnosis` explains what is wrong with a file.
//!
//! [`Settings`] wraps [`Config`], and takes all new settings.

mod acme_dns;
mod attributes;
mod bootstrap;
mod diagnosis;
mod generate;
mod gpus;
mod layer;
mod packets;
mod place;
mod proxy;
mod settings;
mod size;
mod values;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{CommandFactory, Parser};
use rialto_node_task::cdi::{CDI_DIRECTORIES, CdiGpus};
use rialto_protocol::model::app::is_dns_label;
use rialto_protocol::model::network::OverflowRange;
use rialto_protocol::model::{Range, Resources};

use crate::machine;
pub use attributes::Gpus;
pub use bootstrap::Bootstrap;
pub use generate::generate;
pub use layer::Layer;
use layer::{Addition, Layers};
pub(crate) use proxy::ProxySettings;
pub use rialto_node_images::{Host, Registries};
pub use rialto_node_network::Overlay;
pub use rialto_node_task::devices::DeviceClass;
pub use rialto_node_task::userns::Remap;
use settings::Added;
pub use settings::Settings;
pub use size::Size;
pub use values::{
    Address, Advertise, Cpus, ExecutorKind, LogFormat, OptionalOverflow, TaskRange, TimeLimit, UsernsRemap,
};

/// The default port of the mesh.
pub const LISTEN_PORT: u16 = 7400;
/// The default port of the DNS server.
pub const DNS_PORT: u16 = 7453;
/// The default for `keep-images`. It exceeds any month, so a monthly job still finds its image.
const KEEP_IMAGES_MS: u64 = 32 * 86_400_000;

/// A configuration error. The message names the setting and how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// An invalid flag, as reported by clap. `--help` and `--version` also return this variant.
    #[error("{0}")]
    Flag(#[from] clap::Error),
    #[error("{variable}: {reason}")]
    Variable { variable: String, reason: String },
    #[error("{file}: {reason}")]
    File { file: PathBuf, reason: String },
    #[error("{0}")]
    Invalid(String),
}

/// The complete, validated configuration of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub data: PathBuf,
    /// The machine's name, a DNS label.
    pub name: String,
    pub listen: SocketAddr,
    pub advertise: Vec<Advertise>,
    /// The join token. It is validated where it is used.
    pub join: Option<String>,
    /// Where to look for members, in addition to the addresses in the token and in the ledger.
    pub bootstrap: Vec<Bootstrap>,
    /// The backup from which to create a cluster.
    pub restore: Option<PathBuf>,
    pub api: Option<SocketAddr>,
    /// The listen address of the API over TLS.
    pub api_tls: Option<SocketAddr>,
    /// The operator's certificate for that address. With `None`, the cluster issues one.
    pub api_tls_files: Option<CertificateFiles>,
    pub socket: PathBuf,
    pub dns: Option<SocketAddr>,
    /// The listen address of the etcd API.
    pub etcd: Option<SocketAddr>,
    /// The address range for tasks and services. With `None`, tasks use the host network.
    pub task_range: Option<Range>,
    /// The range for further subnets once those of `task_range` are taken.
    pub overflow_range: Option<OverflowRange>,
    pub overlay: Overlay,
    pub labels: BTreeMap<String, String>,
    /// The GPUs and countable resources on offer, in addition to CPU, memory and disk.
    pub resources: Resources,
    /// The configured number of GPUs. With `None`, the machine offers those that it detects.
    pub gpu_count: Option<u64>,
    /// The directories of CDI specifications.
    pub cdi_dirs: Vec<PathBuf>,
    /// The GPUs in those specifications. The peer detects them when it starts.
    pub cdi_gpus: CdiGpus,
    /// Overrides the detected capacity.
    pub cpu_millis: Option<u64>,
    /// Overrides the detected capacity.
    pub memory_bytes: Option<u64>,
    /// Overrides the detected capacity.
    pub disk_bytes: Option<u64>,
    pub executor: ExecutorKind,
    /// Extra privileges that tasks may request. See [`rialto_protocol::model::Machine::allows`].
    pub allow: Vec<String>,
    /// Devices that tasks can reserve, by class.
    pub devices: BTreeMap<String, DeviceClass>,
    /// The registry settings for image pulls.
    pub registries: Registries,
    /// The host ids that task users map to. With `None`, tasks get no user namespace.
    pub userns_remap: Option<Remap>,
    /// How long to keep unused images that can be pulled again. `None` keeps them forever.
    pub keep_images_ms: Option<u64>,
    /// Images are evicted while fewer bytes than this are free. `None` selects the image store's default.
    pub evict_images_below_bytes: Option<u64>,
    /// The size limit of one image. `None` selects the image store's default.
    pub image_bytes_max: Option<u64>,
    /// How long a minority partition delays replacing tasks. `None` delays forever.
    pub minority_hold_ms: Option<u64>,
    pub log_format: LogFormat,
    /// Whether to stop the tasks when the peer stops.
    pub stop_tasks: bool,
    /// Whether `--stop-tasks` was on the command line. The process then stops the peer that uses the data directory,
    /// and its tasks, instead of starting a peer.
    pub stop_other: bool,
}

/// The PEM files of a certificate chain and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The process environment, passed in so that tests can substitute it.
pub struct Environment<'a> {
    /// Looks up an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    pub is_root: bool,
    pub host_name: String,
}

impl Config {
    /// Reads the flags, the variables and the file. `args` starts with the program name.
    pub fn read(args: &[String], environment: &Environment<'_>) -> Result<Config, ConfigError> {
        Ok(Settings::read(args, environment)?.config)
    }
}

/// The command-line parser.
#[derive(Debug, Parser)]
#[command(
    name = "rialtod",
    version,
    about = "The daemon of Rialto, a masterless container scheduler. Run one on each machine.",
    after_help = EXAMPLES
)]
struct Flags<A: Addition> {
    #[command(flatten)]
    layers: Layers<A>,
}

const EXAMPLES: &str = "\
A flag overrides the variable RIALTO_<NAME> (RIALTO_DATA, RIALTO_LISTEN, …; separate list items with commas), \
which overrides the configuration file, which overrides the default.

Examples:
  rialtod                                    Create a cluster, or resume the one in the data directory
  rialtod --join rialto1.…                   Join a cluster with a token from `rialto invite create`
  rialtod --join rialto1.… --bootstrap rialto.example.com
                                             Join through any member that has an address of this name
  rialtod join <token-file                   Join, print the machine's ID and exit without running a peer
  rialtod --restore cluster.backup           Create a cluster from a file that `rialto backups export` wrote
  rialtod --restore s3:https://HOST/BUCKET   Create a cluster from the newest scheduled backup there
  rialtod export-copy DIR data.tar           Write the files of a block volume's copy to an archive, without a cluster
  rialtod --data /srv/a --name a --listen 10.0.0.1:7400 --advertise 192.0.2.1
                                             Advertise a different address to other peers
  rialtod --api 10.0.0.1:7401                Also serve the API on TCP, with the token in DATA/api-token
  rialtod --api-tls 0.0.0.0:7443             Also serve the API over TLS, for `rialto context`
  rialtod --cpus 2 --memory 4g --label zone=a --label disk=ssd --dns none
                                             Set capacity and labels, and disable DNS
  rialtod --gpu 4:a100 --resource licence=3  Offer GPUs and a countable resource
  rialtod --stop-tasks                       Stop the running peer and its tasks
  RIALTO_STOP_TASKS=true rialtod             Run a peer that stops its tasks whenever it stops";

/// Splits the join token off a command line. Returns `None` if there is no token, or if it is malformed in a way that
/// the parser should report.
pub fn without_token(args: &[String]) -> Option<(Vec<String>, String)> {
    let at = args.iter().position(|arg| arg == "--join" || arg.starts_with("--join="))?;
    let (token, after) = match args[at].strip_prefix("--join=") {
        Some(token) => (token, at + 1),
        None => (args.get(at + 1)?.as_str(), at + 2),
    };
    // Leave an empty token in place: an empty flag is an error, but an empty variable counts as unset.
    let is_token = !token.is_empty() && !token.starts_with('-');
    is_token.then(|| ([&args[..at], &args[after..]].concat(), token.to_owned()))
}

/// Returns the clap command, for generating reference pages and completions.
pub fn command() -> clap::Command {
    Flags::<Added>::command()
}

impl Layer {
    fn resolve(self, environment: &Environment<'_>) -> Result<Config, ConfigError> {
        let data = absolute(self.data.unwrap_or_else(|| default_data(environment)));
        let name = machine_name(self.name, environment)?;
        let socket = self.socket.unwrap_or_else(|| default_socket(environment, &data));

        let userns_remap = self.userns_remap.and_then(|remap| remap.0);
        if userns_remap.is_some() && self.allow.iter().any(|privilege| privilege == "privileged") {
            let message = "allow: privileged cannot be combined with userns-remap, because a privileged task needs the host's \
                 root user; allow individual privileges, or remove one of the two settings";
            return Err(ConfigError::Invalid(message.into()));
        }

        if self.restore.is_some() && self.join.is_some() {
            let message = "restore: a restore creates a new cluster, so it cannot be combined with join; restore on one \
                 machine and join the others to it";
            return Err(ConfigError::Invalid(message.into()));
        }

        let task_range = self.task_range.map_or(Some(Range::DEFAULT), |range| range.0);
        if let (Some(range), Some(overflow)) = (task_range, self.overflow_range.and_then(|range| range.0))
            && overflow.block().overlaps(range.into())
        {
            return Err(ConfigError::Invalid(format!(
                "overflow-range: {overflow} overlaps the task range {range}; choose another range"
            )));
        }

        let api_tls_files = certificate_files(self.api_tls_cert, self.api_tls_key, self.api_tls.is_some())?;

        Ok(Config {
            name,
            listen: self.listen.unwrap_or_else(|| SocketAddr::new(machine::everywhere(), LISTEN_PORT)),
            advertise: self.advertise,
            join: self.join,
            bootstrap: self.bootstrap,
            restore: self
                .restore
                .map(|path| if is_remote_target(&path) && !path.exists() { path } else { absolute(path) }),
            api: self.api.and_then(|api| api.0),
            api_tls: self.api_tls.and_then(|api| api.0),
            api_tls_files,
            socket: absolute(socket),
            dns: self.dns.map_or(Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), DNS_PORT)), |dns| dns.0),
            etcd: self.etcd.and_then(|etcd| etcd.0),
            task_range,
            overflow_range: self.overflow_range.map_or(Some(OverflowRange::DEFAULT), |range| range.0),
            overlay: self.overlay.unwrap_or_default(),
            labels: attributes::all_labels(self.labels, self.gpu.as_ref()).map_err(ConfigError::Invalid)?,
            resources: attributes::all_resources(self.resources, self.gpu.as_ref())
                .and_then(|resources| attributes::with_devices(resources, &self.devices))
                .map_err(ConfigError::Invalid)?,
            gpu_count: self.gpu.map(|gpus| gpus.count),
            cdi_dirs: match self.cdi_dir.is_empty() {
                true => CDI_DIRECTORIES.map(PathBuf::from).into(),
                false => self.cdi_dir.into_iter().map(absolute).collect(),
            },
            cdi_gpus: CdiGpus::default(),
            devices: self.devices,
            cpu_millis: self.cpus.map(|cpus| cpus.0),
            memory_bytes: self.memory.map(|size| size.0),
            disk_bytes: self.disk.map(|size| size.0),
            executor: self.executor.unwrap_or(ExecutorKind::Container),
            allow: self.allow,
            registries: registries(self.registries.unwrap_or_default(), environment),
            userns_remap,
            keep_images_ms: self.keep_images.map_or(Some(KEEP_IMAGES_MS), |keep| keep.0),
            evict_images_below_bytes: self.evict_images_below.map(|size| size.0),
            image_bytes_max: self.max_image_size.map(|size| size.0),
            minority_hold_ms: self.minority_hold.map_or(Some(60_000), |hold| hold.0),
            log_format: self.log_format.unwrap_or_default(),
            stop_tasks: self.stop_tasks.unwrap_or(false),
            stop_other: false,
            data,
        })
    }
}

/// Checks the configured name. Without one, it derives a name from the host's.
fn machine_name(configured: Option<String>, environment: &Environment<'_>) -> Result<String, ConfigError> {
    match configured {
        Some(name) if is_dns_label(&name) => Ok(name),
        Some(name) => Err(ConfigError::Invalid(format!(
            "name: {name:?} is not a valid machine name; use at most 63 lower-case letters, digits and hyphens"
        ))),
        None => Ok(label_of(&environment.host_name)),
    }
}

/// Returns the operator's own certificate for the API, or `None` if the cluster issues it.
fn certificate_files(
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    has_api_tls: bool,
) -> Result<Option<CertificateFiles>, ConfigError> {
    match (certificate, key) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) if has_api_tls => {
            Ok(Some(CertificateFiles { certificate: absolute(certificate), key: absolute(key) }))
        }
        _ => {
            let message = "api-tls-cert and api-tls-key need each other and api-tls; set all three, or set only \
                 api-tls to let the cluster issue the certificate";
            Err(ConfigError::Invalid(message.into()))
        }
    }
}

/// Converts the first component of a host name into a DNS label.
fn label_of(host_name: &str) -> String {
    let first = host_name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let label: String = first.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).take(63).collect();
    let label = label.trim_matches('-');
    if label.is_empty() { "machine".into() } else { label.into() }
}

fn default_data(environment: &Environment<'_>) -> PathBuf {
    if environment.is_root {
        return "/var/lib/rialto".into();
    }
    xdg(environment, "XDG_DATA_HOME", ".local/share").join("rialto")
}

fn default_config(environment: &Environment<'_>) -> PathBuf {
    if environment.is_root {
        return "/etc/rialto/rialtod.toml".into();
    }
    xdg(environment, "XDG_CONFIG_HOME", ".config").join("rialto/rialtod.toml")
}

/// Returns the socket path that `rialto` uses by default. Without a runtime directory it is in the data directory.
fn default_socket(environment: &Environment<'_>, data: &Path) -> PathBuf {
    if environment.is_root {
        return "/run/rialto/rialto.sock".into();
    }
    match (environment.variable)("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir).join("rialto/rialto.sock"),
        None => data.join("rialto.sock"),
    }
}

/// Defaults the credentials file to the user's Docker configuration.
fn registries(mut registries: Registries, environment: &Environment<'_>) -> Registries {
    let set = |name: &str| (environment.variable)(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = || set("HOME").or_else(|| environment.is_root.then(|| "/root".into()));
    let dir = || set("DOCKER_CONFIG").or_else(|| home().map(|home| home.join(".docker")));
    registries.credentials = registries.credentials.or_else(|| dir().map(|dir| dir.join("config.json")));
    registries
}

fn xdg(environment: &Environment<'_>, variable: &str, below_home: &str) -> PathBuf {
    let set = |name: &str| (environment.variable)(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    set(variable).or_else(|| set("HOME").map(|home| home.join(below_home))).unwrap_or_else(|| PathBuf::from("."))
}

fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{Environment as Surroundings, TimeLimit as Hold};

/// Whether the value of `--restore` has the form of a target on another host.
pub(crate) fn is_remote_target(value: &Path) -> bool {
    value.to_str().is_some_and(|text| text.starts_with("s3:") || text.starts_with("sftp:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_is_removed_from_the_command_line() {
        for (line, rest) in [
            ("rialtod --join rialto1.a --name m", Some("rialtod --name m")),
            ("rialtod --name m --join=rialto1.a", Some("rialtod --name m")),
            ("rialtod --join --name m", None),
            ("rialtod --join=", None),
            ("rialtod --join", None),
            ("rialtod --name m", None),
        ] {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let found = without_token(&args).map(|(rest, token)| (rest.join(" "), token));
            assert_eq!(found, rest.map(|rest| (rest.to_owned(), "rialto1.a".to_owned())), "{line}");
        }
    }
}
