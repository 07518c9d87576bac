//! Reads the secrets that a Compose file refers to and stores them in the cluster with the app.

use std::path::Path;

use rialto_client::{Client, Error};
use rialto_operations::findings::PatchOptions;
use rialto_protocol::api::plan::{Change, Plan, plan};
use rialto_protocol::api::{Changed, ErrorCode, SecretBody, SecretDeployBody, listed};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::compose::ToSet;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::volume::Content;
use rialto_protocol::wire::PROTOCOL_POOL;
use rialto_recovery::secrets::SecretCheckBody;

use super::local_files::beside;
use crate::commands::secret;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};

/// The maximum size of a request that holds an app and its secrets. It has room for 8 MiB of secrets.
const REQUEST_BYTES_MAX: usize = 12 << 20;
/// A peer of protocol 3 may close the connection on a larger request.
const OLDER_BYTES_MAX: usize = 1_000_000;

/// The namespace-wide names and the values of the secrets to set before a deploy.
pub type Secrets = Vec<(String, Vec<u8>)>;

/// Reads each secret from the source that the Compose file specifies.
pub fn load(to_set: &ToSet, app: &str) -> Result<Secrets, Failure> {
    to_set.iter().map(|(name, content)| Ok((name.of(app), source(content)?))).collect()
}

/// Lets a checkout without the patch's `backup.env`, such as that of CI, deploy with the secret that the cluster has.
pub async fn keep_stored_password(client: &Client, to_set: &mut ToSet, app: &str) -> Result<(), Failure> {
    let secret = PatchOptions::secret();
    let is_absent = to_set.get(&secret).is_some_and(|file| source(file).is_err_and(|why| why.exit == Exit::NotFound));
    if is_absent && has_stored_password(client, app).await? {
        to_set.remove(&secret);
    }
    Ok(())
}

/// Whether the cluster has the secret of an app's patch.
pub async fn has_stored_password(client: &Client, app: &str) -> Result<bool, Failure> {
    let name = PatchOptions::secret().of(app);
    Ok(client.secrets().await?.data.secrets.iter().any(|row| row.name == name))
}

/// Like [`load`], for a plan, which needs no secret. Returns a note for each one that cannot be read.
pub fn load_available(to_set: &ToSet, app: &str) -> (Secrets, Vec<String>) {
    let (mut secrets, mut notes) = (Vec::new(), Vec::new());
    for (name, content) in to_set {
        match source(content) {
            Ok(bytes) => secrets.push((name.of(app), bytes)),
            Err(failure) => notes.push(format!("secret {} is not compared: {}", name.of(app), failure.message)),
        }
    }
    (secrets, notes)
}

/// The names of the secrets to which a deploy gives a new value. Those that a new app sets first are left out.
pub async fn updated(client: &Client, plan: &mut Plan, secrets: &Secrets) -> Result<Vec<String>, Failure> {
    let mut compared: Vec<_> = secrets.iter().collect();
    if plan.is_new && !compared.is_empty() {
        let present = client.secrets().await?.data.secrets;
        compared.retain(|(name, _)| present.iter().any(|row| row.name == *name));
    }

    let mut updated = Vec::new();
    for (name, bytes) in compared {
        match client.compare_secret(name, bytes).await {
            Ok(answer) if answer.data.changed => updated.push(name.clone()),
            Ok(_) => {}
            // A comparison confirms a guess, so a viewer may not make one. A peer of protocol 2 lacks the route.
            Err(error) if matches!(error.code(), Some(ErrorCode::Denied | ErrorCode::NotFound)) => {
                plan.notes.push(one_line(&format!("secret {name} is not compared: {error}")));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(updated)
}

/// Asks whether a deploy would be refused because of the secrets of its backups. Warnings are added to `notes`.
pub async fn backup_refusal(
    client: &Client,
    app: &str,
    spec: &AppSpec,
    secrets: &Secrets,
    notes: &mut Vec<String>,
) -> Result<Option<Failure>, Failure> {
    if secrets.is_empty() && spec.services.values().all(|service| service.unmounted_secrets().next().is_none()) {
        return Ok(None);
    }
    let mut body = SecretCheckBody::default();
    body.app = app.into();
    body.spec = spec.clone();
    body.secrets = secrets.iter().map(|(name, value)| (name.clone(), SecretBody::of(value))).collect();
    if serde_json::to_vec(&body).is_ok_and(|json| json.len() > OLDER_BYTES_MAX) {
        notes.push("the secrets are too large for a plan to try them on the backups".into());
        return Ok(None);
    }

    match client.check_backup_secrets(&body).await {
        Ok(answer) => notes.extend(answer.data.warnings.iter().map(|warning| one_line(warning))),
        // A viewer has been told that the plan is not checked. A peer of protocol 5 lacks the route.
        Err(error) if matches!(error.code(), Some(ErrorCode::Denied | ErrorCode::NotFound)) => {}
        Err(error @ Error::Refused(_)) => {
            let failure = Failure::from(error);
            return Ok(Some(Failure { message: format!("a deploy would be refused: {}", failure.message), ..failure }));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(None)
}

/// Adds the services that restart for a changed secret to the plan. `now` is the deployed spec.
pub async fn add_to_plan(
    client: &Client,
    plan: &mut Plan,
    (now, then): (&AppSpec, &AppSpec),
    updated: &[String],
) -> Result<(), Failure> {
    let mut files = now.services.values().flat_map(|service| &service.container.mounts.files);
    if !files.any(|file| matches!(file.content, Content::Sealed(_))) {
        return Ok(());
    }
    let outdated = match client.outdated_secrets(&plan.app).await {
        Ok(answer) => answer.data.outdated,
        Err(error) if error.code() == Some(ErrorCode::NotFound) => {
            let app = &plan.app;
            plan.notes.push(format!(
                "this peer's version does not roll out a changed secret; after changing one, run `rialto restart {app}`"
            ));
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    plan.add_changed_secrets(now, then, &outdated, updated);
    Ok(())
}

/// Refuses a deploy of some `services` that would restart others. `spec` has the deployed specs of the others, but a
/// peer of protocol 3 restarts every service whose secret has changed.
pub async fn protect_others(
    client: &Client,
    app: &str,
    spec: &AppSpec,
    secrets: &Secrets,
    services: &[String],
) -> Result<(), Failure> {
    if services.is_empty() || client.version().await?["protocol"].as_u64() >= Some(PROTOCOL_POOL.into()) {
        return Ok(());
    }
    let mut restarts = plan(app, Some(spec), spec);
    let updated = updated(client, &mut restarts, secrets).await?;
    add_to_plan(client, &mut restarts, (spec, spec), &updated).await?;
    refuse_others(&restarts, services)
}

fn refuse_others(restarts: &Plan, services: &[String]) -> Result<(), Failure> {
    let changed = restarts.services.iter().filter(|one| one.change == Change::Changed).map(|one| one.service.clone());
    let others: Vec<String> = changed.filter(|name| !services.contains(name)).collect();
    if others.is_empty() {
        return Ok(());
    }
    let message = format!("this peer's version would also restart {} for a changed secret", listed(others));
    Err(Failure::new(Exit::Refused, message).hint("name those services too, or use an upgraded peer"))
}

/// Stores the secrets and the spec. The deploy restarts the services whose secrets have changed. Unless
/// `services` is empty, it updates only those.
pub async fn deploy(
    client: &Client,
    app: &str,
    spec: &AppSpec,
    secrets: &Secrets,
    services: &[String],
    change: ChangeId,
) -> Result<Changed, Error> {
    let mut body = SecretDeployBody::default();
    (body.change, body.spec, body.services) = (change.hex(), spec.clone(), services.to_vec());
    body.secrets = secrets.iter().map(|(name, value)| (name.clone(), SecretBody::of(value))).collect();
    if !(secrets.is_empty() && services.is_empty()) && fits(client, &body).await? {
        match client.deploy_with_secrets(app, &body).await {
            // A peer of protocol 3 lacks the route.
            Err(error) if error.code() == Some(ErrorCode::NotFound) => {}
            answer => {
                let mut changed = answer?.data;
                changed.remarks.drain(..).for_each(report);
                return Ok(changed);
            }
        }
    }
    for (name, bytes) in secrets {
        if client.set_secret(name, bytes).await?.data.changed {
            report(format!("updated secret {name}"));
        }
    }
    let mut changed = client.deploy_as_planned(app, spec.clone(), change).await?.data;
    changed.remarks.drain(..).for_each(report);
    Ok(changed)
}

/// Whether the peer reads a body of this size.
async fn fits(client: &Client, body: &SecretDeployBody) -> Result<bool, Error> {
    Ok(match serde_json::to_vec(body).map_or(usize::MAX, |json| json.len()) {
        0..=OLDER_BYTES_MAX => true,
        bytes => {
            bytes <= REQUEST_BYTES_MAX && client.version().await?["protocol"].as_u64() >= Some(PROTOCOL_POOL.into())
        }
    })
}

/// Reads the value of a secret.
pub fn source(content: &Content) -> Result<Vec<u8>, Failure> {
    match content {
        Content::File(name) if name.starts_with("~/") => secret::read(&beside("", name)),
        Content::File(name) => secret::read(Path::new(name)),
        Content::Text(text) => Ok(text.clone().into_bytes()),
        Content::Variable(name) => {
            let failure =
                Failure::new(Exit::Refused, format!("cannot read a secret from the variable {name}: it is not set"));
            Err(failure.hint("set it in the shell, or in a .env file next to the Compose file"))
        }
        Content::Sealed(name) => Err(Failure::new(Exit::Refused, format!("secret {name:?} is already encrypted"))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn only_a_changed_secret_of_another_service_is_refused() {
        let text = "services: {web: {image: web}, db: {image: db, secrets: [key]}}\nsecrets: {key: {external: true}}";
        let spec = rialto_protocol::compose::parse(text, "compose.yaml").unwrap().spec;
        let mut restarts = plan("shop", Some(&spec), &spec);
        assert_eq!(refuse_others(&restarts, &["web".into()]), Ok(()));
        restarts.add_changed_secrets(&spec, &spec, &BTreeMap::new(), &["key".into()]);
        assert_eq!(refuse_others(&restarts, &["db".into()]), Ok(()));
        assert!(refuse_others(&restarts, &["web".into()]).unwrap_err().message.contains("also restart db"));
    }
}
