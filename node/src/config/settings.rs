//! All settings of a peer. [`Config`] and [`Layer`] are released and cannot gain fields, so new settings go here.
//!
//! A new setting needs a field in `Added` and in [`Settings`]. Its flag gives the names of its variable and its key.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Parser;
use rialto_node_acme::Dns;
use rialto_node_logs::Retention;
use rialto_node_network::PacketSettings;
use rialto_protocol::model::Range;
use rialto_protocol::model::place::PlaceSettings;
use serde::Deserialize;

use super::acme_dns::AcmeDns;
use super::diagnosis::tiny_size;
use super::layer::{Addition, Layers};
use super::packets::PacketFlags;
use super::place::PlaceFlags;
use super::{Address, Config, ConfigError, Environment, Flags, Size, TimeLimit, default_config};

/// The distance of the default volume port from the peer port. Many peers serve their API one port above that.
const VOLUME_PORT_OFFSET: u16 = 10;

/// The released configuration of a peer, and the settings that it has no field for.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    pub config: Config,
    /// The log filter from `RIALTO_LOG`.
    pub(crate) log_filter: Option<String>,
    /// The port for the copies of block volumes on other machines. `None` selects the default.
    pub volume_port: Option<u16>,
    /// The proxy's address for plain HTTP. `None` selects the default.
    pub http: Option<Address>,
    /// The proxy's address for HTTPS. `None` selects the default.
    pub https: Option<Address>,
    /// The command that moves a cloud provider's floating address to this machine.
    pub address_command: Option<String>,
    /// The file of the public keys that may sign this machine's upgrades.
    pub upgrade_keys: PathBuf,
    /// How the machine changes DNS records for ACME challenges, if it can.
    pub(crate) acme_dns: Option<Dns>,
    pub(crate) place: PlaceSettings,
    /// Whether the user has set the task range. Otherwise the peer replaces the default with its cluster's.
    pub(crate) has_task_range: bool,
    pub(crate) log_retention: Retention,
    pub(crate) packets: PacketSettings,
    /// A sentence for each setting that is valid, but probably a mistake.
    pub(crate) warnings: Vec<String>,
}

impl Settings {
    /// Reads the flags, the variables and the file. `args` starts with the program name.
    pub fn read(args: &[String], environment: &Environment<'_>) -> Result<Self, ConfigError> {
        let mut warnings = Vec::new();
        let (
            (config, has_task_range),
            Added {
                volume_port,
                http,
                https,
                address_command,
                upgrade_keys,
                keep_logs,
                log_budget,
                acme_dns,
                place,
                packets,
            },
        ) = read(args, environment, &mut warnings)?;
        let usual = Retention::default();
        Ok(Self {
            config,
            warnings,
            packets: packets.resolve().map_err(ConfigError::Invalid)?,
            has_task_range,
            log_filter: (environment.variable)(crate::logging::FILTER_VARIABLE),
            volume_port,
            http,
            https,
            address_command,
            upgrade_keys: upgrade_keys.unwrap_or_else(|| default_config(environment).with_file_name("upgrade-keys")),
            log_retention: Retention {
                keep_ms: keep_logs.map_or(usual.keep_ms, |keep| keep.0),
                budget_bytes: log_budget.map_or(usual.budget_bytes, |size| size.0),
            },
            acme_dns: acme_dns.resolve().map_err(ConfigError::Invalid)?,
            place: place.resolve().map_err(ConfigError::Invalid)?,
        })
    }

    /// The address at which the copies on other machines connect. If the kernel chooses the peer port, it also chooses
    /// this one.
    pub(crate) fn volume_listen(&self) -> SocketAddr {
        let default = match self.config.listen.port() {
            0 => 0,
            port => port.checked_add(VOLUME_PORT_OFFSET).unwrap_or_else(|| port - VOLUME_PORT_OFFSET),
        };
        SocketAddr::new(self.config.listen.ip(), self.volume_port.unwrap_or(default))
    }
}

/// Gives every other setting its default.
impl From<Config> for Settings {
    fn from(config: Config) -> Self {
        Self {
            has_task_range: config.task_range != Some(Range::DEFAULT),
            config,
            warnings: Vec::new(),
            packets: PacketSettings::default(),
            log_filter: None,
            volume_port: None,
            http: None,
            https: None,
            address_command: None,
            upgrade_keys: PathBuf::new(),
            log_retention: Retention::default(),
            acme_dns: None,
            place: PlaceSettings::default(),
        }
    }
}

/// The flags, variables and keys from one source that are newer than protocol 3.
#[derive(Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct Added {
    /// Port to listen on for the copies of mirrored volumes, while this machine has one [default: 10 above the port of
    /// --listen]
    #[arg(long, value_name = "PORT")]
    volume_port: Option<u16>,
    /// Address at which the proxy serves plain HTTP while routes exist [default: port 80 of all addresses]
    #[arg(long, value_name = "IP:PORT|none")]
    http: Option<Address>,
    /// Address at which the proxy serves HTTPS while routes exist [default: port 443 of all addresses]
    #[arg(long, value_name = "IP:PORT|none")]
    https: Option<Address>,
    /// Command that moves a cloud provider's floating address to this machine; it runs without a shell, and gets the
    /// address and the machine's name as its last arguments [default: announce the address with ARP]
    #[arg(long, value_name = "COMMAND")]
    address_command: Option<String>,
    /// File with the public keys whose signature lets `rialto upgrade` install a package here [default:
    /// /etc/rialto/upgrade-keys]
    #[arg(long, value_name = "FILE")]
    upgrade_keys: Option<PathBuf>,
    /// How long to keep the compressed output of tasks: 30d, 12h, `forever`, or 0s to keep none [default: 7d]
    #[arg(long, value_name = "TIME")]
    keep_logs: Option<TimeLimit>,
    /// Disk space for the compressed output of tasks, which namespaces share [default: 2GiB]
    #[arg(long, value_name = "SIZE")]
    log_budget: Option<Size>,
    #[command(flatten)]
    #[serde(flatten)]
    packets: PacketFlags,
    #[command(flatten)]
    #[serde(flatten)]
    acme_dns: AcmeDns,
    #[command(flatten)]
    #[serde(flatten)]
    place: PlaceFlags,
}

impl Addition for Added {
    fn or(self, lower: Self) -> Self {
        Self {
            volume_port: self.volume_port.or(lower.volume_port),
            http: self.http.or(lower.http),
            https: self.https.or(lower.https),
            address_command: self.address_command.or(lower.address_command),
            upgrade_keys: self.upgrade_keys.or(lower.upgrade_keys),
            keep_logs: self.keep_logs.or(lower.keep_logs),
            log_budget: self.log_budget.or(lower.log_budget),
            packets: self.packets.or(lower.packets),
            acme_dns: self.acme_dns.or(lower.acme_dns),
            place: self.place.or(lower.place),
        }
    }
}

/// Also returns whether any source sets the task range.
fn read<A: Addition>(
    args: &[String],
    environment: &Environment<'_>,
    warnings: &mut Vec<String>,
) -> Result<((Config, bool), A), ConfigError> {
    let flags = Flags::<A>::try_parse_from(args)?.layers;
    let stop_other = flags.released.stop_tasks.is_some();
    let early = flags.or(Layers::of_variables(environment.variable)?);
    for (name, size) in [("memory", early.released.memory), ("disk", early.released.disk)] {
        if let Some(warning) = size.and_then(|size| tiny_size(size.0)) {
            warnings.push(format!("the flag or variable for {name}: {warning}"));
        }
    }

    let file = match &early.released.config {
        Some(path) => Layers::of_file(path, true, warnings)?,
        None => Layers::of_file(&default_config(environment), false, warnings)?,
    };
    let Layers { released, added } = early.or(file);
    let has_task_range = released.task_range.is_some();
    Ok(((Config { stop_other, ..released.resolve(environment)? }, has_task_range), added))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, clap::Args, Deserialize)]
    #[serde(rename_all = "kebab-case", default)]
    struct Example {
        #[arg(long)]
        relay_count: Option<u32>,
    }

    impl Addition for Example {
        fn or(self, lower: Self) -> Self {
            Self { relay_count: self.relay_count.or(lower.relay_count) }
        }
    }

    fn read_example(flags: &str, variable: Option<&str>, text: &str) -> Result<(String, Option<u32>), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let line = format!("rialtod --config {} {flags}", file.path().display());
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let variable = |name: &str| variable.filter(|_| name == "RIALTO_RELAY_COUNT").map(str::to_owned);
        let environment = Environment { variable: &variable, is_root: true, host_name: "host".into() };
        let ((config, _), added) =
            read::<Example>(&args, &environment, &mut Vec::new()).map_err(|error| error.to_string())?;
        Ok((config.name, added.relay_count))
    }

    #[test]
    fn an_added_setting_has_the_precedence_of_a_released_one() {
        let file = "name = 'a'\nrelay-count = 1";
        assert_eq!(read_example("", None, ""), Ok(("host".into(), None)));
        assert_eq!(read_example("", None, file), Ok(("a".into(), Some(1))));
        assert_eq!(read_example("", Some("2"), file), Ok(("a".into(), Some(2))));
        assert_eq!(read_example("--relay-count 3 --name b", Some("2"), file), Ok(("b".into(), Some(3))));
    }

    #[test]
    fn the_volume_port_follows_the_peer_port_unless_it_is_set() {
        let environment = Environment { variable: &|_| None, is_root: true, host_name: "host".into() };
        for (flags, expected) in [
            ("--listen 10.0.0.1:7400", "10.0.0.1:7410"),
            ("--listen [::1]:0", "[::1]:0"),
            ("--listen 10.0.0.1:65535", "10.0.0.1:65525"),
            ("--listen 10.0.0.1:7400 --volume-port 81", "10.0.0.1:81"),
        ] {
            let args: Vec<String> =
                format!("rialtod --config /dev/null {flags}").split(' ').map(String::from).collect();
            assert_eq!(Settings::read(&args, &environment).unwrap().volume_listen().to_string(), expected);
        }
    }

    #[test]
    fn dns_challenges_need_a_command_or_a_server_with_a_key() {
        let environment = Environment { variable: &|_| None, is_root: true, host_name: "host".into() };
        let [file, key] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&key, "acme:aHVzaA==\n").unwrap();
        let server = |key: &str| format!("acme-dns-server = 'ns'\nacme-dns-key = '{key}'");
        for (text, expected) in [
            (String::new(), Ok(false)),
            ("acme-dns-command = '/bin/hook'\nacme-dns-check = '127.0.0.1:53'".into(), Ok(true)),
            (server(&key.path().to_string_lossy()), Ok(true)),
            ("acme-dns-command = 'hook'".into(), Err("absolute path")),
            ("acme-dns-server = 'ns'".into(), Err("or both")),
            (server("acme:aHVzaA=="), Err("cannot use the file")),
        ] {
            std::fs::write(&file, &text).unwrap();
            let args = ["rialtod", "--config", &file.path().to_string_lossy()].map(String::from);
            let read = Settings::read(&args, &environment).map(|settings| settings.acme_dns.is_some());
            match (read.map_err(|error| error.to_string()), expected) {
                (Err(error), Err(part)) => assert!(error.contains(part) && !error.contains("aHVzaA"), "{error}"),
                (read, expected) => assert_eq!(read, expected.map_err(String::from), "{text}"),
            }
        }
    }

    #[test]
    fn an_error_in_either_layer_names_its_source() {
        for (variable, file, expected) in [
            (Some("many"), "", "RIALTO_RELAY_COUNT: "),
            (None, "name = 'a'\nrelay-count = 'many'", "line 2"),
            (None, "relay-count = 1\n\nname = 4", "line 3"),
            (None, "relay-count = 1\nrelays = 1", "line 2, column 1: relays: unknown key"),
        ] {
            let error = read_example("", variable, file).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
