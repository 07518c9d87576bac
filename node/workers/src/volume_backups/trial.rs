//! Validates a new value of a backup's secret, and tries it on the repositories before it replaces the old one.
//!
//! # Invariants
//!
//! - The cluster may hold the only copy of a password. A value that is not known to open every repository with backups
//!   replaces it only by force.
//! - No message quotes a secret.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use rialto_node_backups::restic::{Cause, Credentials, Restic, Target};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::model::protection::BackupPolicy;
use rialto_protocol::view::{BackupUse, Repository};
use rialto_recovery::secrets::PLACE_FORCE;
use tokio::time::timeout;

use super::job::is_absent;
use super::task::Plan;
use crate::Scoped;
use crate::http::error::Problem;

/// How long all trials of one request may take. Clients wait a little longer.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(280);
/// The same for secrets that keep their values. Clients do not wait longer for such a request than for any other.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of repositories that are tried at once.
const TRIALS_MAX: usize = 3;

/// What a repository has made of some credentials.
enum Outcome {
    Opens,
    Absent,
    WrongPassword,
    /// Any other failure, with its message.
    Unknown(String),
}

/// Fails if a new value for a secret is invalid for its backups, or is not known to open them.
pub async fn check_change(scoped: &Scoped, secret: &str, value: &[u8]) -> Result<(), Problem> {
    in_time(scoped, secret, try_change(scoped, secret, value, &[])).await
}

/// Fails if a secret opens a repository with backups.
pub async fn check_removal(scoped: &Scoped, secret: &str) -> Result<(), Problem> {
    let name = secret.to_string();
    let found = scoped.read(move |view| view.has_secret(&name).then(|| view.repositories_of_secret(&name))).await?;
    let Some(repository) = found.into_iter().flatten().find(|repository| repository.has_backups) else { return Ok(()) };

    let message = format!("secret {secret} has the password of the backups in {}", repository.location);
    let cli = cli_for(scoped.namespace());
    let hint = format!("if you have another copy, or no longer need them, run `{cli} secret rm --force {secret}`");
    Err(Problem::new(ErrorCode::Conflict, message).at(PLACE_FORCE).hint(hint))
}

/// Checks the secrets that a deploy sets, and those that its backups name. Returns a warning for each invalid secret
/// that the deploy does not set, because the app file cannot correct it.
pub async fn check_deploy(
    scoped: &Scoped,
    app: &str,
    spec: &AppSpec,
    secrets: &[(String, Vec<u8>)],
) -> Result<Vec<String>, Problem> {
    // Most short runs have neither, and must not pay for a look at the cluster.
    if secrets.is_empty() && spec.services.values().all(|service| service.container.mounts.volumes.is_empty()) {
        return Ok(Vec::new());
    }

    let app = app.to_string();
    let spec = spec.clone();
    let uses = scoped.read(move |view| view.backup_uses(&app, &spec)).await?;
    let mut warnings = BTreeSet::new();
    let mut valid = Vec::new();
    for backup in &uses {
        let given = secrets.iter().find(|(name, _)| *name == backup.secret).map(|(_, value)| value.clone());
        let is_given = given.is_some();
        let value = if is_given { given } else { present_value(scoped, &backup.secret).await };
        let Some(value) = value else { continue };
        match validate(&backup.secret, &value, [&backup.target]) {
            Ok(credentials) => valid.push((backup, credentials)),
            Err(problem) if is_given => return Err(problem),
            Err(problem) => {
                warnings.insert(format!("backups will fail: {}", problem.body().message));
            }
        }
    }

    let trials = async {
        for (name, value) in secrets {
            let own = uses.iter().filter(|backup| backup.secret == *name);
            let targets: Vec<Target> = own.map(|backup| backup.target.clone()).collect();
            try_change(scoped, name, value, &targets).await?;
        }
        Ok(())
    };
    in_time(scoped, "NAME", trials).await?;
    try_takeovers(scoped, &valid).await?;
    Ok(warnings.into_iter().collect())
}

/// Fails if a new default backup for the namespace names a secret with the wrong password for existing backups.
pub async fn check_default(scoped: &Scoped, policy: &BackupPolicy) -> Result<(), Problem> {
    let policy = policy.clone();
    let Some(backup) = scoped.read(move |view| view.default_backup_use(&policy)).await? else { return Ok(()) };
    let Some(value) = present_value(scoped, &backup.secret).await else { return Ok(()) };
    if backup.taken_over.is_empty() {
        return Ok(());
    }

    let credentials = validate(&backup.secret, &value, [&backup.target])?;
    try_takeovers(scoped, &[(&backup, credentials)]).await
}

/// Tries secrets on the repositories that others have opened so far. Those others stay in the cluster, and a backup
/// follows at once, so only a certain failure is an error.
async fn try_takeovers(scoped: &Scoped, uses: &[(&BackupUse, Credentials)]) -> Result<(), Problem> {
    let trials = async {
        for (backup, credentials) in uses {
            for repository in &backup.taken_over {
                if matches!(attempt(scoped, repository, credentials).await, Outcome::WrongPassword) {
                    let message =
                        format!("secret {} has the wrong password for {}", backup.secret, repository.location);
                    let hint = "give it the password of those backups, or choose another backup target";
                    return Err(Problem::new(ErrorCode::Conflict, message).hint(hint));
                }
            }
        }
        Ok(())
    };
    timeout(TAKEOVER_TIMEOUT, Box::pin(trials)).await.unwrap_or(Ok(()))
}

async fn in_time(
    scoped: &Scoped,
    secret: &str,
    trials: impl Future<Output = Result<(), Problem>>,
) -> Result<(), Problem> {
    let late = || {
        let message = "cannot tell whether the new secret opens the backups: the repositories did not answer in time";
        Err(Problem::new(ErrorCode::Conflict, message).at(PLACE_FORCE).hint(try_again(scoped, secret)))
    };
    timeout(TRIAL_TIMEOUT, Box::pin(trials)).await.unwrap_or_else(|_| late())
}

/// `next_targets` are those that a deploy gives to the secret. They have been validated.
async fn try_change(scoped: &Scoped, secret: &str, value: &[u8], next_targets: &[Target]) -> Result<(), Problem> {
    let name = secret.to_string();
    let found = scoped.read(move |view| {
        (view.repositories_of_secret(&name), view.default_target_of_secret(&name), view.has_secret(&name))
    });
    let (mut repositories, default, is_set) = found.await?;
    if repositories.is_empty() && default.is_none() {
        return Ok(());
    }
    let old = present_value(scoped, secret).await;
    if old.as_deref() == Some(value) {
        return Ok(());
    }

    // A deploy may replace a target that has never worked, together with its credentials.
    if !next_targets.is_empty() {
        repositories.retain(|repository| repository.has_backups || next_targets.contains(&repository.target));
    }
    let targets = repositories.iter().map(|repository| &repository.target).chain(&default);
    let credentials = validate(secret, value, targets).map_err(|problem| {
        let cli = cli_for(scoped.namespace());
        problem.hint(format!("correct it; `{cli} secret create --replace --force {secret} FILE` stores it as it is"))
    })?;

    // Nothing is lost where the secret has no value, or where a target gets the same credentials as before.
    if !is_set {
        return Ok(());
    }
    if let Some(old) = old.and_then(|old| Credentials::parse(&old).ok()) {
        repositories.retain(|repository| !old.is_same_for(&credentials, &repository.target));
    }
    let used = repositories.iter().filter(|repository| repository.has_backups);
    let used: Vec<Target> = used.map(|repository| repository.target.clone()).collect();

    let credentials = &credentials;
    let trials = repositories
        .iter()
        .map(|repository| async move { (repository, attempt(scoped, repository, credentials).await) });
    let mut outcomes = stream::iter(trials.collect::<Vec<_>>()).buffered(TRIALS_MAX);
    while let Some((repository, outcome)) = outcomes.next().await {
        let location = &repository.location;
        let unknown = match outcome {
            Outcome::Opens => continue,
            Outcome::WrongPassword => return Err(wrong_password(scoped, secret, location)),
            Outcome::Absent if !repository.has_backups => continue,
            Outcome::Absent => format!("there is no repository at {location}"),
            // Credentials that have never worked must be easy to correct.
            Outcome::Unknown(_) if !used.contains(&repository.target) => continue,
            Outcome::Unknown(why) => why,
        };
        let message = format!("cannot confirm that the new value of secret {secret} opens its backups: {unknown}");
        return Err(Problem::new(ErrorCode::Conflict, message).at(PLACE_FORCE).hint(try_again(scoped, secret)));
    }
    Ok(())
}

fn wrong_password(scoped: &Scoped, secret: &str, location: &Target) -> Problem {
    let cli = cli_for(scoped.namespace());
    let message = format!("the new value of secret {secret} has the wrong password for the backups in {location}");
    let hint =
        format!("use the original file, or change the password with `{cli} backups rotate-password {secret} FILE`");
    Problem::new(ErrorCode::Conflict, message).at(PLACE_FORCE).hint(hint)
}

fn try_again(scoped: &Scoped, secret: &str) -> String {
    let cli = cli_for(scoped.namespace());
    format!("try again, or store it untried with `{cli} secret create --replace --force {secret} FILE`")
}

/// `None` if the secret is not set, or if this peer cannot decrypt it.
async fn present_value(scoped: &Scoped, secret: &str) -> Option<Vec<u8>> {
    scoped.secrets.read(qualify(scoped.namespace(), secret)).await.ok().flatten()
}

/// Parses a secret, and checks that it has what each target needs.
pub(super) fn validate<'a>(
    secret: &str,
    value: &[u8],
    targets: impl IntoIterator<Item = &'a Target>,
) -> Result<Credentials, Problem> {
    let invalid = |message: &str| Problem::invalid(format!("secret {secret} is invalid: {message}"));
    let credentials = Credentials::parse(value).map_err(|error| invalid(&error.message))?;
    for target in targets {
        credentials.check_files(target).map_err(|error| invalid(&format!("for {target}, {}", error.message)))?;
    }
    Ok(credentials)
}

async fn attempt(scoped: &Scoped, repository: &Repository, credentials: &Credentials) -> Outcome {
    let restic = match start(scoped, repository, credentials, false).await {
        Ok(Some(restic)) => restic,
        Ok(None) => return Outcome::Absent,
        Err(problem) => return Outcome::Unknown(problem.into_body().message),
    };
    match restic.probe().await {
        Ok(()) => Outcome::Opens,
        Err(error) if error.cause == Cause::WrongPassword => Outcome::WrongPassword,
        Err(error) if error.cause == Cause::NoRepository => Outcome::Absent,
        Err(error) => Outcome::Unknown(error.message),
    }
}

/// Starts restic for a repository. Returns `None` if that is already known to be absent.
pub(super) async fn start(
    scoped: &Scoped,
    repository: &Repository,
    credentials: &Credentials,
    writes: bool,
) -> Result<Option<Restic>, Problem> {
    let asked = repository.clone();
    let machine = scoped.read(move |view| {
        // A directory may exist only on the machine that wrote to it.
        view.restic_machine((&asked.target, &asked.location), asked.machine.as_deref(), false)
    });
    let machine = machine.await?.map_err(|message| Problem::new(ErrorCode::Denied, message))?;
    if machine.0 == scoped.me && is_absent(&repository.location).await {
        return Ok(None);
    }

    let plan = Plan {
        machine,
        repository: &repository.location,
        credentials,
        read_only: !writes,
        // Only a task can tell that another machine lacks a repository, and it needs the directory to start.
        creates_directory: !repository.has_backups,
    };
    let pool = if writes { &scoped.backups.writers } else { &scoped.backups.readers };
    let permit = pool.take(scoped.namespace()).await;
    plan.start(scoped, None, permit).await.map(Some)
}
