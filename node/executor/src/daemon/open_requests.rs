//! Waits until a stopping task has no more connections from proxies.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::{Ranges, Subnet};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::socket_table::{self, ESTABLISHED};
use super::supervisor::Supervisor;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The receiver resolves when no proxy is connected to one of the `ports`, or when the task has ended.
pub fn watch(supervisor: &Arc<Supervisor>, claim: ClaimId, ports: Vec<u16>) -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    let (dir, ranges) = (supervisor.dir(claim), supervisor.config.network.as_ref().map(|network| network.ranges()));
    supervisor.job(async move {
        let is_open = || {
            let init = dir.read_shim_info().ok().and_then(|info| info.init);
            let sockets = init.map(socket_table::of).unwrap_or_default();
            sockets.iter().any(|socket| {
                socket.state == ESTABLISHED && ports.contains(&socket.port) && may_be_proxy(socket.remote, ranges)
            })
        };
        while is_open() {
            sleep(POLL_INTERVAL).await;
        }
        let _ = sender.send(());
    });
    receiver
}

/// Other tasks, sidecars and health checks keep their idle connections, so the stop cannot wait for them. A proxy connects
/// from an address of its machine, which may be the base or the gateway of the machine's subnet.
fn may_be_proxy(remote: IpAddr, ranges: Option<Ranges>) -> bool {
    match remote {
        _ if remote.is_loopback() => false,
        IpAddr::V4(address) if ranges.is_some_and(|ranges| ranges.contains(address)) => {
            [Subnet::of(address).base(), Subnet::of(address).gateway()].contains(&address)
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Range;

    use super::*;

    #[test]
    fn only_connections_from_machines_count() {
        for (remote, counts) in [("192.0.2.7", true), ("10.208.4.1", true), ("10.208.4.2", false), ("::1", false)] {
            assert_eq!(may_be_proxy(remote.parse().unwrap(), Some(Range::DEFAULT.into())), counts, "{remote}");
        }
    }
}
