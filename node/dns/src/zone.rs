//! The `rialto.internal` zone: its names and their records.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use futures::future::BoxFuture;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, AAAA, NS, PTR, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use rialto_node_driver::handle::Handle;
use rialto_protocol::model::PortSpec;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::view::{Endpoint, Endpoints, View};

use super::task_names::{self, TaskLookup};
use super::{namespaces, reverse};

/// The TTL of positive and negative responses, in seconds.
const TTL: u32 = 1;
/// Maximum number of records per response. More would not fit in 64 KiB.
const RECORDS_MAX: usize = 500;
/// The reserved labels for machines, for the healthy tasks of a service, and for all its placed tasks.
const MACHINE: &str = "machine";
const TASKS: &str = "tasks";
const MEMBERS: &str = "members";

/// A parsed name in the zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZoneName {
    Apex,
    /// `machine`: the parent of all machine names.
    Machines,
    Machine(String),
    App(String),
    Service {
        app: String,
        service: String,
    },
    /// `tasks.SERVICE.APP`: the individual tasks of a service.
    Tasks {
        app: String,
        service: String,
    },
    /// `_NAME._PROTOCOL.SERVICE.APP`, or the same under `tasks.SERVICE.APP`: a port by its name in the app file.
    Port {
        app: String,
        service: String,
        port: String,
        protocol: String,
        each: bool,
    },
    /// The reverse-lookup name of an address (RFC 1035, 3.5).
    Reverse(IpAddr),
    /// `SLOT.SERVICE.APP`, or `members.SERVICE.APP` for all slots.
    Task {
        app: String,
        service: String,
        slot: String,
    },
    /// A name in the zone that cannot exist.
    Nothing,
}

/// The result of looking up a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The name does not exist.
    Nothing,
    /// The name exists but has no records.
    Empty,
    Address(IpAddr),
    /// The name in the zone that an address belongs to.
    Name(String),
    Endpoints(Endpoints),
}

/// The server's source of data. A lookup returns `None` if the peer is shutting down.
pub trait Directory: Send + Sync + 'static {
    /// Looks up a name in the default namespace.
    fn find(&self, place: ZoneName) -> BoxFuture<'_, Option<Lookup>>;

    /// Looks up a name in a namespace. By default, only the default namespace has names.
    fn find_in(&self, namespace: &str, place: ZoneName) -> BoxFuture<'_, Option<Lookup>> {
        if namespace == NAMESPACE { self.find(place) } else { Box::pin(async { Some(Lookup::Nothing) }) }
    }

    /// Looks up the name of an address in all namespaces.
    fn find_anywhere(&self, address: IpAddr) -> BoxFuture<'_, Option<Lookup>> {
        self.find(ZoneName::Reverse(address))
    }

    /// Looks up a lower-case name, given without the final dot, for the local task that has an address. By default,
    /// tasks have no names of their own.
    fn find_for(&self, _namespace: &str, _task: Ipv4Addr, _name: String) -> BoxFuture<'_, Option<TaskLookup>> {
        Box::pin(async { Some(TaskLookup::Common) })
    }
}

impl Directory for Handle {
    fn find(&self, place: ZoneName) -> BoxFuture<'_, Option<Lookup>> {
        self.find_in(NAMESPACE, place)
    }

    fn find_in(&self, namespace: &str, place: ZoneName) -> BoxFuture<'_, Option<Lookup>> {
        let namespace = namespace.to_owned();
        Box::pin(self.read(move |brain, now| find(brain.view(now).in_namespace(&namespace), &place)))
    }

    fn find_anywhere(&self, address: IpAddr) -> BoxFuture<'_, Option<Lookup>> {
        Box::pin(self.read(move |brain, now| match brain.view(now).whose_anywhere(address) {
            Some((name, None | Some(NAMESPACE))) => Lookup::Name(name),
            Some((name, Some(namespace))) => Lookup::Name(format!("{name}.{namespace}.{}", namespaces::LABEL)),
            None => Lookup::Nothing,
        }))
    }

    fn find_for(&self, namespace: &str, task: Ipv4Addr, name: String) -> BoxFuture<'_, Option<TaskLookup>> {
        let namespace = namespace.to_owned();
        Box::pin(self.read(move |brain, now| task_names::find(brain.view(now).in_namespace(&namespace), task, &name)))
    }
}

/// Looks up a name of the zone.
pub fn find(view: View<'_>, place: &ZoneName) -> Lookup {
    let there = |there: bool| if there { Lookup::Empty } else { Lookup::Nothing };
    // The name of a whole service leads to near tasks. The names below it list those of all sites.
    let is_whole = matches!(place, ZoneName::Service { .. } | ZoneName::Port { each: false, .. });
    let listed = |app: &str, service: &str| match is_whole {
        true => view.near_endpoints(app, service),
        false => view.endpoints(app, service),
    };
    match place {
        ZoneName::Apex | ZoneName::Machines => Lookup::Empty,
        ZoneName::Nothing => Lookup::Nothing,
        ZoneName::App(app) => there(view.services_of(app).is_some()),
        ZoneName::Service { app, service } | ZoneName::Tasks { app, service } => {
            let of_alias = || (!is_whole).then(|| view.resolve_in_app(app, &format!("{TASKS}.{service}")))?;
            let endpoints = listed(app, service).or_else(of_alias).or_else(|| view.resolve_in_app(app, service));
            endpoints.map_or(Lookup::Nothing, Lookup::Endpoints)
        }
        ZoneName::Port { app, service, port, protocol, .. } => match listed(app, service) {
            Some(mut all) => {
                all.ports.retain(|spec| spec.name.as_ref() == Some(port) && spec.protocol == *protocol);
                for task in &mut all.tasks {
                    task.ports.retain(|own| own.name.as_ref() == Some(port) && own.protocol == *protocol);
                }
                if all.ports.is_empty() && all.tasks.iter().all(|task| task.ports.is_empty()) {
                    Lookup::Nothing
                } else {
                    Lookup::Endpoints(all)
                }
            }
            None => Lookup::Nothing,
        },
        ZoneName::Reverse(address) => view.whose(*address).map_or(Lookup::Nothing, Lookup::Name),
        ZoneName::Task { app, service, slot } => match view.endpoints(app, service) {
            Some(mut all) => {
                all.tasks.retain(|task| task.slot == *slot);
                // A task keeps its own name while it does not serve.
                let found = if all.tasks.is_empty() { view.slot_endpoints(app, service, slot) } else { Some(all) };
                let members = || if slot == MEMBERS { view.member_endpoints(app, service) } else { None };
                found.or_else(members).map_or(Lookup::Nothing, Lookup::Endpoints)
            }
            None => Lookup::Nothing,
        },
        ZoneName::Machine(name) => match view.machine_address(name).and_then(|address| address.parse().ok()) {
            Some(address) => Lookup::Address(address),
            None => Lookup::Nothing,
        },
    }
}

/// The question of a query.
#[derive(Clone, Debug)]
pub struct Question {
    /// The name as the client wrote it. The response preserves its case.
    pub name: Name,
    pub kind: RecordType,
    pub class: DNSClass,
}

/// The response code and the record sections of a response.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    pub authority: Vec<Record>,
    pub additional: Vec<Record>,
}

/// The zone as this machine serves it.
pub struct Zone {
    /// `NAME.machine.rialto.internal`.
    server: Name,
    /// The namespace that the names of services and tasks in responses carry. `None` gives short names.
    namespace: Option<String>,
}

impl Zone {
    /// Creates the zone. If the machine's name is not a valid label, the server is named `ns`.
    pub fn new(machine: &str) -> Self {
        Self { server: machine_name(machine).unwrap_or_else(|| child(&["ns"]).unwrap_or_else(apex)), namespace: None }
    }

    /// This zone for responses to questions that name a namespace.
    pub fn naming(&self, namespace: String) -> Self {
        Self { server: self.server.clone(), namespace: Some(namespace) }
    }

    /// The full name of a service or a task.
    fn name_of<'a>(&'a self, short: impl IntoIterator<Item = &'a str>) -> Option<Name> {
        let namespace = self.namespace.iter().flat_map(|namespace| [namespace.as_str(), namespaces::LABEL]);
        child(&short.into_iter().chain(namespace).collect::<Vec<_>>())
    }

    /// Parses a question's name, or returns the code for a question that this zone does not serve.
    pub fn place(&self, question: &Question) -> Result<ZoneName, ResponseCode> {
        let ours = matches!(question.class, DNSClass::IN | DNSClass::ANY);
        if !ours || matches!(question.kind, RecordType::AXFR | RecordType::IXFR) {
            return Err(ResponseCode::Refused);
        }
        place(&question.name).ok_or(ResponseCode::Refused)
    }

    /// Builds the response. `offset` rotates multiple records, for round-robin load balancing.
    pub fn answer(&self, question: &Question, place: &ZoneName, found: Lookup, offset: usize) -> Answer {
        let asks = |kind| question.kind == kind || question.kind == RecordType::ANY;
        let own = |data| Record::from_rdata(question.name.clone(), TTL, data);
        let mut answer = Answer { code: ResponseCode::NoError, answers: vec![], authority: vec![], additional: vec![] };
        match found {
            Lookup::Nothing => answer.code = ResponseCode::NXDomain,
            Lookup::Empty => {}
            Lookup::Address(address) => answer.answers.extend(records_of(&question.name, [address], asks)),
            Lookup::Name(name) => {
                // Raw labels, because a host name may have underscores.
                if asks(RecordType::PTR)
                    && let Ok(name) =
                        Name::from_labels(name.split('.').chain(["rialto", "internal"]).map(str::as_bytes))
                {
                    answer.answers.push(own(RData::PTR(PTR(name))));
                }
            }
            Lookup::Endpoints(endpoints) => {
                let is_whole = matches!(place, ZoneName::Service { .. } | ZoneName::Port { each: false, .. });
                let whole = is_whole.then_some(endpoints.address).flatten();
                // A service without tasks has no address.
                let whole = whole.filter(|_| !endpoints.tasks.is_empty());
                let mut addresses: Vec<IpAddr> = match whole {
                    Some(address) => vec![address.into()],
                    None => addresses(&endpoints.tasks).into_iter().collect(),
                };
                rotate(&mut addresses, offset);
                // A port name has no address record; its SRV target is the service.
                let target = match place {
                    ZoneName::Port { app, service, .. } => self.name_of([service.as_str(), app.as_str()]),
                    _ => {
                        answer.answers.extend(records_of(&question.name, addresses, asks));
                        Some(question.name.clone())
                    }
                };
                if asks(RecordType::SRV) {
                    let (targets, additional) = match whole.zip(target).filter(|_| has_uniform_ports(&endpoints)) {
                        Some((address, target)) => whole_targets(&target, address, &endpoints.ports),
                        None => self.targets(&endpoints.tasks, offset),
                    };
                    answer.answers.extend(targets.into_iter().map(own));
                    answer.additional = additional;
                }
            }
        }
        if *place == ZoneName::Apex {
            if asks(RecordType::SOA) {
                answer.answers.push(own(self.soa()));
            }
            if asks(RecordType::NS) {
                answer.answers.push(own(RData::NS(NS(self.server.clone()))));
            }
        }
        if answer.answers.is_empty() {
            // The SOA record gives the TTL of a negative response (RFC 2308).
            answer.authority.push(Record::from_rdata(apex(), TTL, self.soa()));
        }
        answer
    }

    /// Returns an SRV record for each port of each task, and the address records of the targets. A target is the task's
    /// own name or its machine's.
    fn targets(&self, endpoints: &[Endpoint], offset: usize) -> (Vec<RData>, Vec<Record>) {
        let mut seen = BTreeSet::new();
        let mut targets = Vec::new();
        for endpoint in endpoints {
            let target =
                if endpoint.own { self.name_of(endpoint.task.rsplit('.')) } else { machine_name(&endpoint.machine) };
            let Some(target) = target else { continue };
            for port in &endpoint.ports {
                let number = if endpoint.own { port.container } else { port.host };
                if number > 0 && seen.insert((target.clone(), number)) {
                    targets.push((SRV::new(0, 1, number, target.clone()), &endpoint.address));
                }
            }
        }
        rotate(&mut targets, offset);
        let mut additional: Vec<Record> = Vec::new();
        let mut named = BTreeSet::new();
        for (target, address) in &targets {
            if let Some(address) = address.parse().ok().filter(|_| named.insert(target.target.clone())) {
                additional.extend(records_of(&target.target, [address], |_| true));
            }
        }
        (targets.into_iter().map(|(target, _)| RData::SRV(target)).collect(), additional)
    }

    fn soa(&self) -> RData {
        let contact = child(&["hostmaster"]).unwrap_or_else(apex);
        // The zone is never transferred, so the serial and the transfer timers are arbitrary.
        RData::SOA(SOA::new(self.server.clone(), contact, 1, 3600, 600, 86_400, TTL))
    }
}

/// Whether a name is under `rialto.internal`. Reverse-lookup names are not.
pub fn is_inside(name: &Name) -> bool {
    place(name).is_some_and(|place| !matches!(place, ZoneName::Reverse(_)))
}

/// `rialto.internal.`
pub fn apex() -> Name {
    Name::from_labels(["rialto", "internal"]).unwrap_or_else(|_| Name::root())
}

fn child(labels: &[&str]) -> Option<Name> {
    Name::from_labels(labels.iter().copied().chain(["rialto", "internal"])).ok()
}

fn machine_name(machine: &str) -> Option<Name> {
    child(&[machine, MACHINE])
}

/// Whether all tasks have the service's ports. Otherwise its virtual address, which leads to any task, is no SRV target.
fn has_uniform_ports(endpoints: &Endpoints) -> bool {
    let wanted: BTreeSet<u16> = endpoints.ports.iter().map(|port| port.container).filter(|port| *port > 0).collect();
    let is_alike = |task: &Endpoint| {
        let own: BTreeSet<u16> = task.ports.iter().map(|port| port.container).filter(|port| *port > 0).collect();
        own == wanted
    };
    endpoints.tasks.iter().all(is_alike)
}

/// Returns the SRV records of a service's ports at its virtual address.
fn whole_targets(name: &Name, address: Ipv4Addr, ports: &[PortSpec]) -> (Vec<RData>, Vec<Record>) {
    let numbers: BTreeSet<u16> = ports.iter().map(|port| port.container).filter(|number| *number > 0).collect();
    let targets: Vec<RData> =
        numbers.into_iter().map(|number| RData::SRV(SRV::new(0, 1, number, name.clone()))).collect();
    let additional = if targets.is_empty() { vec![] } else { records_of(name, [address.into()], |_| true) };
    (targets, additional)
}

/// Parses a name. Returns `None` if it is not in the zone.
pub fn place(name: &Name) -> Option<ZoneName> {
    let text = |label: &[u8]| String::from_utf8_lossy(label).to_ascii_lowercase();
    let labels: Vec<String> = name.iter().map(text).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    if let Some(address) = reverse::address(&labels) {
        return Some(ZoneName::Reverse(address));
    }
    Some(place_of(labels.strip_suffix(&["rialto", "internal"])?))
}

/// Parses the lower-case labels that precede `rialto.internal`.
pub fn place_of(inner: &[&str]) -> ZoneName {
    match inner {
        [] => ZoneName::Apex,
        [MACHINE] => ZoneName::Machines,
        [name, MACHINE] => ZoneName::Machine(name.to_string()),
        [_, _, MACHINE] => ZoneName::Nothing,
        [app] => ZoneName::App(app.to_string()),
        [service, app] => ZoneName::Service { app: app.to_string(), service: service.to_string() },
        [port, protocol, rest @ ..] if port.starts_with('_') => {
            let (each, service, app) = match rest {
                [TASKS, service, app] => (true, service, app),
                [service, app] => (false, service, app),
                _ => return ZoneName::Nothing,
            };
            let (Some(port), Some(protocol)) = (port.strip_prefix('_'), protocol.strip_prefix('_')) else {
                return ZoneName::Nothing;
            };
            let [app, service, port, protocol] = [*app, *service, port, protocol].map(str::to_string);
            ZoneName::Port { app, service, port, protocol, each }
        }
        [TASKS, service, app] => ZoneName::Tasks { app: app.to_string(), service: service.to_string() },
        [slot, service, app] => {
            ZoneName::Task { app: app.to_string(), service: service.to_string(), slot: slot.to_string() }
        }
        _ => ZoneName::Nothing,
    }
}

fn addresses(endpoints: &[Endpoint]) -> BTreeSet<IpAddr> {
    endpoints.iter().filter_map(|endpoint| endpoint.address.parse().ok()).collect()
}

fn records_of(
    name: &Name,
    addresses: impl IntoIterator<Item = IpAddr>,
    asks: impl Fn(RecordType) -> bool,
) -> Vec<Record> {
    let data = |address| match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    let records = addresses.into_iter().map(data).filter(|data| asks(data.record_type()));
    records.map(|data| Record::from_rdata(name.clone(), TTL, data)).collect()
}

fn rotate<T>(list: &mut Vec<T>, offset: usize) {
    if !list.is_empty() {
        let middle = offset % list.len();
        list.rotate_left(middle);
        list.truncate(RECORDS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::model::PortBinding;
    use std::str::FromStr;

    fn endpoint(machine: &str, address: &str, port: u16) -> Endpoint {
        let port = PortBinding { host: port, container: 80, protocol: "tcp".into(), ..Default::default() };
        let task = format!("shop.web.{}", port.host);
        let slot = port.host.to_string();
        Endpoint { task, slot, machine: machine.into(), address: address.into(), own: false, ports: vec![port] }
    }

    fn of(tasks: Vec<Endpoint>) -> Lookup {
        Lookup::Endpoints(Endpoints { tasks, ..Endpoints::default() })
    }

    fn ask(name: &str, kind: RecordType) -> Question {
        Question { name: Name::from_str(name).unwrap(), kind, class: DNSClass::IN }
    }

    fn answer(kind: RecordType, found: Lookup, offset: usize) -> Answer {
        let zone = Zone::new("m1");
        let question = ask("web.shop.rialto.internal.", kind);
        let place = zone.place(&question).unwrap();
        zone.answer(&question, &place, found, offset)
    }

    fn texts(records: &[Record]) -> Vec<String> {
        records.iter().map(|record| format!("{} {}", record.record_type(), record.data)).collect()
    }

    #[test]
    fn names_are_found_in_any_case_and_others_refused() {
        let service = || Ok(ZoneName::Service { app: "shop".into(), service: "web".into() });
        let port = |each| {
            let [app, service, port, protocol] = ["shop", "web", "http", "tcp"].map(str::to_string);
            Ok(ZoneName::Port { app, service, port, protocol, each })
        };
        let cases = [
            ("rialto.internal.", Ok(ZoneName::Apex)),
            ("machine.rialto.internal.", Ok(ZoneName::Machines)),
            ("m1.machine.rialto.internal.", Ok(ZoneName::Machine("m1".into()))),
            ("a.m1.machine.rialto.internal.", Ok(ZoneName::Nothing)),
            ("shop.rialto.internal.", Ok(ZoneName::App("shop".into()))),
            ("web.shop.rialto.internal.", service()),
            ("WEB.Shop.RIALTO.Internal.", service()),
            ("tasks.web.shop.rialto.internal.", Ok(ZoneName::Tasks { app: "shop".into(), service: "web".into() })),
            (
                "2.web.shop.rialto.internal.",
                Ok(ZoneName::Task { app: "shop".into(), service: "web".into(), slot: "2".into() }),
            ),
            ("a.b.c.d.e.rialto.internal.", Ok(ZoneName::Nothing)),
            ("_HTTP._tcp.web.shop.rialto.internal.", port(false)),
            ("_http._tcp.tasks.web.shop.rialto.internal.", port(true)),
            ("_http.tcp.web.shop.rialto.internal.", Ok(ZoneName::Nothing)),
            ("_http._tcp.shop.rialto.internal.", Ok(ZoneName::Nothing)),
            ("9.0.216.10.in-addr.arpa.", Ok(ZoneName::Reverse(Ipv4Addr::new(10, 216, 0, 9).into()))),
            ("0.216.10.in-addr.arpa.", Err(ResponseCode::Refused)),
            ("internal.", Err(ResponseCode::Refused)),
            ("example.com.", Err(ResponseCode::Refused)),
            ("notrialto.internal.", Err(ResponseCode::Refused)),
            (".", Err(ResponseCode::Refused)),
        ];
        for (name, expected) in cases {
            assert_eq!(Zone::new("m1").place(&ask(name, RecordType::A)), expected, "{name}");
        }
        let chaos = Question { class: DNSClass::CH, ..ask("rialto.internal.", RecordType::TXT) };
        assert_eq!(Zone::new("m1").place(&chaos), Err(ResponseCode::Refused));
        assert_eq!(Zone::new("m1").place(&ask("rialto.internal.", RecordType::AXFR)), Err(ResponseCode::Refused));
    }

    #[test]
    fn addresses_are_deduplicated_and_rotated() {
        let found = || {
            of(vec![
                endpoint("m1", "10.0.0.1", 20000),
                endpoint("m1", "10.0.0.1", 20001),
                endpoint("m2", "10.0.0.2", 20000),
                endpoint("m3", "fd00::3", 20000),
                endpoint("m4", "nonsense", 20000),
            ])
        };
        assert_eq!(texts(&answer(RecordType::A, found(), 0).answers), ["A 10.0.0.1", "A 10.0.0.2"]);
        assert_eq!(texts(&answer(RecordType::A, found(), 1).answers), ["A 10.0.0.2", "A 10.0.0.1"]);
        assert_eq!(texts(&answer(RecordType::AAAA, found(), 0).answers), ["AAAA fd00::3"]);
        assert!(answer(RecordType::A, found(), 0).answers.iter().all(|record| record.ttl <= 1));
        assert_eq!(answer(RecordType::ANY, found(), 0).answers.len(), 3 + 5);
    }

    #[test]
    fn srv_records_name_machines_and_ports() {
        let found = of(vec![endpoint("m1", "10.0.0.1", 20000), endpoint("m2", "10.0.0.2", 20001)]);
        let got = answer(RecordType::SRV, found, 0);
        let expected = ["SRV 0 1 20000 m1.machine.rialto.internal.", "SRV 0 1 20001 m2.machine.rialto.internal."];
        assert_eq!(texts(&got.answers), expected);
        assert_eq!(texts(&got.additional), ["A 10.0.0.1", "A 10.0.0.2"]);
    }

    #[test]
    fn a_service_has_one_address_and_its_tasks_have_their_own() {
        let task = |slot: &str, address: &str| Endpoint {
            task: format!("shop.web.{slot}"),
            slot: slot.into(),
            own: true,
            ..endpoint("m1", address, 20000)
        };
        let port = PortSpec { container: 80, protocol: "tcp".into(), ..PortSpec::default() };
        let found = |tasks| {
            let address = Some(Ipv4Addr::new(10, 216, 0, 9));
            Lookup::Endpoints(Endpoints { address, ports: vec![port.clone()], tasks })
        };
        let two = || found(vec![task("1", "10.208.4.2"), task("2", "10.208.8.2")]);
        assert_eq!(texts(&answer(RecordType::A, two(), 0).answers), ["A 10.216.0.9"]);
        let srv = answer(RecordType::SRV, two(), 0);
        assert_eq!(texts(&srv.answers), ["SRV 0 1 80 web.shop.rialto.internal."]);
        assert_eq!(texts(&srv.additional), ["A 10.216.0.9"]);
        assert_eq!(answer(RecordType::A, found(vec![]), 0).answers, [], "a service without tasks has no address");

        let mut old = task("2", "10.208.8.2");
        old.ports[0].container = 81;
        let mixed = answer(RecordType::SRV, found(vec![task("1", "10.208.4.2"), old]), 0);
        let own_ports = ["SRV 0 1 80 1.web.shop.rialto.internal.", "SRV 0 1 81 2.web.shop.rialto.internal."];
        assert_eq!(texts(&mixed.answers), own_ports);

        let zone = Zone::new("m1");
        let of_tasks = |kind| {
            let question = ask("tasks.web.shop.rialto.internal.", kind);
            let place = zone.place(&question).unwrap();
            zone.answer(&question, &place, two(), 0)
        };
        assert_eq!(texts(&of_tasks(RecordType::A).answers), ["A 10.208.4.2", "A 10.208.8.2"]);
        let each = ["SRV 0 1 80 1.web.shop.rialto.internal.", "SRV 0 1 80 2.web.shop.rialto.internal."];
        assert_eq!(texts(&of_tasks(RecordType::SRV).answers), each);
    }

    #[test]
    fn nxdomain_and_nodata_are_distinguished() {
        let cases = [
            (RecordType::A, Lookup::Nothing, ResponseCode::NXDomain),
            (RecordType::A, of(vec![]), ResponseCode::NoError),
            (RecordType::A, Lookup::Empty, ResponseCode::NoError),
            (RecordType::TXT, of(vec![endpoint("m1", "10.0.0.1", 1)]), ResponseCode::NoError),
            (RecordType::AAAA, Lookup::Address("10.0.0.1".parse().unwrap()), ResponseCode::NoError),
        ];
        for (kind, found, code) in cases {
            let got = answer(kind, found.clone(), 7);
            assert_eq!((got.code, got.answers.len()), (code, 0), "{kind} {found:?}");
            let [soa] = &got.authority[..] else { panic!("one SOA for {kind} {found:?}") };
            let RData::SOA(data) = &soa.data else { panic!("{soa}") };
            assert!(soa.ttl <= 1 && data.minimum <= 1 && soa.name == apex());
        }
    }

    #[test]
    fn named_ports_and_reverse_lookups_resolve() {
        let zone = Zone::new("m1");
        let port = PortSpec { container: 80, protocol: "tcp".into(), name: Some("http".into()), ..PortSpec::default() };
        let address = Some(Ipv4Addr::new(10, 216, 0, 9));
        let found = || {
            Lookup::Endpoints(Endpoints {
                address,
                ports: vec![port.clone()],
                tasks: vec![Endpoint { own: true, task: "shop.web.1".into(), ..endpoint("m1", "10.208.4.2", 1) }],
            })
        };
        let answer = |name: &str, kind, found| {
            let question = ask(name, kind);
            let place = zone.place(&question).unwrap();
            zone.answer(&question, &place, found, 0)
        };
        let whole = answer("_http._tcp.web.shop.rialto.internal.", RecordType::SRV, found());
        assert_eq!(texts(&whole.answers), ["SRV 0 1 80 web.shop.rialto.internal."]);
        assert_eq!(texts(&whole.additional), ["A 10.216.0.9"]);
        let each = answer("_http._tcp.tasks.web.shop.rialto.internal.", RecordType::SRV, found());
        assert_eq!(texts(&each.answers), ["SRV 0 1 80 1.web.shop.rialto.internal."]);
        assert_eq!(answer("_http._tcp.web.shop.rialto.internal.", RecordType::A, found()).answers, []);
        let name = answer("9.0.216.10.in-addr.arpa.", RecordType::PTR, Lookup::Name("web.shop".into()));
        assert_eq!(texts(&name.answers), ["PTR web.shop.rialto.internal."]);
        assert_eq!(name.answers[0].name.to_string(), "9.0.216.10.in-addr.arpa.");
    }

    #[test]
    fn the_apex_has_its_own_records() {
        let zone = Zone::new("m1");
        for (kind, count) in [(RecordType::SOA, 1), (RecordType::NS, 1), (RecordType::ANY, 2), (RecordType::A, 0)] {
            let got = zone.answer(&ask("rialto.internal.", kind), &ZoneName::Apex, Lookup::Empty, 0);
            assert_eq!(got.answers.len(), count, "{kind}");
        }
    }
}
