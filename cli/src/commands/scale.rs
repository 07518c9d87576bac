//! `rialto scale`: sets replica counts.

use std::time::Duration;

use rialto_client::{Client, Wait, new_change};
use rialto_protocol::api::{TaskRow, has_ended};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::limits::REPLICAS_MAX;
use tokio::time::sleep;

use super::change::{Before, Submitted, unconfirmed};
use super::deadline::Deadline;
use super::deploy::deployed_spec;
use super::wait::{explained, long_poll, retry, warn_if_stuck};
use crate::args::Scale;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::name::Name;
use crate::output::{Output, report};

/// A larger service is not checked after its change, because the peer would list all of its tasks for that.
const CHECKED_MAX: u32 = 1_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A replica count for one service, or for every service of an app.
#[derive(Debug, PartialEq, Eq)]
struct ScaleRequest {
    app: String,
    service: Option<String>,
    replicas: u32,
}

/// With a deadline, waits for the new counts.
pub async fn scale(client: &Client, out: Output, scale: Scale, deadline: Option<&Deadline>) -> Result<(), Failure> {
    let requests = read(&scale.words)?;
    if requests.len() > 1 {
        for ScaleRequest { app, service, replicas } in &requests {
            check(client, app, service.as_deref(), *replicas).await?;
        }
    }
    let mut changes = Vec::new();
    let mut awaited = Vec::new();
    for ScaleRequest { app, service, replicas } in requests {
        let before = if deadline.is_some() { Before::read(client, &app).await } else { Before::default() };
        let mut wanted = if deadline.is_some() {
            deployed_spec(client, &app).await?.unwrap_or_default()
        } else {
            AppSpec::default()
        };
        for (_, spec) in wanted.services.iter_mut().filter(|(name, _)| service.as_ref().is_none_or(|one| one == *name))
        {
            spec.replicas = replicas;
        }

        let id = new_change();
        let answer = client.scale(&app, service.as_deref(), replicas, id).await;
        let changed = answer.map_err(|error| unconfirmed(error, id))?.data;
        let name = service.map_or_else(|| app.clone(), |service| format!("{app}.{service}"));
        let count = human::count(u64::from(replicas), "replica");
        report(if changed.changed { format!("{name}: {count}") } else { format!("{name} already has {count}") });
        changes.push(Submitted::announce(changed, id));
        if deadline.is_none() && (1..=CHECKED_MAX).contains(&replicas) {
            warn_if_stuck(client, &name).await;
        }
        awaited.push((name, replicas, before, wanted));
    }
    for (submitted, (whole, replicas, before, wanted)) in changes.iter_mut().zip(awaited) {
        let Some(deadline) = deadline else { break };
        submitted.wait(client, std::slice::from_ref(&whole), &before, deadline).await?;
        submitted.require_unreplaced(client, std::slice::from_ref(&whole), &wanted).await?;
        if replicas == 0 {
            let ended = long_poll(deadline.left(), async |at_most| client.wait(&whole, Wait::Finished, at_most).await);
            explained(client, &whole, Wait::Finished, ended).await?;
        } else {
            wait_until_surplus_has_stopped(client, &whole, replicas).await?;
        }
    }
    out.data(&changes, String::new)
}

/// The command's deadline ends this wait.
async fn wait_until_surplus_has_stopped(client: &Client, name: &str, replicas: u32) -> Result<(), Failure> {
    let is_surplus = |row: &TaskRow| row.slot.parse().is_ok_and(|slot: u32| slot > replicas);
    loop {
        let tasks = retry(async || client.tasks(Some(name), false).await).await?.data.tasks;
        if !tasks.iter().any(|row| is_surplus(row) && !has_ended(row) && !row.lost) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Fails if the peer would refuse to scale a service or an app. A command with several checks all before it scales one.
pub async fn check(client: &Client, app: &str, service: Option<&str>, replicas: u32) -> Result<(), Failure> {
    let found = client.app(app).await?.data;
    Name { service, ..Name::of(app) }.check(&found)?;
    found.spec.scale_fault(service, replicas).map_or(Ok(()), |fault| Err(Failure::new(Exit::Refused, fault)))
}

/// Parses `APP.SERVICE=N ...`, `APP.SERVICE N` or `APP SERVICE N`.
fn read(words: &[String]) -> Result<Vec<ScaleRequest>, Failure> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
        [name, count] if !name.contains('=') && !count.contains('=') => Ok(vec![parse_request(name, count)?]),
        [app, service, count] if words.iter().all(|word| !word.contains('=')) => {
            Ok(vec![parse_request(&format!("{app}.{service}"), count)?])
        }
        _ => words
            .iter()
            .map(|word| word.split_once('=').map_or_else(|| Err(bad(word)), |(name, n)| parse_request(name, n)))
            .collect(),
    }
}

fn parse_request(name: &str, count: &str) -> Result<ScaleRequest, Failure> {
    let replicas = count.parse().ok().filter(|count| *count <= REPLICAS_MAX);
    let replicas =
        replicas.ok_or_else(|| Failure::usage(format!("'{count}' is not a replica count from 0 to {REPLICAS_MAX}")))?;
    let (app, service) = match name.split_once('.') {
        Some((app, service)) => (app, Some(service.to_string())),
        None => (name, None),
    };
    if app.is_empty() || service.as_ref().is_some_and(|service| service.is_empty() || service.contains('.')) {
        return Err(bad(name));
    }
    Ok(ScaleRequest { app: app.into(), service, replicas })
}

fn bad(word: &str) -> Failure {
    Failure::usage(format!("'{word}' is not a service with a replica count")).hint("use `rialto scale APP.SERVICE=N`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_three_syntaxes_are_parsed() {
        let read = |line: &str| {
            let words: Vec<String> = line.split_whitespace().map(Into::into).collect();
            read(&words).map_err(|failure| failure.exit.code())
        };
        let web = |replicas| ScaleRequest { app: "shop".into(), service: Some("web".into()), replicas };
        for line in ["shop.web=3", "shop.web 3", "shop web 3"] {
            assert_eq!(read(line), Ok(vec![web(3)]), "{line}");
        }
        let all = ScaleRequest { app: "shop".into(), service: None, replicas: 2 };
        assert_eq!(read("shop.web=0 shop=2"), Ok(vec![web(0), all]));
        for line in [
            "shop",
            "shop.web",
            "shop.web=",
            "shop.web=-1",
            "shop.web=100001",
            "=3",
            "a.b.c=3",
            ".web=1",
            "shop web db 3",
            "shop.web=1 5",
            "shop. 3",
        ] {
            assert_eq!(read(line), Err(2), "{line}");
        }
    }
}
