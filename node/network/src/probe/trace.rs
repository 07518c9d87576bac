//! Follows the packets of a run through all nftables chains of this machine, and records which chains drop them.
//!
//! A table of the run sets `nftrace` on the packets, and the kernel then reports each verdict. The table belongs to an
//! `nft` process that ends with the peer, so the kernel removes it even after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{MsgFlags, NetlinkAddr, bind, recv, setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::plan::Plan;
use crate::nfnetlink::{self, BUFFER, attributes_of, find, kind, messages};
use crate::nft::Session;
use crate::path::VXLAN_PORT;

/// The message type and attributes from `linux/netfilter/nf_tables.h`.
const TRACE: u16 = kind(libc::NFNL_SUBSYS_NFTABLES, 17);
const TABLE: u16 = 1;
const CHAIN: u16 = 2;
const VERDICT: u16 = 5;
const VERDICT_CODE: u16 = 1;
const ID: u16 = 6;
const NETWORK_HEADER: u16 = 8;
const TRANSPORT_HEADER: u16 = 9;
const INPUT_LINK: u16 = 10;
const OUTPUT_LINK: u16 = 12;
const POLICY: u16 = 16;
/// The most reports that the kernel queues, in bytes, and the most datagrams to read at once.
const QUEUE_BYTES_MAX: usize = 4 << 20;
const READS_MAX: usize = 16 << 10;
/// The most packets whose way through a chain is followed at once, and the most drops that are recorded.
const PACKETS_MAX: usize = 1_024;
const DROPS_MAX: usize = 1_024;

/// What a machine has seen of a run's packets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Trace {
    /// The source ports of the attempts whose packets were here.
    pub(super) seen: BTreeSet<u16>,
    pub(super) drops: BTreeSet<Dropped>,
}

/// A packet that a chain has dropped or rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Dropped {
    /// The source port of its attempt, or `None` for a packet of VXLAN or of the tunnel.
    pub attempt: Option<u16>,
    pub is_udp: bool,
    /// The server's port, which is the source port of a reply.
    pub port: u16,
    pub is_reply: bool,
    /// Whether it had an incoming and an outgoing interface. A forwarded packet has both.
    pub is_incoming: bool,
    pub is_outgoing: bool,
    pub family: String,
    pub table: String,
    /// The chain at the hook, and the chain whose rule or policy decided.
    pub base_chain: String,
    pub chain: String,
    /// Whether the rules of `ufw` decided, or the policy after them.
    pub is_by_ufw: bool,
}

/// Collects a [`Trace`]. If the kernel or `nft` cannot trace, the result is empty.
pub(super) struct Tracer {
    table: String,
    nft: Session,
    reports: Option<AsyncFd<OwnedFd>>,
    reader: Reader,
}

impl Tracer {
    /// `tunnel_port` is present while the tunnel runs.
    pub async fn start(plan: &Plan, tunnel_port: Option<u16>) -> Self {
        let (table, ports, mut nft) = (format!("inet rialtop_{}", plan.run), plan.source_ports(), Session::default());
        let started = async {
            let reports = subscribe()?;
            nft.run(&script(&table, &ports, tunnel_port)).await.map(|()| reports)
        };
        let reports = started.await.inspect_err(|error| tracing::debug!(%error, "cannot trace a probe's packets")).ok();
        Self {
            table,
            nft,
            reports,
            reader: Reader { ports, tunnel_port, packets: BTreeMap::new(), trace: Trace::default() },
        }
    }

    /// Reads the kernel's reports until `work` completes.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let reading = async {
            if let Some(reports) = &self.reports {
                while let Ok(mut ready) = reports.readable().await {
                    ready.clear_ready();
                    self.reader.read(reports.get_ref());
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            done = work => done,
            never = reading => never,
        }
    }

    pub async fn finish(mut self) -> Trace {
        if let Some(reports) = &self.reports {
            self.reader.read(reports.get_ref());
            if let Err(error) = self.nft.run(&format!("delete table {}", self.table)).await {
                tracing::debug!(%error, "cannot remove the table that traces a probe's packets");
            }
        }
        self.reader.trace
    }
}

fn subscribe() -> io::Result<AsyncFd<OwnedFd>> {
    let socket = nfnetlink::open()?;
    setsockopt(&socket, sockopt::RcvBufForce, &QUEUE_BYTES_MAX)
        .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &QUEUE_BYTES_MAX))?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 1 << (libc::NFNLGRP_NFTRACE - 1)))?;
    // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?)
}

/// Returns the script for the table that marks packets before any other chain sees them. The rate limits bound the cost
/// on a machine whose other traffic matches too.
fn script(table: &str, ports: &RangeInclusive<u16>, tunnel_port: Option<u16>) -> String {
    let ports = format!("{}-{}", ports.start(), ports.end());
    let traced = |matched: String, rate: u32| {
        format!("{matched} limit rate {rate}/second burst {rate} packets meta nftrace set 1;")
    };
    let mut rules = vec![
        traced(format!("tcp sport {ports} tcp flags & syn == syn"), 500),
        traced(format!("tcp dport {ports} tcp flags & syn == syn"), 500),
        traced(format!("udp sport {ports}"), 50),
        traced(format!("udp dport {ports}"), 50),
        traced(format!("udp dport {VXLAN_PORT}"), 50),
    ];
    rules.extend(tunnel_port.map(|port| traced(format!("udp dport {port}"), 50)));
    let chain = |hook| format!("chain {hook} {{ type filter hook {hook} priority -500; {} }};", rules.join(" "));
    format!("add table {table} {{ flags owner; {} {} }}", chain("prerouting"), chain("output"))
}

struct Reader {
    ports: RangeInclusive<u16>,
    tunnel_port: Option<u16>,
    /// The packets that are passing a base chain, by their trace ID.
    packets: BTreeMap<Vec<u8>, Dropped>,
    trace: Trace,
}

impl Reader {
    fn read(&mut self, socket: &OwnedFd) {
        let mut buffer = vec![0; BUFFER];
        for _ in 0..READS_MAX {
            match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    for (_, body) in messages(&buffer[..length]).filter(|(kind, _)| *kind == TRACE) {
                        self.add(body);
                    }
                }
                // After an overflow of the queue, the remaining reports are still valid.
                Err(Errno::EINTR | Errno::ENOBUFS) => {}
                Err(_) => return,
            }
        }
    }

    /// Takes one report. Only the first report of each base chain has the packet's headers.
    fn add(&mut self, body: &[u8]) -> Option<()> {
        let attributes = attributes_of(body);
        let id = find(attributes, ID)?;
        if find(attributes, NETWORK_HEADER).is_some() {
            self.packets.remove(id);
            let packet = self.packet(*body.first()?, attributes)?;
            self.trace.seen.extend(packet.attempt);
            if self.packets.len() >= PACKETS_MAX {
                self.packets.clear();
            }
            self.packets.insert(id.to_vec(), packet);
        }
        let (packet, chain) = (self.packets.get_mut(id)?, text(attributes, CHAIN)?);
        let policy = find(attributes, POLICY);
        let code = policy.or_else(|| find(find(attributes, VERDICT)?, VERDICT_CODE))?;
        let is_ufw = chain.starts_with("ufw");
        if i32::from_be_bytes(*code.first_chunk()?) != libc::NF_DROP {
            packet.is_by_ufw |= is_ufw;
        } else if self.trace.drops.len() < DROPS_MAX {
            let is_by_ufw = is_ufw || packet.is_by_ufw && policy.is_some();
            self.trace.drops.insert(Dropped { chain, is_by_ufw, ..packet.clone() });
        }
        Some(())
    }

    /// Describes a packet that enters a base chain. Returns `None` if it belongs neither to the run nor to the tunnel.
    fn packet(&self, family: u8, attributes: &[u8]) -> Option<Dropped> {
        let network = find(attributes, NETWORK_HEADER)?;
        let protocol = i32::from(*network.get(if network.first()? >> 4 == 4 { 9 } else { 6 })?);
        let [a, b, c, d] = *find(attributes, TRANSPORT_HEADER)?.first_chunk()?;
        let (from, to, is_udp) =
            (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]), protocol == libc::IPPROTO_UDP);
        let (attempt, port, is_reply) = match (from, to) {
            _ if !is_udp && protocol != libc::IPPROTO_TCP => return None,
            _ if is_udp && (to == VXLAN_PORT || Some(to) == self.tunnel_port) => (None, to, false),
            _ if self.ports.contains(&from) => (Some(from), to, false),
            _ if self.ports.contains(&to) => (Some(to), from, true),
            _ => return None,
        };
        let family = match i32::from(family) {
            libc::AF_INET => "ip",
            libc::AF_INET6 => "ip6",
            libc::AF_BRIDGE => "bridge",
            _ => "inet",
        };
        Some(Dropped {
            attempt,
            is_udp,
            port,
            is_reply,
            is_incoming: find(attributes, INPUT_LINK).is_some(),
            is_outgoing: find(attributes, OUTPUT_LINK).is_some(),
            family: family.into(),
            table: text(attributes, TABLE)?,
            base_chain: text(attributes, CHAIN)?,
            ..Dropped::default()
        })
    }
}

fn text(attributes: &[u8], kind: u16) -> Option<String> {
    Some(String::from_utf8_lossy(find(attributes, kind)?.strip_suffix(b"\0")?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfnetlink::attribute;

    /// A report about a TCP packet. `ports` are present in the first report of a base chain.
    fn report(chain: &str, ports: Option<[u16; 2]>, verdict: Vec<u8>) -> Vec<u8> {
        let mut parts = vec![vec![libc::AF_INET as u8, 0, 0, 0], attribute(ID, &[1; 4]), verdict];
        parts.extend([attribute(TABLE, b"filter\0"), attribute(CHAIN, format!("{chain}\0").as_bytes())]);
        if let Some(ports) = ports {
            parts.push(attribute(NETWORK_HEADER, &[0x45, 0, 0, 0, 0, 0, 0, 0, 64, 6]));
            parts.extend([
                attribute(TRANSPORT_HEADER, &ports.map(u16::to_be_bytes).concat()),
                attribute(INPUT_LINK, &[0; 4]),
            ]);
        }
        parts.concat()
    }

    #[test]
    fn a_drop_names_its_attempt_and_its_chains() {
        let rule = |code: i32| attribute(VERDICT, &attribute(VERDICT_CODE, &code.to_be_bytes()));
        let (jump, policy) = (|| rule(-3), attribute(POLICY, &[0; 4]));
        let reports = [
            report("INPUT", Some([61_000, 7400]), jump()),
            report("ufw-before-input", None, rule(-1)),
            report("INPUT", None, policy),
            report("INPUT", Some([80, 61_001]), jump()),
            report("ufw-before-input", None, rule(-1)),
            report("own", None, rule(0)),
            report("INPUT", Some([61_002, 80]), rule(1)),
            // A packet of another program has the same trace ID.
            report("INPUT", Some([40_000, 22]), jump()),
            report("own", None, rule(0)),
        ];
        let mut reader =
            Reader { ports: 61_000..=61_511, tunnel_port: None, packets: BTreeMap::new(), trace: Trace::default() };
        for report in &reports {
            reader.add(report);
        }
        assert_eq!(reader.trace.seen, [61_000, 61_001, 61_002].into());
        let drops = reader.trace.drops.iter().map(|one| (one.port, one.is_reply, one.chain.as_str(), one.is_by_ufw));
        assert_eq!(drops.collect::<Vec<_>>(), [(7400, false, "INPUT", true), (80, true, "own", false)]);
        assert!(reader.trace.drops.iter().all(|one| one.base_chain == "INPUT" && one.is_incoming && !one.is_outgoing));
        for length in 0..reports[0].len() {
            reader.add(&reports[0][..length]);
        }
    }
}
