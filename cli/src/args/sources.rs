//! Arguments of `rialto source`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand};

use crate::human;

/// Keep apps equal to Git repositories.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  rialto source create shop --repo https://git.example.com/shop.git --branch main --path deploy/
  rialto source ls")]
pub enum Source {
    /// Deploy a branch as an app, now and after every commit.
    #[command(
        name = "create",
        alias = "add",
        after_help = "Example:\n  rialto source create shop --repo https://git.example.com/shop.git --path deploy/",
        mut_arg("repo", |repo| repo.required(true))
    )]
    Add(SourceSettings),
    /// Change a source and deploy its branch again. Settings that you omit stay, and an empty value clears one.
    #[command(after_help = "Example:\n  rialto source update shop --branch stable")]
    Update(SourceSettings),
    /// List the sources.
    #[command(alias = "list", after_help = "Example:\n  rialto source ls")]
    Ls {
        /// Show the sources of every namespace that you have access to.
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show a source with its commit, error, drift and webhook.
    #[command(after_help = "Example:\n  rialto source inspect shop")]
    Inspect {
        /// Name of the source.
        name: String,
    },
    /// Deploy the branch again. That undoes manual changes, and retries a commit that has failed.
    #[command(after_help = "Example:\n  rialto source sync shop")]
    Sync {
        /// Name of the source.
        name: String,
        #[command(flatten)]
        wait: SourceWait,
    },
    /// Stop deploying new commits, and cancel a running build.
    #[command(after_help = "Example:\n  rialto source pause shop")]
    Pause {
        /// Name of the source.
        name: String,
    },
    /// Deploy the latest commit of a paused source, and follow it again.
    #[command(after_help = "Example:\n  rialto source resume shop")]
    Resume {
        /// Name of the source.
        name: String,
        #[command(flatten)]
        wait: SourceWait,
    },
    /// Remove a source. Its app keeps running.
    #[command(alias = "remove", after_help = "Example:\n  rialto source rm shop")]
    Rm {
        /// Name of the source.
        name: String,
    },
}

// A doc comment here would replace the description of the command.
#[derive(Debug, Group)]
pub struct SourceSettings {
    /// Name of the source and of its app.
    pub name: String,
    /// The repository: an https, http, ssh or git URL, or `USER@HOST:PATH`.
    #[arg(long, value_name = "URL")]
    pub repo: Option<String>,
    /// The branch to follow [default: main].
    #[arg(long, value_name = "NAME")]
    pub branch: Option<String>,
    /// Follow the highest version among the tags that match, such as 'v*'.
    #[arg(long, value_name = "PATTERN", conflicts_with = "branch")]
    pub tag: Option<String>,
    /// Stay at this commit, given by its full hash.
    #[arg(long, value_name = "HASH")]
    pub commit: Option<String>,
    /// Deploy this commit although it takes data or values from the app.
    #[arg(long, value_name = "HASH")]
    pub accept: Option<String>,
    /// Set a variable of the Compose files; repeatable.
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = assignment)]
    pub env: Vec<(String, String)>,
    /// Take a variable's value from a secret; repeatable.
    #[arg(long, value_name = "NAME=SECRET", value_parser = assignment)]
    pub env_secret: Vec<(String, String)>,
    /// Remove a variable; repeatable.
    #[arg(long, value_name = "NAME")]
    pub env_rm: Vec<String>,
    /// The directory with the Compose file and all files that it uses [default: the whole repository].
    #[arg(long, value_name = "DIR")]
    pub path: Option<String>,
    /// A Compose file in that directory; repeat to merge several [default: compose.yaml and its override file].
    #[arg(short, long, value_name = "FILE")]
    pub file: Vec<String>,
    /// Enable the services of this Compose profile; repeatable.
    #[arg(long, value_name = "NAME")]
    pub profile: Vec<String>,
    /// Time between polls [default: 60s].
    #[arg(long, value_name = "TIME", value_parser = human::duration)]
    pub interval: Option<Duration>,
    /// Name of a secret with TOKEN, USER:TOKEN or an SSH private key.
    #[arg(long, value_name = "NAME")]
    pub secret: Option<String>,
    /// Take webhooks that are signed with the value of this secret.
    #[arg(long, value_name = "NAME")]
    pub webhook_secret: Option<String>,
    /// File with the SSH server's keys, as ssh-keyscan prints them.
    #[arg(long, value_name = "FILE", value_parser = path_or_empty)]
    pub known_hosts: Option<PathBuf>,
    /// Trust the certificates in this PEM file for the repository [default: the machine's].
    #[arg(long = "ca", alias = "repo-ca", value_name = "FILE", value_parser = path_or_empty)]
    pub repo_ca: Option<PathBuf>,
    #[command(flatten)]
    pub wait: SourceWait,
}

#[derive(Debug, Group)]
pub struct SourceWait {
    /// Do not wait until the commit has rolled out.
    #[arg(short, long)]
    pub detach: bool,
    /// Time to wait for that.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = human::duration)]
    pub timeout: Duration,
}

/// The default parser of a path rejects the empty one.
fn path_or_empty(text: &str) -> Result<PathBuf, std::convert::Infallible> {
    Ok(text.into())
}

fn assignment(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.into(), value.into())).ok_or("it needs an equals sign")
}
