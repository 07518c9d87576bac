//! `rialto backups rotate-password`: changes the password of the repositories that use a secret.

use rialto_client::{Client, Error};
use rialto_recovery::api::RecoveryLine;
use serde_json::json;

use super::secret;
use crate::args::SecretValue;
use crate::exit::{Exit, Failure, is_unknown_route};
use crate::output::{Output, one_line, report};

pub async fn rotate(client: &Client, out: Output, value: SecretValue, force: bool) -> Result<(), Failure> {
    let SecretValue { name, file } = value;
    let mut lines = match client.rotate_password(&name, &secret::read(&file)?, force).await {
        Err(error) if is_unknown_route(&error) => {
            let failure = Failure::new(Exit::Refused, "this peer's version cannot rotate a password");
            return Err(failure.hint("upgrade rialtod on all machines"));
        }
        lines => lines?,
    };

    loop {
        match lines.next().await {
            Ok(Some(RecoveryLine::Note(note))) => report(one_line(&note)),
            Ok(Some(RecoveryLine::Failed(body))) => return Err(Error::Refused(body).into()),
            Ok(Some(RecoveryLine::Rotated { repositories })) => {
                report(format!("rotated the password in secret {name}; replace every other copy of the old file"));
                return out.data(&json!({ "secret": name, "repositories": repositories }), String::new);
            }
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => {
                let failure = Failure::new(Exit::Failed, "lost the connection to the peer");
                return Err(failure.hint("the backups are still readable; repeat the command to finish"));
            }
        }
    }
}
