//! Observes what works on this machine.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_node_runner::{Failure, OrClosed};
use rialto_operations::upgrade::{Health, Stage, UpgradeStatus};
use rialto_protocol::api::Envelope;
use rialto_protocol::base::ids::PeerId;
use tokio::time::timeout;

use crate::Context;
use crate::http::forward;

/// The number of other machines that are asked for this machine's report, and their time to respond on a LAN.
const WITNESSES_MAX: usize = 3;
const WITNESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns this machine's health, and whether it is the only one that is up. It has reported `stage` for `upgrade`.
pub async fn observe(context: &Context, upgrade: &str, stage: Stage) -> Result<(Health, bool), Failure> {
    let me = context.me;
    let state = context.handle.watch(move |brain, now| {
        let view = brain.view(now);
        let is_up = |state: &str| !["suspect", "down", "left"].contains(&state);
        let others = view.machines().into_iter().filter(|row| !row.this && is_up(&row.state));
        let witnesses: Vec<PeerId> = others.filter_map(|row| PeerId::from_hex(&row.id)).take(WITNESSES_MAX).collect();
        (Health::read(&view, me, now.wall), witnesses)
    });
    let (mut health, witnesses) = state.await.or_closed()?;
    health.has_network = context.has_network;
    health.has_proxy = context.proxy.as_ref().is_none_or(|proxy| {
        let status = proxy.status().borrow().clone();
        status.is_known && status.trouble.is_none()
    });
    health.has_lock_replica = context.locks.is_some();
    health.has_quorum = context.locks.as_ref().is_some_and(|locks| locks.told().leader != 0);
    let mut answers: FuturesUnordered<_> =
        witnesses.iter().map(|peer| has_report(context, *peer, upgrade, stage)).collect();
    while !health.is_heard
        && let Some(answer) = answers.next().await
    {
        health.is_heard = answer;
    }
    Ok((health, witnesses.is_empty()))
}

async fn has_report(context: &Context, witness: PeerId, upgrade: &str, stage: Stage) -> bool {
    let read = forward::read::<Envelope<UpgradeStatus>>(&*context.peers, witness, "/v1/upgrade".into());
    let Ok(Ok(Envelope { data, .. })) = timeout(context.handle.exchange_time(WITNESS_TIMEOUT), read).await else {
        return false;
    };
    let me = context.me.hex();
    data.id.as_deref() == Some(upgrade) && data.machines.iter().any(|row| row.id == me && row.stage == stage.name())
}
