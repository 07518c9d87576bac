//! Arguments of `rialto registry`.

use clap::{Args as Group, Subcommand};

/// Manage the credentials of image registries.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  rialto registry login registry.example:5000 -u ada\n  rialto registry ls")]
pub enum Registry {
    Login(Login),
    /// List the registries that have stored credentials.
    #[command(after_help = "Example:\n  rialto registry ls")]
    Ls,
    Logout(Logout),
}

/// Store registry credentials for the namespace, on all machines.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto registry login registry.example:5000 -u ada    # prompts for the password
  pass show registry | rialto registry login registry.example -u ada --password-stdin

The peer checks the credentials with the registry before it stores them. The password is stored
encrypted on every machine, and a machine decrypts it when it pulls an image. In the default
namespace, credentials in a machine's own configuration take precedence.")]
pub struct Login {
    /// Registry as it appears in image names, `HOST[:PORT]`; Docker Hub is `docker.io`.
    #[arg(value_name = "REGISTRY", required_unless_present = "list")]
    pub registry: Option<String>,
    /// User name at the registry.
    #[arg(short, long, value_name = "NAME", required_unless_present = "list")]
    pub user: Option<String>,
    /// Read the password or token from stdin.
    #[arg(long)]
    pub password_stdin: bool,
    /// Do not verify the credentials, for example if the peer cannot reach the registry.
    #[arg(long)]
    pub unchecked: bool,
    /// Same as `rialto registry ls`.
    #[arg(long, hide = true, conflicts_with_all = ["registry", "user", "password_stdin", "unchecked"])]
    pub list: bool,
}

/// Remove the stored credentials of a registry.
#[derive(Debug, Group)]
#[command(after_help = "Example:\n  rialto registry logout registry.example:5000")]
pub struct Logout {
    /// Registry, `HOST[:PORT]`.
    #[arg(value_name = "REGISTRY")]
    pub registry: String,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}
