//! The source `tuned`, which follows tags and has two variables, one of them from a secret.

use anyhow::Result;
use rialto_chaos::netns::{GitServer, Machine};

use super::{NAMESPACE, run};
use crate::cluster::wait_for;
use crate::http::Request;
use crate::user::{self, SLEEPER};

const TASK: &str = "tuned.main.1";
const TOKEN: &str = "from-a-secret";

/// Adds the source, and returns the commit that it has deployed.
pub(super) fn create(machine: &Machine, git: &GitServer) -> Result<String> {
    let commit = push(git, "v1")?;
    user::set_secret(machine, NAMESPACE, "git-login", GitServer::LOGIN)?;
    user::set_secret(machine, NAMESPACE, "token", TOKEN)?;

    let line = format!(
        "source create tuned --repo {} --secret git-login --path tuned --tag v* --interval 1h \
         --env WORD=from-the-source --env-secret TOKEN=token",
        git.url()
    );
    run(machine, &line.split(' ').collect::<Vec<_>>())?;

    check(machine, &commit)?;
    Ok(commit)
}

/// Checks that the source reports `commit`, and that its task has that commit, the variables and a user namespace.
pub(super) fn check(machine: &Machine, commit: &str) -> Result<()> {
    wait_for(machine, &format!("/v1/sources/tuned?namespace={NAMESPACE}"), |source| source["commit"]["id"] == commit)?;

    let script = "read inside outside _ </proc/self/uid_map && test $inside != $outside && echo $COMMIT $WORD $TOKEN";
    user::expect_output(machine, NAMESPACE, TASK, script, &format!("{commit} from-the-source {TOKEN}\n"))
}

/// Checks that the next tag is deployed with the recorded variables.
pub(super) fn check_next_tag(machine: &Machine, git: &GitServer) -> Result<()> {
    let commit = push(git, "v2")?;
    Request::new(&format!("POST /v1/sources/tuned/poll?namespace={NAMESPACE}")).fetch(machine)?;

    check(machine, &commit)
}

/// Pushes only a tag, because another source follows the branch. Returns the tag's commit.
fn push(git: &GitServer, tag: &str) -> Result<String> {
    let variables = format!("[COMMIT=$RIALTO_COMMIT, WORD=$WORD, TOKEN=$TOKEN, TAG={tag}]");
    let options = "{user_namespace: true, keeps_machine: true, accept: [no_health_check]}";
    let app = format!("services:\n  main: {{{SLEEPER}, environment: {variables}, x-rialto: {options}}}\n");
    let files = [("tuned/compose.yaml", app.as_str()), ("tuned/.env", "WORD=from-the-repository\n")];

    let commit = git.commit(&format!("Release {tag}"), &files)?;
    git.git(&["tag", tag])?;
    git.git(&["push", &git.repository().to_string_lossy(), tag])?;

    Ok(commit)
}
