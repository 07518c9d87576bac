//! `rialto source`: adds, changes, shows and removes the sources from which apps follow Git repositories.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use rialto_client::{Client, Error};
use rialto_operations::sources::{Commit, SourceRow, SourceSpec, SourceState};
use tokio::time::{Instant, sleep};

use super::wait::retry;
use crate::args::{Source, SourceSettings, SourceWait};
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::listing::{self, Listing};
use crate::output::{Output, one_line, report};
use crate::{human, table};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The part of a file that is read. The peer refuses even less.
const FILE_BYTES_MAX: u64 = 64 << 10;

pub async fn source(client: &Client, out: Output, command: Source) -> Result<(), Failure> {
    match command {
        Source::Add(flags) => {
            let row = client.add_source(&apply(SourceSpec::default(), &flags)?).await.map_err(refusal)?.data;
            report(format!("added source {}", flags.name));
            if let Some(path) = &row.webhook {
                report(format!("send the repository's webhooks to {path} at the API of any peer"));
            }
            follow(client, out, row, &flags.wait).await
        }
        Source::Update(flags) => {
            let before = client.source(&flags.name).await.map_err(refusal)?.data;
            let spec = apply(before.spec.clone(), &flags)?;
            if spec == before.spec {
                report(format!("source {} is unchanged", flags.name));
                return out.data(&before, String::new);
            }
            let row = client.replace_source(&spec).await?.data;
            report(format!("changed source {}", flags.name));
            follow(client, out, row, &flags.wait).await
        }
        Source::Ls { all_namespaces } => list(client, out, all_namespaces).await,
        Source::Inspect { name } => {
            let row = client.source(&name).await.map_err(refusal)?.data;
            out.data(&row, || details(&row))
        }
        Source::Sync { name, wait } => {
            follow(client, out, client.sync_source(&name).await.map_err(refusal)?.data, &wait).await
        }
        Source::Pause { name } => {
            let row = set_paused(client, &name, true).await?;
            report(format!("paused source {name}"));
            out.data(&row, String::new)
        }
        Source::Resume { name, wait } => follow(client, out, set_paused(client, &name, false).await?, &wait).await,
        Source::Rm { name } => {
            let rows = client.remove_source(&name).await.map_err(refusal)?.data.sources;
            report(format!("removed source {name}; its app stays until `rialto rm {name}`"));
            out.data(&rows, String::new)
        }
    }
}

async fn set_paused(client: &Client, name: &str, paused: bool) -> Result<SourceRow, Failure> {
    let mut spec = client.source(name).await.map_err(refusal)?.data.spec;
    spec.paused = paused;
    Ok(client.replace_source(&spec).await?.data)
}

/// Applies the flags to a definition.
fn apply(mut spec: SourceSpec, flags: &SourceSettings) -> Result<SourceSpec, Failure> {
    let unless_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    spec.name.clone_from(&flags.name);
    spec.repo = flags.repo.clone().unwrap_or(spec.repo);
    spec.branch = flags.branch.clone().unwrap_or(spec.branch);
    spec.tag = flags.tag.clone().map_or(spec.tag.filter(|_| flags.branch.is_none()), unless_empty);
    spec.commit = flags
        .commit
        .clone()
        .map_or(spec.commit.filter(|_| flags.branch.is_none() && flags.tag.is_none()), unless_empty);
    spec.accept = flags.accept.clone().map_or(spec.accept, unless_empty);
    for name in flags.env.iter().chain(&flags.env_secret).map(|(name, _)| name).chain(&flags.env_rm) {
        spec.variables.remove(name);
        spec.secret_variables.remove(name);
    }
    spec.variables.extend(flags.env.clone());
    spec.secret_variables.extend(flags.env_secret.clone());
    spec.path = flags.path.clone().unwrap_or(spec.path);
    for (list, given) in [(&mut spec.files, &flags.file), (&mut spec.profiles, &flags.profile)] {
        if !given.is_empty() {
            *list = given.iter().cloned().filter_map(unless_empty).collect();
        }
    }
    spec.interval_ms = flags.interval.map_or(spec.interval_ms, |time| time.as_millis().try_into().unwrap_or(u64::MAX));
    spec.secret = flags.secret.clone().map_or(spec.secret, unless_empty);
    spec.webhook_secret = flags.webhook_secret.clone().map_or(spec.webhook_secret, unless_empty);
    spec.known_hosts = flags.known_hosts.as_deref().map(read).transpose()?.map_or(spec.known_hosts, unless_empty);
    spec.ca = flags.repo_ca.as_deref().map(read).transpose()?.map_or(spec.ca, unless_empty);
    Ok(spec)
}

/// Reads a text file. The empty path has no text.
fn read(path: &Path) -> Result<String, Failure> {
    let mut text = String::new();
    if !path.as_os_str().is_empty() {
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
        read.map_err(|error| Failure::new(Exit::Failed, format!("cannot read {}: {error}", path.display())))?;
    }
    Ok(text)
}

/// Waits until the source has deployed its branch, or has failed.
async fn follow(client: &Client, out: Output, mut row: SourceRow, wait: &SourceWait) -> Result<(), Failure> {
    if wait.detach {
        return out.data(&row, String::new);
    }
    let (name, began, mut shown) = (row.spec.name.clone(), Instant::now(), None);
    while matches!(row.state, SourceState::Fetching | SourceState::Deploying) {
        if row.state == SourceState::Deploying && row.head != shown {
            report(format!("deploying {}", describe(&row.head)));
            shown.clone_from(&row.head);
        }
        if began.elapsed() >= wait.timeout {
            let message = format!("source {name} is still {} after {}", row.state.word(), human::timeout(wait.timeout));
            let hint = format!("it continues; see `rialto source inspect {name}` and `rialto ps {name}`");
            return Err(Failure::new(Exit::TimedOut, message).hint(hint));
        }
        sleep(POLL_INTERVAL).await;
        let before = std::mem::replace(&mut row, retry(async || client.source(&name).await).await?.data);
        if let Some(app) = row.build.as_ref().filter(|_| row.build != before.build) {
            report(format!("building; `rialto logs -f {}` shows the output", one_line(app)));
        }
        if let Some(reason) = row.waiting.as_ref().filter(|_| row.waiting != before.waiting) {
            report(format!("waiting, because {}", one_line(reason)));
        }
    }
    if row.state == SourceState::Paused {
        report(format!("source {name} is paused until `rialto source resume {name}`"));
        return out.data(&row, String::new);
    }
    if let Some(error) = row.error.as_ref().filter(|_| row.state == SourceState::Failed) {
        let hint = format!("the source stays; push a fix, or change it with `rialto source update {name}`");
        return Err(Failure::new(Exit::Failed, one_line(error)).hint(hint));
    }
    row.warnings.iter().for_each(|warning| report(format!("warning: {}", one_line(warning))));
    row.notes.iter().for_each(|note| report(format!("note: {}", one_line(note))));
    report(format!("{name} is at {}", describe(&row.commit)));
    out.data(&row, String::new)
}

fn describe(commit: &Option<Commit>) -> String {
    commit.as_ref().map(|commit| one_line(&format!("{} {}", commit.short(), commit.subject))).unwrap_or_default()
}

fn followed(spec: &SourceSpec) -> String {
    one_line(&match (&spec.commit, &spec.tag) {
        (Some(commit), _) => format!("(commit {commit:.12})"),
        (None, Some(tag)) => format!("(tag {tag})"),
        (None, None) => spec.branch.clone(),
    })
}

async fn list(client: &Client, out: Output, all_namespaces: bool) -> Result<(), Failure> {
    let cells = |row: &SourceRow| {
        vec![
            row.spec.name.clone(),
            row.state.word().into(),
            row.commit.as_ref().map_or("", Commit::short).into(),
            followed(&row.spec),
            one_line(&row.spec.repo),
            row.waiting
                .as_ref()
                .or(row.error.as_ref())
                .or(row.drift.last())
                .map(|text| one_line(text))
                .unwrap_or_default(),
        ]
    };
    let mut listing = Listing::default();
    for (namespace, answer) in listing::query(client, all_namespaces, Client::sources).await.map_err(refusal)? {
        listing.add(namespace.as_deref(), answer.data.sources, cells);
    }
    let header = ["NAME", "STATE", "COMMIT", "BRANCH", "REPOSITORY", "PROBLEM"];
    listing.print(out, &header, &["PROBLEM"], "no sources yet; see `rialto source create --help`")
}

fn details(row: &SourceRow) -> String {
    let spec = &row.spec;
    let mut pairs = vec![
        ("name", spec.name.clone()),
        ("state", row.state.word().into()),
        ("commit", describe(&row.commit)),
        ("latest commit", if row.head == row.commit { String::new() } else { describe(&row.head) }),
        ("repository", spec.repo.clone()),
        ("branch", followed(spec)),
        ("path", spec.path.clone()),
        ("files", spec.files.join(", ")),
        ("profiles", spec.profiles.join(", ")),
        ("interval", human::seconds(spec.interval_ms / 1000)),
        ("polled by", row.machine.clone().unwrap_or_default()),
        ("secret", spec.secret.clone().unwrap_or_default()),
        ("webhook", row.webhook.clone().unwrap_or_default()),
        ("webhook secret", spec.webhook_secret.clone().unwrap_or_default()),
        ("latest build", row.build.clone().unwrap_or_default()),
        ("waiting", row.waiting.clone().unwrap_or_default()),
        ("error", row.error.clone().unwrap_or_default()),
    ];
    pairs.retain(|(_, value)| !value.is_empty());
    pairs.extend(spec.variables.iter().map(|(name, value)| ("variable", one_line(&format!("{name}={value}")))));
    pairs.extend(
        spec.secret_variables.iter().map(|(name, secret)| ("variable", format!("{name} from secret {secret}"))),
    );
    pairs.extend(row.drift.iter().map(|change| ("drift", one_line(change))));
    pairs.extend(row.warnings.iter().map(|warning| ("warning", one_line(warning))));
    pairs.extend(row.notes.iter().map(|note| ("note", one_line(note))));
    table::pairs(&pairs)
}

fn refusal(error: Error) -> Failure {
    needing_upgrade(error, "this peer's version has no sources", "upgrade rialtod on all machines")
}
