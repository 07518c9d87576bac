//! Arguments of `rialto address`.

use std::net::Ipv4Addr;

use clap::Subcommand;
use rialto_protocol::model::floating::parse_address;

/// Manage floating addresses, which move to another machine when theirs fails.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  rialto address create 192.0.2.10\n  rialto address ls")]
pub enum Address {
    /// Create a floating address, and wait until a machine holds it.
    ///
    /// If no machine can take it, the command fails, but the address stays and the machines keep trying.
    #[command(name = "create", alias = "add", after_help = "Example:\n  rialto address create 192.0.2.10")]
    Add {
        /// An unused IPv4 address of the machines' network, or one that their `--address-command` moves.
        #[arg(value_parser = parse_address)]
        address: Ipv4Addr,
    },
    /// List the floating addresses and their machines.
    #[command(alias = "list", after_help = "Example:\n  rialto address ls -o json")]
    Ls,
    /// Remove a floating address. Its connections end.
    #[command(alias = "remove", after_help = "Example:\n  rialto address rm 192.0.2.10")]
    Rm {
        /// The floating address.
        #[arg(value_parser = parse_address)]
        address: Ipv4Addr,
    },
}
