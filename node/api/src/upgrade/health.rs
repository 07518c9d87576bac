//! Observes what works on this machine.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_operations::upgrade::{Health, Stage, UpgradeStatus};
use rialto_protocol::api::Envelope;
use rialto_protocol::base::ids::PeerId;
use tokio::time::timeout;

use crate::Api;
use crate::http::forward;

/// The number of other machines that are asked for this machine's report, and their time to respond on a LAN.
const WITNESSES_MAX: usize = 3;
const WITNESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns this machine's health, and whether it is the only one that is up. It has reported `stage` for `upgrade`.
pub async fn observe(api: &Api, upgrade: &str, stage: Stage) -> Option<(Health, bool)> {
    let me = api.me;
    let state = api.handle.watch(move |brain, now| {
        let view = brain.view(now);
        let is_up = |state: &str| !["suspect", "down", "left"].contains(&state);
        let others = view.machines().into_iter().filter(|row| !row.this && is_up(&row.state));
        let witnesses: Vec<PeerId> = others.filter_map(|row| PeerId::from_hex(&row.id)).take(WITNESSES_MAX).collect();
        (Health::read(&view, me, now.wall), witnesses)
    });
    let (mut health, witnesses) = state.await?;
    health.has_network = api.network.is_some();
    health.has_proxy = api.proxy.as_ref().is_none_or(|proxy| {
        let status = proxy.status().borrow().clone();
        status.is_known && status.trouble.is_none()
    });
    health.has_lock_replica = api.locks.is_some();
    health.has_quorum = api.locks.as_ref().is_some_and(|locks| locks.told().leader != 0);
    let mut answers: FuturesUnordered<_> =
        witnesses.iter().map(|peer| has_report(api, *peer, upgrade, stage)).collect();
    while !health.is_heard
        && let Some(answer) = answers.next().await
    {
        health.is_heard = answer;
    }
    Some((health, witnesses.is_empty()))
}

async fn has_report(api: &Api, witness: PeerId, upgrade: &str, stage: Stage) -> bool {
    let read = forward::read::<Envelope<UpgradeStatus>>(&*api.peers, witness, "/v1/upgrade".into());
    let Ok(Ok(Envelope { data, .. })) = timeout(api.handle.exchange_time(WITNESS_TIMEOUT), read).await else {
        return false;
    };
    let me = api.me.hex();
    data.id.as_deref() == Some(upgrade) && data.machines.iter().any(|row| row.id == me && row.stage == stage.name())
}
