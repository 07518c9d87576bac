//! Completes names from the Compose file in the current directory: the service `web` becomes `shop.web`, the volume `db`
//! becomes `shop/db`, and a missing app becomes `shop`.
//!
//! An app, a framework or a volume of that name wins. The file is loaded only if none exists, so a command that names an app
//! does not depend on the file.

use std::time::Duration;

use rialto_client::{Client, Error};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::names::is_service_name;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::deadline::Deadline;
use super::deploy::file::{self, LoadedApp};
use super::deploy::{origin, selection};
use crate::args::{AppFiles, Backups, CliCommand, Job, Rollout, Snapshot, Volume};
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{one_line, report};

/// How long the search for the files and their loading may take. A `.env` may be a pipe that nobody writes to.
const SEARCH_MAX: Duration = Duration::from_secs(2);
const LOAD_MAX: Duration = Duration::from_secs(20);

/// Completes the names among a command's arguments.
pub async fn complete_names(client: &Client, command: &mut CliCommand) -> Result<(), Failure> {
    let limit = match command {
        CliCommand::Restart(restart) => Some(restart.timeout),
        CliCommand::Run(run) => run.timeout,
        CliCommand::Start(start) => Some(start.timeout),
        CliCommand::Stop(stop) => Some(stop.timeout),
        CliCommand::Wait(wait) => Some(wait.timeout),
        _ => None,
    };
    let needs_task = matches!(command, CliCommand::Exec(_));
    let work = async {
        let mut project = Project::default();
        for (word, end) in names(command) {
            let Some(mut whole) = project.complete(client, &word[..end]).await? else { continue };
            if needs_task && Name::of(&whole).slot.is_none() {
                whole = first_running(client, &whole).await?.unwrap_or(whole);
            }
            word.replace_range(..end, &whole);
        }
        if let Some(name) = volume_name(command) {
            complete_volume(client, name).await;
        }
        supply_app(client, command).await
    };
    match limit {
        Some(limit) => Deadline::enforce(limit, async |_| work.await).await,
        None => work.await,
    }
}

/// The arguments that begin with the name of an app, a service or a task, each with the length of that name.
fn names(command: &mut CliCommand) -> Vec<(&mut String, usize)> {
    let words: Vec<&mut String> = match command {
        CliCommand::Cp(cp) => {
            let remote = |word: &String| super::cp::remote(word).map(|(task, _)| task.len());
            let sides = [&mut cp.from, &mut cp.to].into_iter();
            return sides.filter_map(|word| remote(word).map(|end| (word, end))).collect();
        }
        CliCommand::Scale(scale) => {
            // In `APP SERVICE N`, the first word is always an app.
            let is_pair = scale.words.len() == 2;
            let words = scale.words.iter_mut().enumerate();
            let name_end = |at: usize, word: &String| word.find('=').or((is_pair && at == 0).then_some(word.len()));
            return words.filter_map(|(at, word)| name_end(at, word).map(|end| (word, end))).collect();
        }
        CliCommand::Attach(attach) => vec![&mut attach.task],
        CliCommand::Events(events) => events.name.iter_mut().collect(),
        CliCommand::Exec(exec) => vec![&mut exec.task],
        CliCommand::Explain(explain) => vec![&mut explain.name],
        CliCommand::Job(Job::Cancel(cancel)) => vec![&mut cancel.name],
        CliCommand::Job(Job::Dispatch(dispatch)) => vec![&mut dispatch.name],
        CliCommand::Job(Job::Fetch(fetch)) => vec![&mut fetch.name],
        CliCommand::Job(Job::Ls { name, .. }) => name.iter_mut().collect(),
        CliCommand::Job(Job::Retry(retry)) => vec![&mut retry.name],
        CliCommand::Logs(logs) => logs.names.iter_mut().collect(),
        CliCommand::Port(port) => vec![&mut port.name],
        CliCommand::PortForward(forward) => vec![&mut forward.name],
        CliCommand::Ps(ps) => ps.names.iter_mut().collect(),
        CliCommand::Restart(restart) => restart.names.iter_mut().collect(),
        CliCommand::Rollout(Rollout::Status(status)) => vec![&mut status.target.name],
        CliCommand::Rollout(
            Rollout::Pause(target) | Rollout::Resume(target) | Rollout::Promote(target) | Rollout::Rollback(target),
        ) => vec![&mut target.name],
        CliCommand::Run(run) => run.service.iter_mut().collect(),
        CliCommand::Start(start) => start.names.iter_mut().collect(),
        CliCommand::Stats(stats) => stats.name.iter_mut().collect(),
        CliCommand::Stop(stop) => stop.names.iter_mut().collect(),
        CliCommand::Top(top) => top.name.iter_mut().collect(),
        CliCommand::Wait(wait) => wait.name.iter_mut().collect(),
        _ => Vec::new(),
    };
    let whole = words.into_iter().map(|word| {
        let end = word.len();
        (word, end)
    });
    whole.collect()
}

/// The volume that a command names. Commands that create, replace or delete a volume need its full name.
fn volume_name(command: &mut CliCommand) -> Option<&mut String> {
    match command {
        CliCommand::Backups(Backups::Create(of) | Backups::Ls { of, .. }) => of.volume.as_mut(),
        CliCommand::Snapshot(Snapshot::Create { volume } | Snapshot::Ls { volume } | Snapshot::Rm { volume, .. }) => {
            Some(volume)
        }
        CliCommand::Volume(Volume::Inspect(volume) | Volume::Export { volume, .. }) => Some(&mut volume.name),
        CliCommand::Volume(Volume::Move(arguments)) => Some(&mut arguments.name),
        CliCommand::Volume(Volume::Cancel { name } | Volume::Scrub { name, .. }) => Some(name),
        _ => None,
    }
}

/// Prefixes the name with the local app, if only that gives the name of a volume. The command reports any failure.
async fn complete_volume(client: &Client, name: &mut String) {
    if name.contains('/') || !has_files().await {
        return;
    }
    let Ok(answer) = client.volumes().await else { return };
    let exists = |name: &str| answer.data.volumes.iter().any(|row| row.name == name || row.id == name);
    if exists(name) {
        return;
    }
    let Ok(Ok(Ok(loaded))) = timeout(LOAD_MAX, spawn_blocking(|| file::read(&AppFiles::default()))).await else {
        return;
    };
    let whole = format!("{}/{name}", loaded.app);
    if exists(&whole) && origin::check(client, &loaded).await.is_ok() {
        *name = whole;
    }
}

/// Gives the local app to a command that names none.
async fn supply_app(client: &Client, command: &mut CliCommand) -> Result<(), Failure> {
    let local = async |verb: &str| {
        if !has_files().await {
            let failure = Failure::usage("no app is named, and there is no Compose file in the current directory");
            return Err(failure.hint(format!("run `rialto {verb} APP`")));
        }
        local_app(client, &AppFiles::default(), verb).await
    };
    match command {
        // A command that only reads may take the project from a directory above, as a deploy does.
        CliCommand::Logs(logs) if logs.names.is_empty() && has_files().await => {
            logs.names.push(checked_app(client, &AppFiles::default(), "logs").await?);
        }
        CliCommand::Logs(logs) if logs.names.is_empty() => logs.names.push(local("logs").await?),
        CliCommand::Restart(restart) if restart.names.is_empty() => restart.names.push(local("restart").await?),
        CliCommand::Start(start) if start.names.is_empty() => start.names.push(local("start").await?),
        CliCommand::Stop(stop) if stop.names.is_empty() => stop.names.push(local("stop").await?),
        _ => {}
    }
    Ok(())
}

/// Returns the app of the Compose files, unless it was deployed from another project. `verb` is the command.
pub async fn local_app(client: &Client, files: &AppFiles, verb: &str) -> Result<String, Failure> {
    file::refuse_above(files)?;
    checked_app(client, files, verb).await
}

async fn checked_app(client: &Client, files: &AppFiles, verb: &str) -> Result<String, Failure> {
    let loaded = file::read(files)?;
    let hint = format!("act on that project with `rialto {verb} {}`", loaded.app);
    let refused = |failure: Failure| if failure.exit == Exit::Refused { failure.hint(hint) } else { failure };
    origin::check(client, &loaded).await.map_err(refused)?;
    Ok(loaded.app)
}

/// The app to which a list is limited in a project's directory. A list needs no project, so a problem is a warning.
pub async fn listed_app(client: &Client) -> Option<String> {
    if !has_files().await {
        return None;
    }

    let why = match load(Vec::new()).await {
        Ok(loaded) => match origin::check(client, &loaded).await {
            Ok(()) => return Some(loaded.app),
            Err(failure) if failure.exit == Exit::Refused => format!("the deployed {} is another project", loaded.app),
            // The list's own request reports a problem with the peer.
            Err(_) => return None,
        },
        Err(why) => why,
    };
    report(format!("warning: listing all apps instead of that of the Compose file: {why}"));
    None
}

async fn has_files() -> bool {
    matches!(timeout(SEARCH_MAX, spawn_blocking(file::is_here)).await, Ok(Ok(true)))
}

/// The project in the current directory.
#[derive(Default)]
pub struct Project {
    /// Whether there are files to load, once that is known.
    is_usable: Option<bool>,
}

impl Project {
    /// Returns the full name if `name` is a service of the project or one of its tasks.
    pub async fn complete(&mut self, client: &Client, name: &str) -> Result<Option<String>, Failure> {
        let first = Name::of(name).app;
        if !is_service_name(first) {
            return Ok(None);
        }
        if self.is_usable.is_none() {
            self.is_usable = Some(has_files().await);
        }
        if self.is_usable == Some(false) || is_taken(client, first).await? {
            return Ok(None);
        }
        let loaded = match load(vec![first.into()]).await {
            Ok(loaded) if loaded.spec.services.contains_key(first) => loaded,
            Ok(_) => return Ok(None),
            Err(why) => {
                self.is_usable = Some(false);
                report(format!("warning: cannot look for a service {first} in the Compose file: {why}"));
                return Ok(None);
            }
        };
        let hint = format!("name that project's service as {}.{name}", loaded.app);
        let refused = |failure: Failure| if failure.exit == Exit::Refused { failure.hint(hint) } else { failure };
        origin::check(client, &loaded).await.map_err(refused)?;
        Ok(Some(format!("{}.{name}", loaded.app)))
    }
}

/// Whether an app or a framework may have this name. The command itself reports any other refusal.
async fn is_taken(client: &Client, name: &str) -> Result<bool, Error> {
    let exists = |result: Result<(), Error>| match result {
        Ok(()) => Ok(true),
        Err(error @ Error::Refused(_)) => Ok(!matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::Invalid))),
        Err(error) => Err(error),
    };
    Ok(exists(client.app(name).await.map(drop))? || exists(client.inspect_framework(name).await.map(drop))?)
}

/// Loads the project, with the profiles that `services` need.
async fn load(services: Vec<String>) -> Result<LoadedApp, String> {
    match timeout(LOAD_MAX, spawn_blocking(move || selection::read(&AppFiles::default(), &services))).await {
        Ok(Ok(Ok(loaded))) => Ok(loaded),
        Ok(Ok(Err(failure))) => Err(format!(
            "{}; see `rialto plan --offline`",
            one_line(failure.message.lines().next().unwrap_or_default())
        )),
        _ => Err("it cannot be read".into()),
    }
}

/// The running task with the lowest slot. Compose also enters the first replica.
async fn first_running(client: &Client, service: &str) -> Result<Option<String>, Error> {
    let rows = client.tasks(Some(service), false).await?.data.tasks;
    let running = rows.into_iter().filter(|row| row.state == "running" && !row.lost);
    Ok(running.min_by_key(|row| (row.slot.len(), row.slot.clone())).map(|row| row.task))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::parse_words;

    #[test]
    fn only_the_names_among_the_arguments_are_completed() {
        for (line, expected) in [
            ("ps", ""),
            ("ps web db", "web db"),
            ("logs -f web worker", "web worker"),
            ("restart web worker", "web worker"),
            ("rm web", ""),
            ("run web ls", ""),
            ("run --service web.2 ls", "web.2"),
            ("exec db -- web", "db"),
            ("stop web db", "web db"),
            ("cp web:/a ./b:c", "web"),
            ("cp web db.1:/a", "db.1"),
            ("scale web=2 db=1", "web db"),
            ("scale web 2", "web"),
            ("scale shop web 2", ""),
            ("rollout promote web", "web"),
        ] {
            let words: Vec<_> = ["rialto"].into_iter().chain(line.split(' ')).map(Into::into).collect();
            let mut command = parse_words("1", &words).unwrap().subcommand;
            let found: Vec<String> = names(&mut command).iter().map(|(word, end)| word[..*end].into()).collect();
            assert_eq!(found.join(" "), expected, "{line}");
        }
    }
}
