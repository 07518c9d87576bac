//! Tells the brain where this machine is in the network: its settings, its segments, which members have dialled it,
//! and which plain paths are silent.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rialto_node_mesh as mesh;
use rialto_node_mesh::Mesh;
use rialto_node_network::Network;
use rialto_node_runner::{Failure, Name, succeeded};
use rialto_protocol::Input;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::place::{PlaceFact, PlaceSettings, Proof, Segment, is_private};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, sleep};

use crate::config::Config;
use crate::machine::{self, Prefix};
use crate::peer::context::Context;

/// Interval between checks of the machine's interfaces.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between two reports of the callers.
const CALLERS_INTERVAL: Duration = Duration::from_millis(100);

/// Returns once the brain has the first report, and then follows the changes. Call it before the machine is described:
/// the brain recognises an upgraded machine by a description from an earlier run.
pub async fn start(
    cx: &Context,
    config: &Config,
    settings: PlaceSettings,
    mesh: &Mesh,
    network: Option<&Network>,
) -> Result<(), Failure> {
    let listen = SocketAddr::new(config.listen.ip(), mesh.listening().first().unwrap_or(&config.listen).port());
    let advertised: Vec<IpAddr> = config.advertise.iter().map(|advertised| advertised.ip).collect();
    let silent = network.map_or_else(|| watch::channel(BTreeSet::new()).1, Network::silent_paths);
    let mut place = Place { mesh: mesh.clone(), settings, listen, advertised, reported: None, routed: None, silent };
    place.report_segments(cx).await?;
    cx.flush().await?;
    cx.supervise(Name::Place, place, |cx, place| Box::pin(place.follow(cx)));
    Ok(())
}

struct Place {
    mesh: Mesh,
    settings: PlaceSettings,
    listen: SocketAddr,
    advertised: Vec<IpAddr>,
    reported: Option<Vec<Segment>>,
    /// The reported addresses on routed private networks.
    routed: Option<Vec<SocketAddr>>,
    silent: watch::Receiver<BTreeSet<PeerId>>,
}

impl Place {
    async fn follow(&mut self, cx: &Context) -> Result<(), Failure> {
        let mut callers = self.mesh.direct_callers();
        callers.mark_changed();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut flaps = super::flaps::Flaps::new();
        loop {
            tokio::select! {
                _ = checks.tick() => {
                    flaps.settle().await;
                    self.report_segments(cx).await?;
                }
                Ok(()) = callers.changed() => {
                    let called = PlaceFact::Called(callers.borrow_and_update().clone());
                    cx.send(Input::Place(Box::new(called))).await?;
                    sleep(CALLERS_INTERVAL).await;
                }
                Ok(()) = self.silent.changed() => {
                    let silent = PlaceFact::Silent(self.silent.borrow_and_update().clone());
                    cx.send(Input::Place(Box::new(silent))).await?;
                }
            }
            succeeded();
        }
    }

    async fn report_segments(&mut self, cx: &Context) -> Result<(), Failure> {
        let Self { settings, listen, advertised, reported, .. } = self;
        let current = segments(machine::prefixes(), *listen, advertised, reported.as_deref().unwrap_or_default());
        if reported.as_ref() != Some(&current) {
            let fact = PlaceFact::Configured {
                settings: settings.clone(),
                segments: current.clone(),
                port: listen.port(),
                has_loopback: listen.ip().is_unspecified(),
            };
            cx.send(Input::Place(Box::new(fact))).await?;
            *reported = Some(current);
        }
        let listened =
            machine::routed_addresses().into_iter().filter(|ip| listen.ip().is_unspecified() || *ip == listen.ip());
        let routed: Vec<SocketAddr> = listened.map(|ip| (ip, listen.port()).into()).collect();
        if self.routed.as_ref() != Some(&routed) {
            cx.send(Input::Place(Box::new(PlaceFact::Routed(routed.clone())))).await?;
            self.routed = Some(routed);
        }
        Ok(())
    }
}

/// Tells the mesh what an inviter must know in order to refuse this machine while older peers remain.
pub fn describe_joiner(config: &Config, encrypts_always: bool, mesh: &Mesh) {
    let addresses = machine::addresses(config, config.listen);
    let is_inside = |address: &String| address.parse().is_ok_and(|address: SocketAddr| is_private(address.ip()));
    mesh.describe_joiner(encrypts_always, addresses.iter().all(is_inside));
}

/// Finds out whether a member answers at an address.
pub async fn prove(mesh: &Mesh, peer: PeerId, address: SocketAddr, is_older: bool) -> Proof {
    let proof = if is_older { mesh.prove_older(peer, address).await } else { mesh.prove(peer, address).await };
    tracing::debug!(%peer, %address, ?proof, "dialled a member at one address");
    match proof {
        mesh::Proof::Answered => Proof::Answered,
        mesh::Proof::Absent => Proof::Absent,
        mesh::Proof::Unsure => Proof::Unsure,
    }
}

/// Chooses the segments on which the mesh listens, with one address each. An address of `before` stays while it exists.
fn segments(mut own: Vec<Prefix>, listen: SocketAddr, advertised: &[IpAddr], before: &[Segment]) -> Vec<Segment> {
    if listen.ip().is_loopback() {
        return vec![Segment::new(listen, 8)];
    }
    own.retain(|prefix| match listen.ip().is_unspecified() {
        true => {
            (listen.is_ipv6() || prefix.ip.is_ipv4()) && (!prefix.is_engine_bridge || advertised.contains(&prefix.ip))
        }
        false => prefix.ip == listen.ip(),
    });
    let is_new = |ip: IpAddr| before.iter().all(|segment| segment.address.ip() != ip);
    own.sort_by_key(|prefix| (!advertised.contains(&prefix.ip), prefix.ip.is_ipv6(), is_new(prefix.ip)));
    let mut segments: Vec<Segment> = Vec::new();
    for segment in own.into_iter().map(|prefix| Segment::new((prefix.ip, listen.port()).into(), prefix.bits)) {
        if !segments.iter().any(|other| other.overlaps(&segment)) {
            segments.push(segment);
        }
    }
    segments
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(listen: &str, advertised: &[&str], before: &[&str]) -> Vec<String> {
        let own = [
            ("fd00::5", 64, false),
            ("192.168.1.5", 24, false),
            ("192.168.1.6", 24, false),
            ("172.17.0.1", 16, true),
            ("10.0.0.5", 16, false),
        ];
        let own = own.map(|(ip, bits, is_engine_bridge)| Prefix { ip: ip.parse().unwrap(), bits, is_engine_bridge });
        let advertised: Vec<IpAddr> = advertised.iter().map(|ip| ip.parse().unwrap()).collect();
        let before: Vec<_> = before.iter().map(|address| Segment::new(address.parse().unwrap(), 24)).collect();
        let segments = segments(own.into(), listen.parse().unwrap(), &advertised, &before);
        segments.iter().map(|segment| segment.address.ip().to_string()).collect()
    }

    #[test]
    fn a_machine_publishes_one_address_for_each_segment_on_which_it_listens() {
        assert_eq!(chosen("0.0.0.0:1", &[], &[]), ["192.168.1.5", "10.0.0.5"]);
        assert_eq!(chosen("0.0.0.0:1", &["203.0.113.7"], &["192.168.1.6:1"]), ["192.168.1.6", "10.0.0.5"]);
        assert_eq!(chosen("[::]:1", &["172.17.0.1"], &[]), ["172.17.0.1", "192.168.1.5", "10.0.0.5", "fd00::5"]);
        assert_eq!(chosen("10.0.0.5:1", &[], &[]), ["10.0.0.5"]);
        assert_eq!(chosen("127.0.0.9:1", &[], &[]), ["127.0.0.9"]);
    }
}
