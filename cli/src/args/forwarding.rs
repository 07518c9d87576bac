//! Arguments of `rialto log-receiver` and `rialto port-forward`.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use clap::{Args as Group, Subcommand};

/// Manage the servers that get the tasks' output by OTLP over HTTP.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  rialto log-receiver create otel http://192.0.2.7:4318\n  rialto log-receiver ls")]
pub enum LogReceiver {
    /// Forward the namespace's new output to a server.
    #[command(
        name = "create",
        alias = "add",
        after_help = "\
Examples:
  rialto log-receiver create otel http://collector.monitoring.rialto.internal:4318
  rialto log-receiver create loki https://logs.example.com/otlp/v1/logs --headers-secret loki --cluster"
    )]
    Add {
        /// Name of the receiver.
        name: String,
        /// The receiver's URL; without a path, it gets `/v1/logs`.
        url: String,
        /// Send the headers in this secret, which has one `Name: value` per line.
        #[arg(long, value_name = "SECRET")]
        headers_secret: Option<String>,
        /// Also trust the certificate authorities in this PEM file.
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// Forward the output of all namespaces.
        #[arg(long)]
        cluster: bool,
        /// Replace a receiver of this name, and keep its buffered lines.
        #[arg(long)]
        replace: bool,
    },
    /// List the receivers, with the lines that were sent and dropped.
    #[command(alias = "list", after_help = "Example:\n  rialto log-receiver ls -o json")]
    Ls,
    /// Remove a receiver, and delete its buffered lines.
    #[command(alias = "remove", after_help = "Example:\n  rialto log-receiver rm otel")]
    Rm {
        /// Name of the receiver.
        name: String,
        /// Remove a receiver of the whole cluster.
        #[arg(long)]
        cluster: bool,
    },
}

/// Reach a task's TCP ports from this computer, until Ctrl-C.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto port-forward shop.db 5432
  rialto port-forward shop.web.2 8000:80 9090    # one task, two ports
  rialto port-forward shop.db :5432              # any free local port

Each connection goes to the service's first healthy task, or to the next one if that fails.")]
pub struct PortForward {
    /// Service or task.
    #[arg(value_name = "APP.SERVICE[.SLOT]")]
    pub name: String,
    /// Ports in the task, each after an optional local port.
    #[arg(value_name = "[LOCAL:]PORT", required = true, value_parser = port_pair)]
    pub ports: Vec<PortPair>,
    /// Listen on this local address; whoever reaches it needs no token.
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    pub address: IpAddr,
}

/// A local port, which is 0 for any, and a port in a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortPair {
    pub local: u16,
    pub remote: u16,
}

fn port_pair(text: &str) -> Result<PortPair, String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (if local.is_empty() { Ok(0) } else { local.parse() }, remote.parse::<NonZeroU16>()) {
        (Ok(local), Ok(remote)) => Ok(PortPair { local, remote: remote.get() }),
        _ => Err(format!("'{text}' is not a TCP port; expected a value such as 5432 or 8000:80")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_port_is_optional() {
        for (text, local, remote) in [("80", 80, 80), ("8000:80", 8000, 80), (":80", 0, 80)] {
            assert_eq!(port_pair(text), Ok(PortPair { local, remote }));
        }
        for text in ["", "0", "80:", "1:2:3", "65536", "53/udp"] {
            assert!(port_pair(text).is_err(), "{text}");
        }
    }
}
