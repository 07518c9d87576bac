//! Resets the TCP connections that a service address or a published port sent to a task that is gone.
//!
//! A task whose machine dies closes nothing, and its clients would wait for minutes or forever. Once the connection's
//! conntrack entry is deleted, the client's next segment gets a reset. A client that only waits for a response sends
//! nothing, so the peer provokes that segment.
//!
//! A task is gone when its claim has ended or its machine is down. A task that has only left the load balancing keeps
//! its connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, sendto, socket};
use rialto_data::model::Ranges;
use rialto_node_base::background::spawn_blocking;
use rialto_node_runner::{Failure, failed, joined, succeeded};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Network, conntrack, packets, translations};

/// The delay between a departure and the reset. It bounds the rate of conntrack dumps.
const DELAY: Duration = Duration::from_millis(500);
/// When the peer looks for tasks that left while it was not running. Its view of the cluster is complete by then.
const FIRST_CHECK_AFTER: Duration = Duration::from_secs(15);

/// Tracks the tasks that may have connections through this machine.
#[derive(Clone, Default)]
pub struct Departures(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The addresses of all tasks that exist.
    live: BTreeSet<Ipv4Addr>,
    /// The tasks that have been backends. Each token is cancelled when its task is gone.
    backends: BTreeMap<Ipv4Addr, CancellationToken>,
}

impl Departures {
    /// Records the tasks that exist, and those among them that receive new connections.
    pub fn update(&self, live: BTreeSet<Ipv4Addr>, backends: &BTreeSet<Ipv4Addr>) {
        let mut state = self.state();
        state.live = live;
        for address in backends {
            state.live.insert(*address);
            state.backends.entry(*address).or_default();
        }
        if state.backends.keys().any(|address| !state.live.contains(address)) {
            self.0.changed.notify_one();
        }
    }

    /// Returns a token that is cancelled when the task is gone.
    pub fn of(&self, address: Ipv4Addr) -> CancellationToken {
        self.state().backends.entry(address).or_default().clone()
    }

    /// Resets connections as tasks go. The first check also covers those that went during a restart.
    pub async fn reset_connections(&self, network: &Network) -> Result<(), Failure> {
        succeeded();
        let first_check = Instant::now() + FIRST_CHECK_AFTER;
        let mut has_checked = false;
        loop {
            let checks_all = tokio::select! {
                () = self.0.changed.notified() => false,
                () = sleep_until(first_check), if !has_checked => true,
            };
            has_checked |= checks_all;
            sleep(DELAY).await;
            let (gone, departures) = (self.take_gone(), self.clone());
            if gone.is_empty() && !checks_all {
                continue;
            }
            let network = network.clone();
            let work = move || {
                if !checks_all && !translations::may_have_flows(&network.0.names.table, &gone) {
                    return Ok(0);
                }
                reset(network.ranges(), |address| {
                    (checks_all || gone.contains(&address)) && !departures.state().live.contains(&address)
                })
            };
            match joined(spawn_blocking(work).await)? {
                Ok(0) => succeeded(),
                Ok(count) => {
                    tracing::debug!(count, "reset connections to tasks that are gone");
                    succeeded();
                }
                Err(error) => failed(format!("cannot reset the connections to tasks that are gone: {error}")),
            }
        }
    }

    /// Removes the backends that no longer exist, and ends their proxied connections.
    fn take_gone(&self) -> BTreeSet<Ipv4Addr> {
        let mut state = self.state();
        let gone: BTreeSet<Ipv4Addr> = state.backends.keys().filter(|one| !state.live.contains(one)).copied().collect();
        gone.iter().filter_map(|address| state.backends.remove(address)).for_each(|token| token.cancel());
        gone
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the number of clients that were waiting for a task that is gone.
fn reset(range: Ranges, is_gone: impl Fn(Ipv4Addr) -> bool) -> io::Result<usize> {
    let waiting = conntrack::forget_connections(range, is_gone)?;
    if waiting.is_empty() {
        return Ok(0);
    }
    let raw = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw)?;
    for (client, server) in &waiting {
        let (packet, to) = (packets::stray_ack(*server, *client), SockaddrIn::from(SocketAddrV4::new(*client.ip(), 0)));
        // The client may be gone too.
        let _ = sendto(raw.as_raw_fd(), &packet, &to, MsgFlags::MSG_DONTWAIT);
    }
    Ok(waiting.len())
}
