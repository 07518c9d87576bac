//! `rialto simulate`: simulates a change on a copy of the ledger and prints the outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rialto_client::Client;
use rialto_foresee::{Forecast, ForeseeError, Move, NewMachines, SITE_PREFIX, WhatIf, foresee_watched, in_namespace};
use rialto_protocol::view::snapshot::Snapshot;

use super::deploy::file;
use super::{explain, plan};
use crate::args::Foresee;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::{human, table};

/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub async fn foresee(client: &Client, out: Output, foresee: Foresee) -> Result<(), Failure> {
    let mut questions = questions(foresee)?;
    for (app, spec) in &mut questions.deploy {
        let remarks = plan::name_images(client, app, spec, false).await?;
        remarks.iter().for_each(|remark| report(one_line(remark)));
        if let Some(namespace) = client.selected_namespace() {
            *app = in_namespace(namespace, app);
        }
    }
    let snapshot = client.ledger().await?;
    let began = Instant::now();
    let outlook = watched(snapshot, questions).await?.map_err(failure)?;
    let lived = human::seconds(outlook.simulated_ms / 1000);
    let machines = human::count((outlook.machines + outlook.added.len()) as u64, "machine");
    report(format!("simulated {lived} of {machines} in {}", time(began.elapsed())));
    outlook.remarks.iter().for_each(|remark| report(one_line(remark)));
    out.data(&outlook, || shown(&outlook))
}

/// Runs the simulation and reports its progress periodically.
async fn watched(snapshot: Snapshot, questions: WhatIf) -> Result<Result<Forecast, ForeseeError>, Failure> {
    let (machines, lived_ms) = (human::count(snapshot.live.len() as u64, "machine"), Arc::new(AtomicU64::new(0)));
    let lived = lived_ms.clone();
    let mut run = tokio::task::spawn_blocking(move || foresee_watched(&snapshot, &questions, lived));
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut run).await {
            Ok(done) => return done.map_err(|error| Failure::new(Exit::Failed, error.to_string())),
            Err(_) => {
                let lived = human::seconds(lived_ms.load(Ordering::Relaxed) / 1000);
                report(format!("simulated {lived} of {machines} so far"));
            }
        }
    }
}

fn questions(foresee: Foresee) -> Result<WhatIf, Failure> {
    let Foresee { mut lose, lose_site, deploy, add, like, seed } = foresee;
    lose.extend(lose_site.iter().map(|site| format!("{SITE_PREFIX}{site}")));
    if add.len() != like.len() {
        let message =
            format!("each --add N needs one --like MACHINE, but got {} --add and {} --like", add.len(), like.len());
        return Err(Failure::usage(message));
    }
    let add = add.into_iter().zip(like).map(|(count, like)| NewMachines { count: usize::from(count), like }).collect();
    let deploy = deploy.iter().map(|path| file::read_one(path)).collect::<Result<_, _>>()?;
    Ok(WhatIf { add, deploy, lose, seed })
}

fn failure(error: ForeseeError) -> Failure {
    let exit = match &error {
        ForeseeError::NoMachine(..) => Exit::NotFound,
        ForeseeError::NotInTime(..) | ForeseeError::Broken(_) => Exit::Failed,
        _ => Exit::Refused,
    };
    Failure::new(exit, error.to_string())
}

fn shown(outlook: &Forecast) -> String {
    let mut text = format!("{}\n", headline(outlook));
    if !outlook.under_way.is_empty() {
        let count = human::count(outlook.under_way.len() as u64, "task");
        text += &format!("\n{count} would move even without this change:\n{}", moves(outlook, &outlook.under_way));
    }
    if !outlook.moves.is_empty() {
        text += &format!("\n{}", moves(outlook, &outlook.moves));
    }
    for explained in &outlook.why {
        text.extend(explained.services.iter().map(|service| explain::service(&explained.app, service)));
    }
    text
}

/// Summarizes the scenario and its outcome in one sentence.
fn headline(outlook: &Forecast) -> String {
    let happens = [
        (&outlook.added, "joins", "join"),
        (&outlook.deployed, "is deployed", "are deployed"),
        (&outlook.lost, "is lost", "are lost"),
    ];
    let happens: Vec<String> = happens
        .iter()
        .filter(|(what, ..)| !what.is_empty())
        .map(|(what, one, many)| format!("{} {}", what.join(", "), if what.len() == 1 { one } else { many }))
        .collect();
    let moved = outlook.moves.iter().filter(|one| one.from.is_some() && one.to.is_some()).count();
    let started = outlook.moves.iter().filter(|one| one.from.is_none()).count();
    let ended = |one: &&Move| one.from.is_some() && one.to.is_none() && !outlook.waiting.contains(&one.task);
    let ended = outlook.moves.iter().filter(ended).count();
    let new = outlook.waiting.len() - outlook.waited_before.len();
    let parts = [
        (moved, "moves", "move"),
        (started, "starts", "start"),
        (ended, "stops", "stop"),
        (new, "stays pending", "stay pending"),
    ];
    let parts: Vec<String> = parts
        .iter()
        .filter(|(count, ..)| *count > 0)
        .map(|(count, one, many)| {
            format!("{} {}", human::count(*count as u64, "task"), if *count == 1 { one } else { many })
        })
        .collect();
    let parts = if parts.is_empty() { "no task moves".to_string() } else { parts.join(", ") };
    let settled = outlook.settled_ms.map(|ms| format!("; settled after {}", time(Duration::from_millis(ms))));
    let waited = match outlook.waited_before.len() {
        0 => String::new(),
        1 => "; 1 task was already pending".into(),
        count => format!("; {count} tasks were already pending"),
    };
    format!("if {}: {parts}{}{waited}", happens.join(" and "), settled.unwrap_or_default())
}

fn moves(outlook: &Forecast, moves: &[Move]) -> String {
    let cells = |one: &Move| {
        let to = match &one.to {
            Some(machine) => machine.clone(),
            None if outlook.waiting.contains(&one.task) => "waits".into(),
            None => "ends".into(),
        };
        vec![one.task.clone(), one.from.clone().unwrap_or_else(|| "-".into()), to]
    };
    table::table(&["TASK", "FROM", "TO"], &[], &moves.iter().map(cells).collect::<Vec<_>>())
}

/// Formats a duration: `0.8 s`, `12 s`, `2m`.
fn time(time: Duration) -> String {
    match time.as_secs() {
        0..10 => format!("{:.1} s", time.as_secs_f64()),
        10..120 => format!("{} s", time.as_secs()),
        more => human::seconds(more),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(task: &str, from: Option<&str>, to: Option<&str>) -> Move {
        Move { task: task.into(), from: from.map(Into::into), to: to.map(Into::into) }
    }

    #[test]
    fn an_outlook_is_a_sentence_and_a_table() {
        let outlook = Forecast {
            seed: 1,
            as_of: "2026-01-01T00:00:00Z".into(),
            machines: 3,
            lost: vec!["m3".into()],
            moves: vec![
                one("shop.db.1", Some("m3"), None),
                one("shop.web.2", Some("m3"), Some("m1")),
                one("shop.web.4", Some("m3"), Some("m2")),
            ],
            waiting: vec!["job.big.1".into(), "shop.db.1".into()],
            waited_before: vec!["job.big.1".into()],
            settled_ms: Some(4_630),
            ..Default::default()
        };
        insta::assert_snapshot!(shown(&outlook));
        let deploy = Forecast {
            lost: vec![],
            added: vec!["m1-like-1".into(), "m1-like-2".into()],
            deployed: vec!["shop".into()],
            moves: vec![one("shop.web.1", None, Some("m1-like-1"))],
            under_way: vec![one("old.web.1", Some("m2"), Some("m1"))],
            waiting: vec![],
            waited_before: vec![],
            settled_ms: Some(61_000),
            ..outlook.clone()
        };
        insta::assert_snapshot!(shown(&deploy));
        let nothing = Forecast { moves: vec![], waiting: vec![], waited_before: vec![], settled_ms: None, ..outlook };
        assert_eq!(shown(&nothing), "if m3 is lost: no task moves\n");
    }
}
