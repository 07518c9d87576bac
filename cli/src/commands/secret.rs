//! `rialto secret`: sets, lists and removes secrets.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use rialto_client::Client;
use rialto_protocol::api::{ObjectKind, SecretChange, SecretRow};
use rialto_protocol::model::volume::SECRET_BYTES_MAX;

use super::in_use::Removal;
use crate::args::{Secret, SecretValue};
use crate::exit::{Exit, Failure};
use crate::listing::{self, Listing};
use crate::output::{Output, one_line, report};
use crate::{human, name};

const CREATED: &str = "created";

pub async fn secret(client: &Client, out: Output, secret: Secret) -> Result<(), Failure> {
    match secret {
        Secret::Create { value, replace, force } => {
            let exists = client.secrets().await?.data.secrets.iter().any(|row| row.name == value.name);
            // The old value may be the only key to a backup.
            if exists && !replace {
                // `rialto rm --volumes` keeps the password of backups, and scripts store it again before a restore.
                if is_of_removed_app(client, &value.name).await? {
                    let compared = client.compare_secret(&value.name, &read(&value.file)?).await?.data;
                    if !compared.changed {
                        report(format!("secret {} is unchanged", value.name));
                        return out.data(&compared, String::new);
                    }
                }
                let failure = Failure::new(Exit::Refused, format!("secret {} already exists", value.name));
                return Err(failure.hint("add --replace to overwrite its value, which cannot be undone"));
            }
            store(client, out, value, force, if exists { "updated" } else { CREATED }).await
        }
        Secret::Set { value, force } => store(client, out, value, force, "updated").await,
        Secret::Ls { all_namespaces } => list(client, out, all_namespaces).await,
        Secret::Rm { names, yes, force } => {
            let mut removed = Vec::new();
            for name in names {
                Removal::of(ObjectKind::Secret, &name).confirm(client, yes).await?;
                let answer = match force {
                    true => client.force_remove_secret(&name).await?,
                    false => client.remove_secret(&name).await?,
                };
                removed.push(answer.data);
                report(format!("removed secret {name}"));
            }
            out.data(&removed, String::new)
        }
    }
}

/// Whether a secret belongs to an app that is gone, and still opens backups.
async fn is_of_removed_app(client: &Client, name: &str) -> Result<bool, Failure> {
    let Some((app, _)) = name.split_once('/') else { return Ok(false) };
    if super::deploy::deployed_spec(client, app).await?.is_some() {
        return Ok(false);
    }
    let users = client.dependents(ObjectKind::Secret, name, None, false).await;
    Ok(users.is_ok_and(|answer| !answer.data.dependents.is_empty()))
}

async fn store(client: &Client, out: Output, value: SecretValue, force: bool, done: &str) -> Result<(), Failure> {
    let SecretValue { name, file } = value;
    let bytes = read(&file)?;
    let SecretChange { set, remarks, .. } = client.change_secret(&name, &bytes, force).await?.data;
    report(match set.changed {
        true => format!("{done} secret {name}"),
        false => format!("secret {name} is unchanged"),
    });

    match remarks {
        Some(remarks) => remarks.iter().for_each(|remark| report(one_line(remark))),
        None if set.changed && done != CREATED => {
            report("running tasks keep the old value until `rialto restart APP`; this peer cannot list them");
        }
        None => {}
    }
    out.data(&set, String::new)
}

/// Reads a secret from a file, or from stdin for `-`.
pub fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    let shown = if file == Path::new("-") { "stdin".into() } else { file.display().to_string() };
    let wrong = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Failure::new(Exit::NotFound, format!("{shown}: no such file")),
        _ => Failure::new(Exit::Failed, format!("{shown}: {error}")),
    };
    let mut bytes = Vec::new();
    // Read one byte past the limit to detect an oversized secret.
    let most = SECRET_BYTES_MAX as u64 + 1;
    match file == Path::new("-") {
        true if io::stdin().is_terminal() => {
            let failure = Failure::usage("expected the secret on stdin, but stdin is a terminal");
            return Err(failure.hint("specify a file, or pipe the secret in"));
        }
        true => io::stdin().lock().take(most).read_to_end(&mut bytes).map_err(wrong)?,
        false => File::open(file).map_err(wrong)?.take(most).read_to_end(&mut bytes).map_err(wrong)?,
    };
    match bytes.len() {
        0 => Err(Failure::new(Exit::Refused, format!("{shown}: the secret is empty"))),
        length if length > SECRET_BYTES_MAX => {
            Err(Failure::new(Exit::Refused, format!("{shown}: the secret is larger than {SECRET_BYTES_MAX} bytes")))
        }
        _ => Ok(bytes),
    }
}

async fn list(client: &Client, out: Output, all_namespaces: bool) -> Result<(), Failure> {
    let cells = |row: &SecretRow| vec![row.name.clone(), human::time(&row.set_at), name::services(&row.services)];
    let mut listing = Listing::default();
    for (namespace, answer) in listing::query(client, all_namespaces, Client::secrets).await? {
        listing.add(namespace.as_deref(), answer.data.secrets, cells);
    }
    listing.print(out, &["NAME", "SET", "SERVICES"], &[], "no secrets yet; add one with `rialto secret create NAME`")
}
