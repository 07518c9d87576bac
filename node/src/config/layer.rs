//! The settings from one source, all optional. The field comments are the text of `rialtod --help`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{ArgAction, Command, Parser};
use rialto_node_network::Overlay;
use rialto_node_task::devices::DeviceClass;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, Deserializer};

use super::attributes::{self, Gpus};
use super::diagnosis::Diagnosis;
use super::values::{
    Address, Advertise, Cpus, ExecutorKind, LogFormat, OptionalOverflow, TaskRange, TimeLimit, UsernsRemap,
};
use super::{Added, Bootstrap, ConfigError, Flags, Registries, Size};

/// The settings from one source: flags, environment variables or the file.
#[derive(Clone, Debug, Default, PartialEq, clap::Args, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Layer {
    /// Data directory for the identity, ledger, images, volumes and logs [default: /var/lib/rialto]
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Machine name, a DNS label [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Address to listen on for other peers [default: 0.0.0.0:7400]
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address to advertise to other peers instead of the machine's own; may be repeated
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Vec<Advertise>,
    /// Join the cluster that issued this token instead of creating a new one
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// Address or DNS name of members through which to join, tried before the addresses in the token; may be repeated
    #[arg(long, value_name = "HOST[:PORT]")]
    pub bootstrap: Vec<Bootstrap>,
    /// Create a cluster from a backup file, or from the newest scheduled backup at a target; needs an empty data
    /// directory, and the passphrase from a prompt or RIALTO_BACKUP_PASSPHRASE; RIALTO_BACKUP_CREDENTIALS names a
    /// file with the target's credentials
    #[arg(long, value_name = "FILE|TARGET")]
    pub restore: Option<PathBuf>,
    /// Also serve the HTTP API on this TCP address, with token authentication [default: none]
    #[arg(long, value_name = "IP:PORT|none")]
    pub api: Option<Address>,
    /// Also serve the HTTP API over TLS on this address, with token authentication [default: none]
    #[arg(long, value_name = "IP:PORT|none")]
    pub api_tls: Option<Address>,
    /// PEM certificate chain for --api-tls, reloaded when it changes [default: issued by the cluster]
    #[arg(long, value_name = "FILE")]
    pub api_tls_cert: Option<PathBuf>,
    /// PEM private key of --api-tls-cert
    #[arg(long, value_name = "FILE")]
    pub api_tls_key: Option<PathBuf>,
    /// Unix socket of the HTTP API [default: /run/rialto/rialto.sock; for other users than root, in XDG_RUNTIME_DIR or
    /// the data directory]
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Address of the DNS server for rialto.internal [default: 127.0.0.1:7453]
    #[arg(long, value_name = "IP:PORT|none")]
    pub dns: Option<Address>,
    /// Serve the lock group's etcd API on this address, without authentication [default: none]
    #[arg(long, value_name = "IP:PORT|none")]
    pub etcd: Option<Address>,
    /// Address range for tasks and services, identical on every peer; with `none`, tasks use the host network. Without
    /// it, a token gives the range, and a new cluster avoids a default that this machine uses [default: 10.208.0.0/12]
    #[arg(long, value_name = "RANGE|none")]
    pub task_range: Option<TaskRange>,
    /// Address range for the tasks of further machines once the task range is full, identical on every peer [default:
    /// 246.0.0.0/8]
    #[arg(long, value_name = "RANGE|none")]
    pub overflow_range: Option<OptionalOverflow>,
    /// When to use VXLAN between machines: `auto` (if direct routing is impossible or fails) or `always` [default: auto]
    #[arg(long, value_name = "auto|always", hide_possible_values = true)]
    pub overlay: Option<Overlay>,
    /// Machine label; may be repeated
    #[arg(long = "label", value_name = "k=v", value_parser = attributes::label)]
    #[serde(deserialize_with = "attributes::labels")]
    pub labels: Vec<(String, String)>,
    /// GPUs to offer, all of one model, such as 4 or 4:a100; the model sets the label gpu_spec [default: the GPUs in
    /// the CDI specifications]
    #[arg(long, value_name = "N[:MODEL]")]
    pub gpu: Option<Gpus>,
    /// Directory of CDI specifications, which describe GPUs and their drivers; may be repeated [default: /etc/cdi and
    /// /var/run/cdi]
    #[arg(long, value_name = "DIR")]
    pub cdi_dir: Vec<PathBuf>,
    /// Countable resource that tasks can reserve, such as licence=3; may be repeated
    #[arg(long = "resource", value_name = "name=count", value_parser = attributes::resource)]
    #[serde(deserialize_with = "attributes::resources")]
    pub resources: Vec<(String, u64)>,
    /// CPU cores to offer, such as 4 or 1.5 [default: all cores]
    #[arg(long, value_name = "N")]
    pub cpus: Option<Cpus>,
    /// Memory to offer, such as 512m or 16GiB [default: total memory minus a reserve]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<Size>,
    /// Disk space to offer to tasks, such as 200g [default: the data directory's disk minus a reserve]
    #[arg(long, value_name = "SIZE")]
    pub disk: Option<Size>,
    /// Task executor; `null` only simulates tasks, for benchmarks [default: container]
    #[arg(long, value_name = "container|null", hide_possible_values = true)]
    pub executor: Option<ExecutorKind>,
    /// Extra privilege that tasks may request: `privileged`, `cap=NET_ADMIN`, `seccomp=unconfined`, `device=/dev/fuse`
    /// or `bind=/srv/*`; a trailing * matches any suffix; `build-proxy` gives builds this machine's HTTP proxy and its
    /// password; may be repeated
    #[arg(long, value_name = "PRIVILEGE", value_parser = attributes::allowance)]
    #[serde(deserialize_with = "attributes::allowances")]
    pub allow: Vec<String>,
    /// Devices that tasks can reserve, by class.
    #[arg(skip)]
    pub devices: BTreeMap<String, DeviceClass>,
    #[arg(skip)]
    pub registries: Option<Registries>,
    /// Run tasks in a user namespace mapped to this range of unused host UIDs and GIDs; root maps to FIRST [default:
    /// none]
    #[arg(long, value_name = "FIRST:COUNT|none")]
    pub userns_remap: Option<UsernsRemap>,
    /// How long to keep unused images that a registry can supply again: 7d, 12h or `forever` [default: 32d]
    #[arg(long, value_name = "TIME")]
    pub keep_images: Option<TimeLimit>,
    /// Evict unused registry images early while less disk space than this is free [default: a tenth of the disk, at
    /// most 10GiB]
    #[arg(long, value_name = "SIZE")]
    pub evict_images_below: Option<Size>,
    /// Size limit of one image, compressed or unpacked [default: 32GiB]
    #[arg(long, value_name = "SIZE")]
    pub max_image_size: Option<Size>,
    /// How long to delay replacing lost tasks while only a minority of machines is reachable: 60s, 5m or `forever`
    /// [default: 60s]
    #[arg(long, value_name = "TIME")]
    pub minority_hold: Option<TimeLimit>,
    /// Format of the log on standard error; `json` writes one object per line [default: text]
    #[arg(long, value_name = "text|json", hide_possible_values = true)]
    pub log_format: Option<LogFormat>,
    /// Stop the peer that uses the data directory, and its tasks, instead of starting a peer
    #[arg(long, num_args = 0, default_missing_value = "true")]
    pub stop_tasks: Option<bool>,
    /// Configuration file [default: /etc/rialto/rialtod.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
}

impl Layer {
    /// Reads the `RIALTO_*` variables, each with its flag's parser. An empty variable counts as unset.
    pub fn of_variables(variable: &dyn Fn(&str) -> Option<String>) -> Result<Layer, ConfigError> {
        Ok(Layers::<Added>::of_variables(variable)?.released)
    }

    /// Reads a configuration file. A missing file is an error only if it is `required`.
    pub fn of_file(path: &Path, required: bool) -> Result<Layer, ConfigError> {
        Ok(Layers::<Added>::of_file(path, required, &mut Vec::new())?.released)
    }

    /// Merges two layers. Settings in `self` override those in `lower`.
    pub fn or(self, lower: Layer) -> Layer {
        Layer {
            data: self.data.or(lower.data),
            name: self.name.or(lower.name),
            listen: self.listen.or(lower.listen),
            advertise: if self.advertise.is_empty() { lower.advertise } else { self.advertise },
            join: self.join.or(lower.join),
            bootstrap: if self.bootstrap.is_empty() { lower.bootstrap } else { self.bootstrap },
            restore: self.restore.or(lower.restore),
            api: self.api.or(lower.api),
            api_tls: self.api_tls.or(lower.api_tls),
            api_tls_cert: self.api_tls_cert.or(lower.api_tls_cert),
            api_tls_key: self.api_tls_key.or(lower.api_tls_key),
            socket: self.socket.or(lower.socket),
            dns: self.dns.or(lower.dns),
            etcd: self.etcd.or(lower.etcd),
            task_range: self.task_range.or(lower.task_range),
            overflow_range: self.overflow_range.or(lower.overflow_range),
            overlay: self.overlay.or(lower.overlay),
            labels: if self.labels.is_empty() { lower.labels } else { self.labels },
            gpu: self.gpu.or(lower.gpu),
            cdi_dir: if self.cdi_dir.is_empty() { lower.cdi_dir } else { self.cdi_dir },
            resources: if self.resources.is_empty() { lower.resources } else { self.resources },
            cpus: self.cpus.or(lower.cpus),
            memory: self.memory.or(lower.memory),
            disk: self.disk.or(lower.disk),
            executor: self.executor.or(lower.executor),
            allow: if self.allow.is_empty() { lower.allow } else { self.allow },
            devices: if self.devices.is_empty() { lower.devices } else { self.devices },
            registries: self.registries.or(lower.registries),
            userns_remap: self.userns_remap.or(lower.userns_remap),
            keep_images: self.keep_images.or(lower.keep_images),
            evict_images_below: self.evict_images_below.or(lower.evict_images_below),
            max_image_size: self.max_image_size.or(lower.max_image_size),
            minority_hold: self.minority_hold.or(lower.minority_hold),
            log_format: self.log_format.or(lower.log_format),
            stop_tasks: self.stop_tasks.or(lower.stop_tasks),
            config: self.config.or(lower.config),
        }
    }
}

/// The settings from one source that [`Layer`] has no fields for.
pub(super) trait Addition: clap::Args + Default + DeserializeOwned {
    /// Merges two layers. Settings in `self` override those in `lower`.
    fn or(self, lower: Self) -> Self;
}

/// All settings from one source.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Layers<A: Addition> {
    #[command(flatten)]
    pub released: Layer,
    #[command(flatten)]
    pub added: A,
}

impl<A: Addition> Layers<A> {
    pub fn of_variables(variable: &dyn Fn(&str) -> Option<String>) -> Result<Self, ConfigError> {
        let mut all = Self::default();
        for argument in flags_of::<Self>().get_arguments() {
            let Some(flag) = argument.get_long().filter(|flag| *flag != "stop-tasks") else { continue };
            let name = format!("RIALTO_{}", flag.to_ascii_uppercase().replace('-', "_"));
            let Some(value) = variable(&name).filter(|value| !value.is_empty()) else { continue };
            let is_list = matches!(argument.get_action(), ArgAction::Append);
            let parts = if is_list { value.split(',').collect() } else { vec![value.as_str()] };
            let mut args = vec!["rialtod".to_owned()];
            args.extend(parts.iter().map(|part| format!("--{flag}={}", part.trim())));
            let one = Flags::try_parse_from(args)
                .map_err(|error| ConfigError::Variable { reason: reason(&error), variable: name })?;
            all = all.or(one.layers);
        }
        all.released.stop_tasks = stop_tasks(variable)?;
        Ok(all)
    }

    /// Adds a sentence to `warnings` for each entry that probably does not mean what it says.
    pub fn of_file(path: &Path, required: bool, warnings: &mut Vec<String>) -> Result<Self, ConfigError> {
        let failed = |reason: String| ConfigError::File { file: path.into(), reason };
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !required => return Ok(Self::default()),
            Err(error) => return Err(failed(error.to_string())),
        };

        let flags = flags_of::<Self>();
        let diagnosis = Diagnosis { text: &text, settings: &keys_of(&flags) };
        let layers = Self::of_toml(&text).map_err(|error| failed(diagnosis.explain(&error)))?;

        let found = diagnosis.warnings(|line| Self::of_toml(line).is_ok());
        warnings.extend(found.iter().map(|warning| format!("{}: {warning}", path.display())));
        Ok(layers)
    }

    /// Gives each layer its own keys. `serde(flatten)` would accept unknown keys and lose the lines of errors.
    fn of_toml(text: &str) -> Result<Self, toml::de::Error> {
        let mut released = DeTable::parse(text)?;
        let flags = flags_of::<A>();
        let mut added = A::default();
        // A flattened field reports the position of its table, so each key gets a table of its own.
        for (key, value) in flags.get_arguments().filter_map(|flag| released.get_mut().remove_entry(flag.get_long()?)) {
            let table = Spanned::new(value.span(), DeTable::from_iter([(key, value)]));
            added = added.or(A::deserialize(Deserializer::from(table))?);
        }
        Ok(Self { released: Layer::deserialize(Deserializer::from(released))?, added })
    }

    pub fn or(self, lower: Self) -> Self {
        Self { released: self.released.or(lower.released), added: self.added.or(lower.added) }
    }
}

/// Returns a command that has only the flags of `A`.
fn flags_of<A: clap::Args>() -> Command {
    A::augment_args(Command::new("rialtod"))
}

/// The keys of the file. They are the names of the flags, except for the tables.
fn keys_of(flags: &Command) -> Vec<&str> {
    let names = flags.get_arguments().filter_map(|flag| flag.get_long());
    let mut keys: Vec<&str> = names.filter(|name| !["config", "label", "resource"].contains(name)).collect();
    keys.extend(["labels", "resources", "devices", "registries"]);
    keys
}

/// Parses `RIALTO_STOP_TASKS`. Its flag takes no value, so there is no parser to reuse.
fn stop_tasks(variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<bool>, ConfigError> {
    let name = "RIALTO_STOP_TASKS";
    match variable(name).as_deref() {
        None | Some("") => Ok(None),
        Some("1" | "true" | "yes") => Ok(Some(true)),
        Some("0" | "false" | "no") => Ok(Some(false)),
        Some(other) => Err(ConfigError::Variable {
            variable: name.into(),
            reason: format!("expected true or false, found {other:?}"),
        }),
    }
}

/// Extracts the cause from a clap error, without the usage advice.
fn reason(error: &clap::Error) -> String {
    let text = error.to_string();
    let sentence = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    match sentence.split_once("': ") {
        Some((_, reason)) => reason.to_owned(),
        None => sentence.to_owned(),
    }
}
