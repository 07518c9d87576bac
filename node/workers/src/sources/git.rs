//! Fetches a source's branch, by running `fetch.sh` in the namespace's task.
//!
//! Credentials travel in the session, so they enter neither the ledger nor a log.

use std::time::Duration;

use rialto_operations::sources::{Commit, SourceSpec, Transport};
use rialto_protocol::api::session::Exec;
use rialto_protocol::model::namespace::qualify;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::task::{GitTask, Ran};
use super::{ARCHIVE_BYTES_MAX, too_large};
use crate::http::error::sentence;

const SCRIPT: &str = include_str!("fetch.sh");
/// The script's exit code if the commit lacks the source's directory.
const NO_DIRECTORY: i32 = 3;
/// It exceeds the script's own limits.
const FETCH_TIMEOUT: Duration = Duration::from_secs(200);
/// The maximum size of a secret, in bytes. All variables must fit in one frame.
const SECRET_BYTES_MAX: usize = 16 << 10;

/// A commit that has just been fetched.
#[non_exhaustive]
pub struct Fetched {
    pub spec: SourceSpec,
    pub commit: Commit,
    /// The source's directory as a tar archive, or the reason why the commit has none.
    pub archive: Result<Vec<u8>, String>,
    /// Limits the number of archives in memory.
    pub turn: OwnedSemaphorePermit,
}

/// Returns `None` if the branch is at the commit `known`.
pub async fn fetch(task: &GitTask, spec: SourceSpec, known: Option<&str>) -> Result<Option<Fetched>, String> {
    let turn = task.turn().await.map_err(|problem| sentence(&problem))?;
    let mut secret = None;
    if let Some(name) = &spec.secret {
        let value = task.scoped.secrets.read(qualify(task.scoped.namespace(), name)).await;
        secret = Some(value.map_err(|error| error.to_string())?.ok_or_else(|| format!("secret {name} is not set"))?);
    }
    let environment = variables(&spec, known, secret.as_deref())?;
    let exec = Exec { command: ["sh", "-c", SCRIPT].map(String::from).into(), environment, ..Exec::default() };
    let ran = timeout(FETCH_TIMEOUT, task.run(&exec, ARCHIVE_BYTES_MAX)).await;
    let ran = ran.map_err(|_| "git did not finish in time")?.map_err(|problem| sentence(&problem))?;
    let found = parse(ran, &spec.directory())?.filter(|(commit, _)| Some(commit.id.as_str()) != known);
    Ok(found.map(|(commit, archive)| Fetched { spec, commit, archive, turn }))
}

/// The script's variables.
fn variables(spec: &SourceSpec, known: Option<&str>, secret: Option<&[u8]>) -> Result<Vec<String>, String> {
    let directory = spec.directory();
    let mut all = vec![
        ("REPO", spec.repo.as_str()),
        ("BRANCH", spec.branch.as_str()),
        ("DIRECTORY", directory.as_str()),
        ("KNOWN", known.unwrap_or_default()),
        ("CA", spec.ca.as_deref().unwrap_or_default()),
    ];
    if let Some(secret) = secret {
        let text = std::str::from_utf8(secret).ok().filter(|text| text.len() <= SECRET_BYTES_MAX).map(str::trim);
        if spec.transport() == Ok(Transport::Ssh) {
            let is_key =
                |text: &&str| text.starts_with("-----BEGIN ") && text.chars().all(|c| c == '\n' || !c.is_control());
            let key =
                text.filter(is_key).ok_or("the secret of an SSH URL must be a private key with Unix line ends")?;
            all.extend([("SSH_KEY", key), ("SSH_HOSTS", spec.known_hosts.as_deref().unwrap_or_default())]);
        } else {
            let line = text.filter(|text| !text.is_empty() && !text.contains(char::is_control));
            let line = line.ok_or("the secret of an HTTP URL must be one line: TOKEN or USER:TOKEN")?;
            let (user, token) = line.split_once(':').unwrap_or((token_user(&spec.repo), line));
            all.extend([("HTTP_USER", user), ("HTTP_TOKEN", token)]);
        }
    }
    Ok(all.into_iter().map(|(name, value)| format!("{name}={value}")).collect())
}

/// The user of a token that names none. Bitbucket and GitHub each need their own name, and other servers accept any.
fn token_user(url: &str) -> &'static str {
    let host = url.split_once("://").and_then(|(_, rest)| rest.split(['/', ':']).next());
    if host.is_some_and(|host| host.eq_ignore_ascii_case("bitbucket.org")) { "x-token-auth" } else { "x-access-token" }
}

type Found = (Commit, Result<Vec<u8>, String>);

/// Reads the script's output.
fn parse(Ran { code, mut output, error }: Ran, directory: &str) -> Result<Option<Found>, String> {
    match code {
        Some(0) if output.is_empty() => return Ok(None),
        None | Some(0 | NO_DIRECTORY) => {}
        Some(code) if error.trim_ascii().is_empty() => return Err(format!("git ended with code {code}")),
        Some(_) => {
            let error = String::from_utf8_lossy(&error).replace("fatal: ", "");
            return Err(error.replace("terminal prompts disabled", "it needs credentials from --secret"));
        }
    }
    let is_hash = |id: &[u8]| [40, 64].contains(&id.len()) && id.iter().all(u8::is_ascii_hexdigit);
    let (commit, head_bytes) = match output.splitn(3, |byte| *byte == b'\n').collect::<Vec<_>>()[..] {
        [id, subject, _] if is_hash(id) => {
            (Commit::new(String::from_utf8_lossy(id), &String::from_utf8_lossy(subject)), id.len() + subject.len() + 2)
        }
        _ => return Err("cannot parse the output of git".into()),
    };
    output.drain(..head_bytes);
    let archive = match code {
        Some(0) => Ok(output),
        Some(_) => Err(format!("it has no directory {directory}")),
        None => Err(too_large()),
    };
    Ok(Some((commit, archive)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(repo: &str) -> SourceSpec {
        let mut spec = SourceSpec::default();
        spec.repo = repo.into();
        spec
    }

    #[test]
    fn a_secret_must_fit_the_transport() {
        let (https, ssh) = (spec("https://git.test/a"), spec("git@git.test:a"));
        let last_two = |spec: &SourceSpec, secret: &str| {
            variables(spec, None, Some(secret.as_bytes())).map(|all| all[all.len() - 2..].join(" "))
        };
        assert_eq!(last_two(&https, "t\n").unwrap(), "HTTP_USER=x-access-token HTTP_TOKEN=t");
        assert_eq!(last_two(&https, "ada:t:u").unwrap(), "HTTP_USER=ada HTTP_TOKEN=t:u");
        assert_eq!(last_two(&spec("https://bitbucket.org/a/b"), "t").unwrap(), "HTTP_USER=x-token-auth HTTP_TOKEN=t");
        assert!(last_two(&ssh, "-----BEGIN KEY-----\nk\n").is_ok());
        for (spec, secret) in [(&https, "a\nhost=other"), (&https, "\n"), (&ssh, "hunter2")] {
            assert!(!last_two(spec, secret).unwrap_err().contains("hunter2"));
        }
    }

    #[test]
    fn a_fault_of_the_commit_is_not_a_failed_fetch() {
        let head = format!("{}\nFix it\n", "a".repeat(40));
        let parsed = |code, output: &str| parse(Ran { code, output: output.into(), error: b"fatal: no".into() }, "d");
        let archive = |code| parsed(code, &format!("{head}tar\n")).unwrap().unwrap().1;
        assert_eq!(parsed(Some(0), ""), Ok(None));
        assert_eq!(parsed(Some(0), &head).unwrap().unwrap().0, Commit::new("a".repeat(40), "Fix it"));
        assert_eq!(archive(Some(0)), Ok(b"tar\n".into()));
        assert_eq!(archive(Some(NO_DIRECTORY)), Err("it has no directory d".into()));
        assert_eq!(archive(None), Err(too_large()));
        assert_eq!(parsed(Some(1), &head), Err("no".into()));
        assert!(parsed(Some(0), "a\nb\n").is_err());
    }
}
