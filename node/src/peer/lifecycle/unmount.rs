//! Ends this machine's copies of block volumes at its shutdown, without blocking a primary on another machine.
//!
//! A primary can flush only if its in-sync copies answer, or the lock group removes them. When all machines shut down
//! together, a secondary that left at once would take both away, and the tasks' last writes would be lost.

use std::time::Duration;

use rialto_node_block::Copies;
use rialto_node_driver::handle::Handle;
use rialto_protocol::base::ids::{PeerId, VolumeId};
use rialto_protocol::model::copies::Role;
use rialto_protocol::model::register::Register;
use tokio::time::{Instant, sleep};

use super::service_manager::extend_timeout;

/// The time that a copy gets to flush its volume, and then to die of SIGKILL.
const UNMOUNT_MAX: Duration = Duration::from_secs(60);
/// How long the news of another machine's shutdown may take.
const GOSSIP_MAX: Duration = Duration::from_secs(2);
/// How long a secondary waits for the tasks of a primary that is shutting down.
const FOLLOW_MAX: Duration = Duration::from_secs(600);
/// How long this peer keeps its vote, so that a primary can remove the stopped copy.
const REMOVAL_MAX: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);

/// Call it after this machine's tasks have stopped.
pub async fn end_copies(me: PeerId, copies: &Copies, handle: &Handle) {
    if copies.volumes().is_empty() {
        return copies.stop_all().await;
    }
    extend_timeout(UNMOUNT_MAX * 2 + FOLLOW_MAX + REMOVAL_MAX);
    let began = Instant::now();
    // Two machines may each follow the other.
    copies.stop_primaries().await;
    let followed = loop {
        let followed = followed_registers(me, copies);
        let primaries: Vec<PeerId> = followed.iter().map(|(_, register)| register.primary).collect();
        let is_leaving = handle.view(move |view| primaries.iter().any(|peer| view.is_shutting_down(peer)));
        let patience = if is_leaving.await == Some(true) { FOLLOW_MAX } else { handle.wait_time(GOSSIP_MAX, 12) };
        if followed.is_empty() || began.elapsed() >= patience {
            break followed;
        }
        sleep(POLL).await;
    };
    copies.stop_all().await;
    let deadline = Instant::now() + handle.exchange_time(REMOVAL_MAX);
    while !followed.is_empty() && Instant::now() < deadline {
        let reports = handle.view(|view| view.copy_reports()).await.unwrap_or_default();
        let is_removed = |(volume, known): &(VolumeId, Register)| {
            let registers = reports.iter().filter(|(id, ..)| id == volume).flat_map(|(.., report)| &report.register);
            registers.filter(|newer| newer.version > known.version).any(|newer| !newer.in_sync.contains(&me))
        };
        if followed.iter().all(is_removed) {
            return;
        }
        sleep(POLL).await;
    }
}

/// The registers of the volumes whose primaries wait for this machine's copy.
fn followed_registers(me: PeerId, copies: &Copies) -> Vec<(VolumeId, Register)> {
    let followed = |volume: VolumeId| {
        let report = copies.report(volume).filter(|report| report.role == Role::Secondary)?;
        Some((volume, report.register.filter(|register| register.in_sync.contains(&me))?))
    };
    copies.volumes().into_iter().filter_map(followed).collect()
}
