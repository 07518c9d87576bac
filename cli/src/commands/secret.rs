//! `rialto secret`: sets, lists and removes secrets.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use rialto_client::Client;
use rialto_protocol::api::{ObjectKind, SecretRow};
use rialto_protocol::model::volume::SECRET_BYTES_MAX;

use super::in_use::Removal;
use crate::args::Secret;
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::table;

pub async fn secret(client: &Client, out: Output, secret: Secret) -> Result<(), Failure> {
    match secret {
        Secret::Set { name, file } => {
            let set = client.set_secret(&name, &read(&file)?).await?.data;
            report(match set.changed {
                true => format!("updated secret {name}"),
                false => format!("secret {name} is unchanged"),
            });
            out.data(&set, String::new)
        }
        Secret::Ls => {
            let secrets = client.secrets().await?.data.secrets;
            if secrets.is_empty() {
                report("no secrets yet; add one with `rialto secret create NAME`");
            }
            out.data(&secrets, || rows(&secrets))
        }
        Secret::Rm { names, yes } => {
            let mut removed = Vec::new();
            for name in names {
                Removal::of(ObjectKind::Secret, &name).confirm(client, yes).await?;
                removed.push(client.remove_secret(&name).await?.data);
                report(format!("removed secret {name}"));
            }
            out.data(&removed, String::new)
        }
    }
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

fn rows(secrets: &[SecretRow]) -> String {
    if secrets.is_empty() {
        return String::new();
    }
    let cells = |row: &SecretRow| vec![row.name.clone(), row.set_at.clone(), row.services.join(", ")];
    table::table(&["NAME", "SET", "SERVICES"], &[], &secrets.iter().map(cells).collect::<Vec<_>>())
}
