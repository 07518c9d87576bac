//! Stops the tasks of apps that no peer knows.
//!
//! A steward awards the tasks of a new app before its deploy is durable, which saves a disk write's delay. If that peer
//! then fails, the app is lost, and no steward would ever stop its tasks.

use std::collections::BTreeMap;

use super::Agent;
use crate::base::ids::{AppId, ClaimId};
use crate::brain::env::Env;
use crate::wire::StopReason;

/// How long an app must stay unknown on a machine that sees a majority, in ms. Anti-entropy needs far less.
const UNKNOWN_MS: u64 = 120_000;

/// This machine's live claims of unknown apps, each with the monotonic time since when, in ms.
#[derive(Debug, Default)]
pub(super) struct Orphans(BTreeMap<ClaimId, u64>);

impl Agent {
    pub(super) fn stop_orphans(&mut self, env: &mut Env) {
        let (now, members) = (env.cx.now().ms, env.peers.members());
        let before = std::mem::take(&mut self.orphans.0);
        if members.live_count() * 2 <= members.known_count() {
            return;
        }
        let live = self.bidder.claims.iter().filter(|(_, mine)| !mine.claim.state.has_ended());
        let unknown = live.filter(|(_, mine)| is_unknown(env, &mine.claim.task.app));
        self.orphans.0 = unknown.map(|(id, _)| (*id, before.get(id).copied().unwrap_or(now))).collect();
        let due = self.orphans.0.iter().filter(|(_, since_ms)| **since_ms + UNKNOWN_MS <= now);
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.stop_claim_because(env, id, StopReason::Unwanted, "the deploy of its app was lost");
        }
    }
}

/// A framework's journal is durable before its awards.
fn is_unknown(env: &Env, app: &AppId) -> bool {
    !app.is_framework()
        && env.state.documents().get(app).is_none()
        && env.state.index().changes_of(app).next().is_none()
}
