//! Ends a drill that takes disk space or quota which the live app needs.
//!
//! The copy has the lowest priority, so other tasks preempt it. That frees neither its volumes nor any quota.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::{TaskFilter, View};
use tokio::time::sleep;

use crate::Shared;
use crate::app_backups::steps::conflict;
use crate::http::error::Problem;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A drill ends when only this fraction is left of the disk space that was free on one of its machines. Its volumes may
/// take half, and a restore needs a temporary copy too.
const FREE_PART_MIN: u64 = 8;

/// Watches one drill.
pub(super) struct Guard {
    api: Shared,
    start: Start,
}

/// What the drill has found at its start.
#[derive(Clone)]
struct Start {
    app: String,
    copy: String,
    /// In bytes.
    free_disks: BTreeMap<PeerId, u64>,
    /// The app's tasks that were already waiting for quota.
    held: BTreeSet<String>,
}

impl Guard {
    pub async fn new(api: &Shared, app: &str, copy: &str) -> Result<Self, Problem> {
        let app = app.to_string();
        let copy = copy.to_string();
        let start = api.read(move |view| {
            let members = view.live_members().into_iter();
            let free_disks = members.filter_map(|peer| Some((peer, view.free_disk_of(&peer)?))).collect();
            Start { held: held_by_quota(view, &app), app, copy, free_disks }
        });
        Ok(Self { api: api.clone(), start: start.await? })
    }

    /// Fails if the drill must end.
    pub async fn check(&self) -> Result<(), Problem> {
        let start = self.start.clone();
        self.api.read(move |view| start.check(view)).await?
    }

    /// Completes with the reason once the drill must end.
    pub async fn until_harm(&self) -> Problem {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Err(problem) = self.check().await {
                return problem;
            }
        }
    }
}

impl Start {
    fn check(&self, view: View<'_>) -> Result<(), Problem> {
        let ended = |reason: String| conflict(format!("it gave way to the live app, because {reason}"));
        if let Some(excess) = view.drill_disk_excess() {
            return Err(ended(excess).hint("a drill needs room for a second copy of the app's data"));
        }

        if let Some(task) = held_by_quota(view, &self.app).difference(&self.held).next() {
            let reason = format!("{task} waits for the namespace's quota");
            return Err(ended(reason).hint("a drill needs quota for one more replica of each service"));
        }

        let volumes = view.volumes_of_app(&self.copy);
        let of_volumes = volumes.iter().filter_map(|volume| Some(view.volume(volume, None).ok()?.owner));
        let of_tasks = view.claims(&self.copy).into_iter().map(|claim| claim.owner);
        for peer in of_volumes.chain(of_tasks) {
            if let Some((now, before)) = view.free_disk_of(&peer).zip(self.free_disks.get(&peer))
                && now < before / FREE_PART_MIN
            {
                return Err(ended(format!("the disk of {} is filling up", view.name_of(&peer))));
            }
        }
        Ok(())
    }
}

/// The tasks of an app that wait for a quota.
fn held_by_quota(view: View<'_>, app: &str) -> BTreeSet<String> {
    let mut rows = view.tasks(&TaskFilter { app: Some(app.into()), ..TaskFilter::default() });
    rows.retain(|row| row.state == "pending" && row.reason.as_ref().is_some_and(|reason| reason.contains("quota: ")));
    rows.into_iter().map(|row| row.task).collect()
}
