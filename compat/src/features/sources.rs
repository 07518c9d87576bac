//! The source `followed`, whose repository needs a password and whose webhook needs a secret.

use anyhow::Result;
use rialto_chaos::netns::{GitServer, Machine};
use serde_json::json;

use crate::cluster::{API, wait_for};
use crate::http::Request;
use crate::user::{self, SLEEPER};

/// Adds the source, and returns the commit that it has deployed.
pub(super) fn create(machine: &Machine, git: &GitServer) -> Result<String> {
    let commit = push(git, "first")?;
    prepare(machine, git)?.fetch(machine)?;
    check(machine, &commit)?;
    Ok(commit)
}

/// Sets the secrets of the source, and returns the request that adds it.
pub(crate) fn prepare(machine: &Machine, git: &GitServer) -> Result<Request> {
    user::set_secret(machine, "default", "git-login", GitServer::LOGIN)?;
    user::set_secret(machine, "default", "git-hook", GitServer::WEBHOOK_SECRET)?;
    Ok(Request::new("POST /v1/sources").json(json!({
        "name": "followed", "repo": git.url(), "branch": "main", "path": "deploy", "interval_ms": 3_600_000,
        "secret": "git-login", "webhook_secret": "git-hook",
    })))
}

/// Checks that the source reports `commit`, and that the app's task runs it.
pub(crate) fn check(machine: &Machine, commit: &str) -> Result<()> {
    wait_for(machine, "/v1/sources/followed", |source| source["commit"]["id"] == commit)?;
    user::expect_output(machine, "default", "followed.main.1", "printf $COMMIT", commit)
}

/// Checks that a push and its webhook deploy a new commit.
pub(super) fn check_next_commit(machine: &Machine, git: &GitServer) -> Result<()> {
    let commit = push(git, "second")?;
    webhook().fetch(machine)?;
    check(machine, &commit)
}

pub(crate) fn webhook() -> Request {
    let request = Request::new("POST /v1/hooks/default/followed").json(json!({}));
    request.header("X-Gitlab-Token", GitServer::WEBHOOK_SECRET).over_tcp(API)
}

/// Pushes a version of the app, and returns its commit.
pub(crate) fn push(git: &GitServer, version: &str) -> Result<String> {
    let app = format!("services:\n  main: {{{SLEEPER}, environment: [COMMIT=$RIALTO_COMMIT, VERSION={version}]}}\n");
    let commit = git.commit(&format!("Deploy the {version} version"), &[("deploy/compose.yaml", &app)])?;
    git.push()?;
    Ok(commit)
}
