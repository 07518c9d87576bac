//! Joins the ledger's members with the task network's measurements, for `status`, `doctor`, the overview and the metrics.
//!
//! `checks` judges the result for `doctor`.

pub(super) mod checks;

use std::collections::BTreeMap;
use std::net::IpAddr;

use rialto_node_network::{PathHealth, PathKind, PathReport};
use rialto_protocol::api::{PathRow, PathStatus};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::PathEnd;

use crate::Api;
use crate::http::error::Problem;

/// The members, and the paths from this machine to the others.
pub(crate) struct Survey {
    me: PeerId,
    ends: BTreeMap<PeerId, PathEnd>,
    /// Sorted by name.
    paths: Vec<Path>,
}

/// The path to one member.
struct Path {
    end: PathEnd,
    status: PathStatus,
    /// The address that receives the packets of a plain path.
    plain_at: Option<IpAddr>,
    /// Whether the path is plain until the tunnel has answered.
    is_switching: bool,
}

impl Survey {
    /// Uses the results of the last probes, and sends nothing.
    pub(crate) async fn current(api: &Api) -> Result<Self, Problem> {
        Self::of(api, api.network.as_ref().map(|network| network.paths())).await
    }

    /// `reports` is `None` without a task network.
    pub(crate) async fn of(api: &Api, reports: Option<Vec<PathReport>>) -> Result<Self, Problem> {
        let ends = api.read_unconfined(|view| view.path_ends()).await?;
        let mut paths = Vec::new();
        if let Some(reports) = reports.filter(|_| ends.get(&api.me).is_some_and(|own| own.has_subnet)) {
            let reports: BTreeMap<PeerId, &PathReport> = reports.iter().map(|report| (report.peer, report)).collect();
            let others = ends.iter().filter(|(peer, end)| **peer != api.me && end.has_subnet);
            paths.extend(others.map(|(peer, end)| Path::new(end, reports.get(peer).copied(), &ends)));
            paths.sort_by(|one, other| one.end.name.cmp(&other.end.name));
        }
        Ok(Self { me: api.me, ends, paths })
    }

    /// The addresses of a home or an office behind NAT are not part of the machine list, so a user does not get them.
    pub(crate) fn rows(&self, has_addresses: bool) -> Vec<PathRow> {
        let row = |Path { end, status, .. }: &Path| {
            let mut row = PathRow::default();
            (row.machine, row.id, row.site) = (end.name.clone(), end.id.clone(), end.site.clone());
            row.path = status.clone();
            row.path.address.take_if(|_| !has_addresses);
            row
        };
        self.paths.iter().map(row).collect()
    }

    /// The sorted names of the relays that are up, if any of this machine's paths needs the tunnel.
    pub(crate) fn relays(&self) -> Vec<String> {
        let is_used = self.paths.iter().any(|path| path.status.encrypted || path.is_switching);
        let relays = self.ends.values().filter(|end| is_used && end.is_relay && !end.is_down);
        let mut names: Vec<String> = relays.map(|end| end.name.clone()).collect();
        names.sort();
        names
    }
}

impl Path {
    fn new(end: &PathEnd, report: Option<&PathReport>, ends: &BTreeMap<PeerId, PathEnd>) -> Self {
        // An undecided pair gets its route within seconds.
        let report = report.filter(|report| !end.is_down && report.kind != PathKind::Undecided);
        let tunnel = |is_tcp| Some(if is_tcp { "tcp" } else { "udp" });
        let (mut status, mut plain_at) = (PathStatus::default(), None);
        let (kind, transport) = match report.map(|report| report.kind) {
            Some(kind @ (PathKind::Route(at) | PathKind::Vxlan(at))) => {
                (plain_at, status.address) = (Some(at), Some(at.to_string()));
                ("direct", Some(if kind == PathKind::Route(at) { "ip" } else { "vxlan" }))
            }
            Some(PathKind::Direct { endpoint, is_tcp }) => {
                status.address = endpoint.map(|endpoint| endpoint.to_string());
                ("direct", tunnel(is_tcp))
            }
            Some(PathKind::Relayed { relay, is_tcp }) => {
                status.relay = Some(ends.get(&relay).map_or_else(|| relay.to_string(), |relay| relay.name.clone()));
                ("relayed", tunnel(is_tcp))
            }
            Some(PathKind::Unconnected | PathKind::Undecided) | None => ("none", None),
        };
        let state = match report.map(|report| report.health) {
            _ if end.is_down => "down",
            Some(PathHealth::Working) if transport.is_some() => "ok",
            Some(PathHealth::Silent) => "silent",
            _ => "untried",
        };
        (status.state, status.kind, status.transport) = (state.into(), kind.into(), transport.map(String::from));
        // The route in the kernel counts, which can lag behind the ledger.
        status.encrypted = if report.is_some() { plain_at.is_none() } else { end.is_encrypted };
        let round_trip = report.and_then(|report| report.round_trip).filter(|_| state == "ok");
        status.round_trip_ms = round_trip.map(|time| time.as_micros() as f64 / 1e3);
        Self { end: end.clone(), status, plain_at, is_switching: report.is_some_and(|report| report.is_switching) }
    }
}
