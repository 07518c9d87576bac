//! Answers a request for a drill with one that already runs on any machine, or waits until none does.
//!
//! It reads only the machines' reports, so it needs no connection to the peer that runs the drill.

use std::time::Duration;

use rialto_node_workers::drills::Turn;
use rialto_protocol::base::codec::encode;
use rialto_protocol::view::RunningDrill;
use rialto_recovery::api::{BackupPlace, DrillBody, LATEST, Source};
use rialto_recovery::readiness::timeout_ms;
use tokio::time::sleep;

use super::commands;
use crate::Shared;
use crate::app_backups::Audience;
use crate::app_backups::plan::Plan;
use crate::app_backups::steps::conflict;
use crate::http::error::Problem;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How a request for a drill proceeds.
pub(super) enum Admission {
    /// No other drill runs, and the request may start its own.
    Turn(Turn),
    /// The outcome of a drill that has tested the same.
    Followed(Result<u64, Problem>),
}

pub(super) async fn admit(
    api: &Shared,
    app: &str,
    source: &Source,
    body: &DrillBody,
    audience: &Audience,
) -> Result<Admission, Problem> {
    loop {
        let turn = api.context.drills.turn_of(api.namespace(), app);
        let asked = app.to_string();
        let mut running = api.read(move |view| view.running_drills(&asked)).await?;
        if let Some(turn) = turn {
            // Nothing else has this peer's turn, so its own report is from before a restart.
            running.retain(|drill| drill.peer != api.me);
            if running.is_empty() {
                return Ok(Admission::Turn(turn));
            }
        }

        // Without a report, this peer's other drill is about to begin or has just ended.
        let Some(drill) = running.pop() else {
            sleep(POLL_INTERVAL).await;
            continue;
        };

        let plan = Plan::new(api, app, source.clone(), None, BackupPlace::default()).await?;
        let is_same = drill.subject == Some(subject(api, &plan, body).await?);
        let machine = &drill.machine;
        let note = match is_same {
            true => format!("following the same drill, which already runs on {machine}; its output is not shown"),
            false => format!("waiting for the drill on {machine}, which tests other backups, settings or commands"),
        };
        audience.note(note).await;

        // A drill that was cancelled, or whose machine is down, has no result.
        if let Some(result) = result_of(api, app, drill).await?
            && is_same
        {
            return Ok(Admission::Followed(result.map_err(conflict)));
        }
    }
}

/// Waits until a drill no longer runs, and returns its recorded result.
async fn result_of(api: &Shared, app: &str, drill: RunningDrill) -> Result<Option<Result<u64, String>>, Problem> {
    loop {
        let app = app.to_string();
        let drill = drill.clone();
        let state = api.read(move |view| (view.running_drills(&app).contains(&drill), view.drill_result(&app, &drill)));
        if let (false, result) = state.await? {
            return Ok(result);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A hash of all that decides a drill's result. Two drills with the same one can stand in for each other.
pub(super) async fn subject(api: &Shared, plan: &Plan, body: &DrillBody) -> Result<String, Problem> {
    let dumps = plan.dumps.iter().map(|volume| (volume.clone(), LATEST.to_string()));
    let chosen: Vec<(String, String)> = plan.volumes.clone().into_iter().chain(dumps).collect();
    let backups = api.read(move |view| {
        let mut backups = Vec::new();
        for (volume, id) in chosen {
            let source = view.backup_source(&volume);
            let place = source.as_ref().map(|source| (source.repository.to_string(), source.secret.clone()));
            // `latest` stands for another backup as soon as one more is stored.
            let id = if id == LATEST { source.and_then(|source| source.last).map(|(id, _)| id) } else { Some(id) };
            backups.push((volume, place, id));
        }
        backups
    });
    let backups = backups.await?;

    let timeout_ms = body.timeout_ms.unwrap_or_else(|| timeout_ms(&plan.spec));
    let tested = (&plan.from, backups, &plan.spec, commands(&plan.spec, body), timeout_ms);
    Ok(blake3::hash(&encode(&tested)).to_hex().to_string())
}
