//! Arguments of `rialto pool`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand};
use rialto_protocol::compose;
use rialto_protocol::model::NetworkMode;
use rialto_protocol::model::constraint::Constraint;

use super::images::image;
use super::{Variable, variable};
use crate::human;

/// Manage machine pools, which create and delete machines with the demand.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto pool create workers --min 0 --max 20 --cpus 4 --memory 16g --secret cloud-key my-provider:1
  rialto pool ls")]
pub enum Pool {
    /// Create a pool. Its provider runs in the selected namespace.
    #[command(
        after_help = "Example:\n  rialto pool create workers --max 20 --cpus 4 --memory 16g --secret cloud-key my-provider:1",
        mut_arg("max", |max| max.required(true)),
        mut_arg("cpus", |cpus| cpus.required(true)),
        mut_arg("memory", |memory| memory.required(true)),
        mut_arg("image", |image| image.required(true))
    )]
    Create(PoolSettings),
    /// Change a pool. Settings that you omit keep their values, but an image replaces the whole provider.
    #[command(after_help = "Example:\n  rialto pool update workers --max 40")]
    Update(PoolSettings),
    /// Stop creating and deleting machines.
    #[command(after_help = "Example:\n  rialto pool pause workers")]
    Pause {
        /// Name of the pool.
        name: String,
    },
    /// Let a paused pool create and delete machines again.
    #[command(after_help = "Example:\n  rialto pool resume workers")]
    Resume {
        /// Name of the pool.
        name: String,
    },
    /// List the pools.
    #[command(alias = "list", after_help = "Example:\n  rialto pool ls")]
    Ls,
    /// Show a pool, its machines and its problems.
    #[command(after_help = "Example:\n  rialto pool inspect workers")]
    Inspect {
        /// Name of the pool.
        name: String,
    },
    /// Drain and delete a pool's machines, and then remove it. The command does not wait for that.
    #[command(alias = "remove", after_help = "Example:\n  rialto pool rm workers")]
    Rm {
        /// Name of the pool.
        name: String,
        /// Remove the pool at once and keep its machines.
        #[arg(short, long)]
        force: bool,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
}

// A doc comment here would replace the description of the command.
#[derive(Debug, Group)]
pub struct PoolSettings {
    /// Name of the pool.
    #[arg(index = 1)]
    pub name: String,
    /// Number of machines to keep without any demand [default: 0].
    #[arg(long, value_name = "N")]
    pub min: Option<u32>,
    /// Number of machines that the pool never exceeds.
    #[arg(long, value_name = "N")]
    pub max: Option<u32>,
    /// CPU cores that each machine offers to tasks.
    #[arg(long, value_name = "N", value_parser = compose::cpus)]
    pub cpus: Option<u64>,
    /// Memory that each machine offers to tasks, such as `16g`.
    #[arg(long, value_name = "SIZE", value_parser = compose::memory)]
    pub memory: Option<u64>,
    /// Disk space that each machine offers to tasks.
    #[arg(long, value_name = "SIZE", value_parser = compose::memory)]
    pub disk: Option<u64>,
    /// Number of GPUs of each machine.
    #[arg(long, value_name = "N")]
    pub gpus: Option<u64>,
    /// A custom resource of each machine; a count of 0 removes it.
    #[arg(long, value_name = "NAME=COUNT", value_parser = resource)]
    pub resource: Vec<(String, u64)>,
    /// A label of each machine; an empty value removes it.
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub label: Vec<(String, String)>,
    /// An entry of each machine's `allow` setting; the entries replace the earlier ones.
    #[arg(long, value_name = "ENTRY")]
    pub allow: Vec<String>,
    /// How long a machine must be unneeded before it is drained [default: 10m].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub idle: Option<Duration>,
    /// Delete a machine that has not joined after this time, or has been down for as long [default: 10m].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub join_timeout: Option<Duration>,
    /// How long the provider may take to start, and to answer one request [default: 2m].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub provider_timeout: Option<Duration>,
    /// Same as `rialto pool pause`.
    #[arg(long, hide = true)]
    pub pause: bool,
    /// Same as `rialto pool resume`.
    #[arg(long, hide = true, conflicts_with = "pause")]
    pub resume: bool,
    /// Give the provider a secret at `/run/secrets/NAME`.
    #[arg(long, value_name = "NAME", requires = "image")]
    pub secret: Vec<String>,
    /// Store a small text file, such as a script, with the pool. The provider finds it under its name in `/`.
    #[arg(long, value_name = "FILE", requires = "image")]
    pub config: Vec<PathBuf>,
    /// Set an environment variable of the provider; a name without a value copies it from your environment.
    #[arg(short, long, value_name = "K=V", value_parser = variable, requires = "image")]
    pub env: Vec<Variable>,
    /// Mount an absolute path of the provider's machine, which must allow it.
    #[arg(short, long, value_name = "SOURCE:PATH[:OPTIONS]", requires = "image")]
    pub volume: Vec<String>,
    /// Network mode of the provider.
    #[arg(long, value_name = "bridge|host", value_parser = compose::network_mode, requires = "image")]
    pub network: Option<NetworkMode>,
    /// Run the provider on a machine that meets this condition [default: on the pool's controller].
    #[arg(long, value_name = "CONDITION", requires = "image")]
    pub constraint: Vec<Constraint>,
    /// Image of the provider, or `host` for the machine's own programs.
    #[arg(index = 2, value_parser = image)]
    pub image: Option<String>,
    /// Command and arguments of the provider [default: the image's command].
    #[arg(index = 3, trailing_var_arg = true, allow_hyphen_values = true, value_name = "CMD")]
    pub command: Vec<String>,
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) =
        text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("expected a name, = and a value")?;
    Ok((key.into(), value.into()))
}

fn resource(text: &str) -> Result<(String, u64), String> {
    let (name, count) = pair(text)?;
    Ok((name, count.parse().map_err(|_| "expected a whole number after =")?))
}
