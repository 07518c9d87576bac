//! `rialto machine rm`: removes a machine, and offers to keep the tokens that it signed.

use std::collections::BTreeSet;

use rialto_client::{Client, Error};
use rialto_protocol::api::{Dependents, ErrorCode, ObjectKind, listed};
use serde_json::Value;

use crate::commands::in_use::Removal;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::{human, prompt};

pub struct Options {
    pub force: bool,
    pub last: Option<u64>,
    pub keep_tokens: bool,
    pub yes: bool,
}

pub async fn rm(client: &Client, out: Output, machine: &str, options: Options) -> Result<(), Failure> {
    let Options { force, last, mut keep_tokens, yes } = options;
    let removal = Removal { force: force || last.is_some(), ..Removal::of(ObjectKind::Machine, machine) };
    let found = match keep_tokens {
        true => dependents_keeping_tokens(client, machine, force).await?,
        false => removal.dependents(client).await?,
    };
    removal.confirm_with(&found, yes)?;

    // The tokens of a stolen key cannot be kept.
    if let Some(count) = found.keepable_tokens
        && last.is_none()
        && !yes
        && prompt::is_interactive()
    {
        let tokens = human::count(u64::from(count), "token");
        keep_tokens = prompt::ask(&format!("keep the {tokens} that {machine} has signed?"))?;

        // A user who answers "no" may mean to cancel, and a token that has ended does not come back.
        prompt::confirm(&format!("remove machine {machine} and end the {tokens}?"), keep_tokens)?;
    }

    let removed = match keep_tokens {
        true => client.remove_machine_keeping_tokens(machine, force).await?,
        false => client.remove_machine(machine, force, last).await?,
    };
    report(format!("removed {machine} from the cluster"));
    for id in removed["revoked"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        report(format!("revoked invitation {id}, which it joined with"));
    }
    if let Some(kept) = removed["kept_tokens"].as_array() {
        report(one_line(&kept_summary(kept)));
    }
    out.data(&removed, String::new)
}

async fn dependents_keeping_tokens(client: &Client, machine: &str, force: bool) -> Result<Dependents, Failure> {
    let is_older_peer = |error: &Error| {
        error.is_unknown_route()
            || (error.code() == Some(ErrorCode::Invalid) && error.to_string().contains("keep_tokens"))
    };
    match client.dependents_keeping_tokens(machine, force).await {
        Ok(answer) => Ok(answer.data),
        Err(error) if is_older_peer(&error) => {
            let failure = Failure::new(Exit::Refused, "this peer's version cannot keep a machine's tokens");
            Err(failure.hint("upgrade rialtod, or replace the tokens with `rialto token create`"))
        }
        Err(error) => Err(error.into()),
    }
}

fn kept_summary(kept: &[Value]) -> String {
    if kept.is_empty() {
        return "kept no tokens, because the cluster knows no valid one that it signed".into();
    }
    let users: BTreeSet<String> = kept.iter().filter_map(|row| row["user"].as_str()).map(Into::into).collect();
    format!("kept {} that it signed, for {}", human::count(kept.len() as u64, "token"), listed(users))
}
