//! The settings with which a machine changes DNS records for ACME challenges. No user of the API can set them.

use std::net::SocketAddr;
use std::path::PathBuf;

use rialto_node_acme::Dns;
use serde::Deserialize;

/// The flags, variables and keys from one source.
#[derive(Clone, Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(crate) struct AcmeDns {
    /// Program that adds and removes the TXT records of DNS-01 challenges
    #[arg(long, value_name = "FILE")]
    acme_dns_command: Option<PathBuf>,
    /// Name server that accepts RFC 2136 updates for DNS-01 challenges
    #[arg(long, value_name = "HOST[:PORT]")]
    acme_dns_server: Option<String>,
    /// File with the TSIG key for --acme-dns-server, as `[ALGORITHM:]NAME:SECRET`
    #[arg(long, value_name = "FILE")]
    acme_dns_key: Option<PathBuf>,
    /// Name server to ask for a host's addresses and a challenge's record [default: the system's and the zone's]
    #[arg(long, value_name = "IP:PORT")]
    acme_dns_check: Option<SocketAddr>,
}

impl AcmeDns {
    /// Merges two layers. Settings in `self` override those in `lower`.
    pub(super) fn or(self, lower: Self) -> Self {
        Self {
            acme_dns_command: self.acme_dns_command.or(lower.acme_dns_command),
            acme_dns_server: self.acme_dns_server.or(lower.acme_dns_server),
            acme_dns_key: self.acme_dns_key.or(lower.acme_dns_key),
            acme_dns_check: self.acme_dns_check.or(lower.acme_dns_check),
        }
    }

    /// Checks the settings and reads the key. An error is a message.
    pub(super) fn resolve(self) -> Result<Option<Dns>, String> {
        let dns = match (self.acme_dns_command, self.acme_dns_server, self.acme_dns_key) {
            (None, None, None) if self.acme_dns_check.is_none() => return Ok(None),
            (None, None, None) => Dns::default(),
            (Some(program), None, None) if program.is_absolute() => Dns::command(program),
            (Some(_), None, None) => return Err("--acme-dns-command needs an absolute path".into()),
            (None, Some(server), Some(file)) => {
                // The value is not shown, because a user may have given the key instead of its file.
                let unusable = |cause: String| format!("cannot use the file of --acme-dns-key: {cause}");
                let text = std::fs::read_to_string(file).map_err(|error| unusable(error.to_string()))?;
                Dns::rfc2136(
                    server,
                    text.parse().map_err(|error: rialto_node_acme::Error| unusable(error.to_string()))?,
                )
            }
            _ => return Err("give either --acme-dns-command, or both --acme-dns-server and --acme-dns-key".into()),
        };
        Ok(Some(dns.checked_at(self.acme_dns_check)))
    }
}
