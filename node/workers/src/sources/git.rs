//! Fetches a source's branch, by running `fetch.sh` in the namespace's task.
//!
//! Credentials travel in the session, so they enter neither the ledger nor a log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_operations::sources::{Commit, SourceSpec, Transport, highest_tag};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::Exec;
use rialto_protocol::model::namespace::qualify;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::task::GitTask;
use super::{ARCHIVE_BYTES_MAX, Tree};
use crate::http::error::{Problem, sentence};
use crate::program::{Chunks, bytes, collect};
use crate::system_task::new_change;

const SCRIPT: &str = include_str!("fetch.sh");
/// It exceeds the script's own limits.
const STEP_TIMEOUT: Duration = Duration::from_secs(720);
/// The maximum size of the list of a commit's files, in bytes.
const LISTING_BYTES_MAX: usize = 24 << 20;
/// The maximum size of the list of the tags that may match a pattern, in bytes.
const TAGS_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a secret, in bytes. All variables must fit in one frame.
const SECRET_BYTES_MAX: usize = 16 << 10;

/// A commit that has just been fetched.
pub struct Fetched {
    pub spec: SourceSpec,
    pub commit: Commit,
    /// The source's directory, or the reason why the commit has none.
    pub tree: Result<Tree, String>,
    clone: Repository,
}

impl Fetched {
    pub fn namespace(&self) -> &str {
        self.clone.task.scoped.namespace()
    }

    /// Some paths of the directory as a tar archive. `None` if they are too large.
    pub async fn files(&self, paths: Vec<String>) -> Result<Option<Vec<u8>>, String> {
        let paths = paths.into_iter().map(|path| if path.is_empty() { ".".into() } else { path });
        let exec = self.clone.exec("files", &self.commit.id, paths.collect());
        Ok(Some(self.clone.read(exec, ARCHIVE_BYTES_MAX).await?).filter(|archive| archive.len() <= ARCHIVE_BYTES_MAX))
    }

    /// The results of [`Tree::context`] as a tar archive.
    pub fn context(&self, entries: &str) -> Chunks {
        self.clone.task.run(self.clone.exec("context", &self.commit.id, Vec::new()), bytes(entries))
    }
}

/// A clone in the task. Dropping this deletes it.
struct Repository {
    task: Arc<GitTask>,
    /// `None` if the poll has fetched nothing.
    directory: Option<String>,
    environment: Vec<String>,
    /// Limits the number of commits in memory.
    _turn: OwnedSemaphorePermit,
}

impl Repository {
    fn exec(&self, step: &str, known: &str, arguments: Vec<String>) -> Exec {
        let command = ["sh", "-c", SCRIPT, "fetch", step].map(String::from).into_iter().chain(arguments).collect();
        let mut environment = self.environment.clone();
        environment
            .extend([format!("KNOWN={known}"), format!("CLONE={}", self.directory.as_deref().unwrap_or_default())]);
        Exec { command, environment, ..Exec::default() }
    }

    /// Makes the later steps use the highest tag that matches a pattern. Returns that tag's commit.
    async fn select_tag(&mut self, pattern: String, current: Option<String>) -> Result<String, String> {
        let listing = self.read(self.exec("tags", "", Vec::new()), TAGS_BYTES_MAX).await?;
        let selected = spawn_blocking(move || parse_tags(&listing, &pattern, current.as_deref())).await;
        let (tag, commit) = selected.map_err(|error| error.to_string())??;

        self.environment.retain(|variable| !variable.starts_with("TAG="));
        self.environment.push(format!("TAG={tag}"));
        Ok(commit)
    }

    /// If the task is lost meanwhile, a new one runs the step again.
    async fn read(&self, exec: Exec, bytes_max: usize) -> Result<Vec<u8>, String> {
        let run = || timeout(STEP_TIMEOUT, collect(self.task.run(exec.clone(), bytes([])), bytes_max));
        let result = match run().await {
            Ok(Err(problem)) if problem.body().code == ErrorCode::Unreachable => run().await,
            result => result,
        };
        result.map_err(|_| "git did not finish in time")?.map_err(|problem| reworded(&problem))
    }
}

impl Drop for Repository {
    fn drop(&mut self) {
        if let (Some(directory), Ok(runtime)) = (self.directory.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(self.task.clone().delete(directory));
        }
    }
}

fn reworded(problem: &Problem) -> String {
    sentence(problem).replace("fatal: ", "").replace("terminal prompts disabled", "it needs credentials from --secret")
}

/// Returns `None` if the source is at the commit `known`. `current` is the commit that its pattern of tags
/// has selected before.
pub async fn fetch(
    task: &Arc<GitTask>,
    spec: SourceSpec,
    known: Option<&str>,
    current: Option<String>,
) -> Result<Option<Fetched>, String> {
    let _turn = task.turn().await.map_err(|problem| sentence(&problem))?;
    let mut secret = None;
    if let Some(name) = &spec.secret {
        let value = task.scoped.secrets.read(qualify(task.scoped.namespace(), name)).await;
        secret = Some(value.map_err(|error| error.to_string())?.ok_or_else(|| format!("secret {name} is not set"))?);
    }
    let mut environment = variables(&spec, secret.as_deref())?;

    // The proxy would reach an address that the namespace's network rules deny.
    let checked = spec.clone();
    let is_denied = task.scoped.read(move |view| checked.has_denied_address(view)).await;
    if is_denied.map_err(|problem| sentence(&problem))? {
        environment.push("DIRECT=1".into());
    }

    let mut clone = Repository { task: task.clone(), directory: None, environment, _turn };

    if let Some(pattern) = spec.tag_pattern() {
        let commit = clone.select_tag(pattern.to_owned(), current).await?;
        if known == Some(commit.as_str()) {
            return Ok(None);
        }
    }

    clone.directory = Some(format!("/tmp/clone-{}", new_change().hex()));
    let output = clone.read(clone.exec("poll", known.unwrap_or_default(), Vec::new()), LISTING_BYTES_MAX).await?;
    if output.is_empty() {
        clone.directory = None;
        return Ok(None);
    }
    let (commit, tree) = parse(&output, &spec.directory()).ok_or("cannot parse the output of git")?;
    Ok((Some(commit.id.as_str()) != known).then_some(Fetched { spec, commit, tree, clone }))
}

/// The script's variables.
fn variables(spec: &SourceSpec, secret: Option<&[u8]>) -> Result<Vec<String>, String> {
    let directory = spec.directory();
    let mut all = vec![
        ("REPO", spec.repo.as_str()),
        ("BRANCH", spec.branch.as_str()),
        ("DIRECTORY", directory.as_str()),
        ("TAG", spec.tag.as_deref().unwrap_or_default()),
        ("COMMIT", spec.commit.as_deref().unwrap_or_default()),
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

/// Reads the output of the step `tags`. Returns the highest tag that matches, and its commit.
fn parse_tags(listing: &[u8], pattern: &str, current: Option<&str>) -> Result<(String, String), String> {
    if listing.len() > TAGS_BYTES_MAX {
        return Err(format!("the repository has too many tags like {pattern}; use a narrower pattern"));
    }
    let listing = String::from_utf8_lossy(listing);
    let tags: BTreeMap<&str, &str> =
        listing.lines().filter_map(|line| line.split_once("\trefs/tags/")).map(|(id, name)| (name, id)).collect();

    let at_current = tags.iter().filter(|(_, id)| Some(**id) == current);
    let current_tags: Vec<&str> = at_current.map(|(name, _)| name.trim_end_matches("^{}")).collect();

    let tag = highest_tag(pattern, tags.keys().copied(), &current_tags).ok_or_else(|| {
        format!("the repository has no tag {pattern}; a wildcard matches only versions, and skips pre-releases")
    })?;
    // An annotated tag has a second line, with the commit to which it points.
    let commit = tags.get(format!("{tag}^{{}}").as_str()).copied().unwrap_or(tags[tag]);
    Ok((tag.to_owned(), commit.to_owned()))
}

/// Reads the output of a poll.
fn parse(output: &[u8], directory: &str) -> Option<(Commit, Result<Tree, String>)> {
    let [id, subject, listing] = output.splitn(3, |byte| *byte == b'\n').collect::<Vec<_>>()[..] else { return None };
    ([40, 64].contains(&id.len()) && id.iter().all(u8::is_ascii_hexdigit)).then_some(())?;
    let tree = match () {
        () if output.len() > LISTING_BYTES_MAX => {
            Err("it has too many files; choose a smaller directory with --path".into())
        }
        () if listing.is_empty() && !directory.is_empty() => {
            Err(format!("it has no directory {directory}; --path cannot be a submodule or a link"))
        }
        () => Ok(Tree::parse(listing)?),
    };
    Some((Commit::new(String::from_utf8_lossy(id), &String::from_utf8_lossy(subject)), tree))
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
            variables(spec, Some(secret.as_bytes())).map(|all| all[all.len() - 2..].join(" "))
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
    fn the_highest_tag_comes_with_its_commit() {
        let listing = b"a\trefs/tags/v1.0\nb\trefs/tags/v2.0\nc\trefs/tags/v2.0^{}\nd\trefs/tags/v3.0-0\n";
        assert_eq!(parse_tags(listing, "v*", None), Ok(("v2.0".into(), "c".into())));
        assert_eq!(parse_tags(listing, "v*", Some("d")), Ok(("v3.0-0".into(), "d".into())));
        assert_eq!(parse_tags(listing, "v1.*", None), Ok(("v1.0".into(), "a".into())));
        assert!(parse_tags(listing, "v3.*", None).unwrap_err().contains("no tag v3.*"));
        assert!(parse_tags(&vec![b'\n'; TAGS_BYTES_MAX + 1], "v*", None).unwrap_err().contains("too many"));
    }

    #[test]
    fn a_fault_of_the_commit_is_not_a_failed_fetch() {
        let head = format!("{}\nFix it\n", "a".repeat(40));
        let parsed = |listing: &str| parse(format!("{head}{listing}").as_bytes(), "d").unwrap();
        assert_eq!(parsed("").0, Commit::new("a".repeat(40), "Fix it"));
        assert!(parsed("100644 blob b 1\tfile\0").1.unwrap().top().eq(["file"]));
        assert_eq!(parsed("").1.err().unwrap(), "it has no directory d; --path cannot be a submodule or a link");
        assert!(parsed(&" ".repeat(LISTING_BYTES_MAX)).1.err().unwrap().contains("too many files"));
        assert_eq!(reworded(&Problem::invalid("fatal: no")), "no");
        assert!(parse(b"a\nb\n", "d").is_none());
    }
}
