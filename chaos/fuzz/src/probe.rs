//! The probes with which two tunnels find a path.

use std::net::SocketAddr;
use std::ops::Range;

use rialto_paths::{Action, Hop, Id, Link, Local, Packet, Paths, Peer};

const PEER: Id = 2;
const SECOND: u64 = 1_000_000;
/// The size of a probe without addresses, in bytes.
const PROBE_BYTES_MIN: usize = 35;
/// The position of the sender's clock in a probe.
const CLOCK: Range<usize> = 25..33;

fn address(id: Id) -> SocketAddr {
    ([192, 0, 2, id as u8], 7400).into()
}

/// A machine that has just opened a session with [`PEER`].
fn connected() -> (Paths, Hop) {
    let (mut paths, hop) = (Paths::new(1), Hop { link: Link::Udp(address(PEER)), relayed: false });
    let local = Local { addresses: vec![address(1)], task_networks: vec![([10, 0, 0, 0].into(), 8)], forwards: true };
    let peer = Peer { id: PEER, addresses: vec![address(PEER)], encrypted: true, candidate: true, ..Peer::default() };
    paths.configure(local, vec![peer], SECOND);
    paths.send(PEER, SECOND);
    paths.received(PEER, hop, Packet::Response, SECOND);
    (paths, hop)
}

/// Runs the timers for some seconds. Returns the probes that the machine sends.
fn sent_probes(paths: &mut Paths) -> Vec<Vec<u8>> {
    let mut probes = Vec::new();
    for tenth in 20..60 {
        paths.tick(tenth * SECOND / 10);
        while let Some(action) = paths.action() {
            let Action::Probe { hop, payload, .. } = action else { continue };
            let is_task = matches!(hop.link, Link::Udp(SocketAddr::V4(to)) if to.ip().octets()[0] == 10);
            assert!(!is_task, "a probe goes to a task's address: {hop:?}");
            probes.push(payload);
        }
    }
    probes
}

pub fn check(payload: &[u8]) -> bool {
    let (mut paths, hop) = connected();
    let is_valid = paths.received(PEER, hop, Packet::Probe(payload), 2 * SECOND);
    assert!(!is_valid || payload.len() >= PROBE_BYTES_MIN);
    for mut probe in sent_probes(&mut paths) {
        // An answer repeats the probe's clock, which its receiver rejects if it lies in the future.
        probe[CLOCK].fill(0);
        assert!(connected().0.received(PEER, hop, Packet::Probe(&probe), 2 * SECOND), "it sent a malformed probe");
    }
    is_valid
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut probes = sent_probes(&mut connected().0);
    probes.truncate(8);
    probes
}
