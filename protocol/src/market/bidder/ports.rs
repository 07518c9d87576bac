//! Allocates the IP address and the host ports of a task.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::Bidder;
use crate::base::order::OrderBy;
use crate::model::ports::{numbers, reserved};
use crate::model::{NetworkMode, PortBinding, PortMode, PortSpec, Resources, Subnet};
use crate::wire::market::DeclineReason;

/// The range from which host ports are chosen if the app file names none.
pub const PORTS: std::ops::RangeInclusive<u16> = 20_000..=29_999;

/// The address and the ports allocated to one task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkAllocation {
    /// The task's own address. `None` if it uses the host network.
    pub address: Option<Ipv4Addr>,
    pub ports: Vec<PortBinding>,
}

impl Bidder {
    /// Allocates an address and host ports for one task. The search for ports begins at `start` and skips those in
    /// `taken`. Returns `None` if too few are free.
    pub fn doors(
        &mut self,
        mode: NetworkMode,
        wanted: &[PortSpec],
        start: u16,
        taken: &mut BTreeSet<u16>,
    ) -> Option<NetworkAllocation> {
        let address = match (mode, self.subnet) {
            (NetworkMode::Task, Some(subnet)) => Some(self.address_of(subnet)?),
            _ => None,
        };
        let ports = match address {
            Some(_) => {
                let ingress = |port: &PortSpec| port.host.is_some() && port.mode == PortMode::Ingress;
                // A task with its own address can listen on any port, so it needs host ports only for those that it
                // publishes.
                let own = wanted.iter().filter(|port| port.container > 0);
                let (open, lent): (Vec<&PortSpec>, Vec<&PortSpec>) = own.partition(|port| ingress(port));
                let open = open.into_iter().map(|port| port.bind(port.host.unwrap_or_default(), true));
                let mut ports: Vec<PortBinding> = open.collect();
                ports.extend(self.ports(lent.into_iter(), start, taken)?);
                // Keep the order of the app file, because the task is told its first port.
                let place = |bound: &PortBinding| {
                    let is_it = |port: &PortSpec| {
                        (port.container, port.protocol.as_str()) == (bound.container, bound.protocol.as_str())
                    };
                    wanted.iter().position(is_it)
                };
                ports.order_by_key(place);
                ports
            }
            None if mode == NetworkMode::Task && self.lacks_a_port(wanted, taken) => return None,
            None => self.ports(wanted.iter(), start, taken)?,
        };
        if let Some(address) = address {
            self.last_address = Some(address);
        }
        Some(NetworkAllocation { address, ports })
    }

    /// The number of free task addresses. It is unlimited if tasks use the host network.
    pub fn addresses_free(&self) -> u32 {
        self.subnet.map_or(u32::MAX, |_| Subnet::tasks().saturating_sub(self.addresses.len()) as u32)
    }

    /// The number of further tasks that can have these ingress ports, or the port that is in use. It is unlimited if
    /// tasks have their own addresses, and one if they listen on the host's.
    pub(super) fn ports_free(&self, published: &[u16]) -> Result<u32, DeclineReason> {
        if self.subnet.is_some() || published.is_empty() {
            return Ok(u32::MAX);
        }
        let taken = published.iter().map(|port| Resources::port(*port)).find(|port| self.used.get(port) > 0);
        taken.map_or(Ok(1), |port| Err(DeclineReason::Full(port)))
    }

    /// The next free address in round-robin order. This delays reuse, so that clients of an old task do not reach a new
    /// one.
    fn address_of(&self, subnet: Subnet) -> Option<Ipv4Addr> {
        self.resting.choose(subnet.tasks_after(self.last_address).filter(|address| !self.addresses.contains(address)))
    }

    /// Whether a port that the task publishes is already in use on the host network.
    fn lacks_a_port(&self, wanted: &[PortSpec], taken: &BTreeSet<u16>) -> bool {
        let everywhere = wanted.iter().filter(|port| port.mode == PortMode::Ingress);
        reserved(everywhere.filter_map(PortSpec::host_ports))
            .any(|host| taken.contains(&host) || self.used.get(&Resources::port(host)) > 0)
    }

    fn ports<'a>(
        &self,
        wanted: impl Iterator<Item = &'a PortSpec> + Clone,
        start: u16,
        taken: &mut BTreeSet<u16>,
    ) -> Option<Vec<PortBinding>> {
        let fixed: BTreeSet<u16> =
            wanted.clone().filter_map(PortSpec::host_ports).flat_map(|ports| ports.numbers()).collect();
        let first = PORTS.start() + start % PORTS.len() as u16;
        let mut candidates = (first..=*PORTS.end()).chain(*PORTS.start()..first);
        let mut bindings = Vec::new();
        for port in wanted {
            let is_free = |number: &u16| {
                let port = Resources::port(*number);
                !taken.contains(number)
                    && !fixed.contains(number)
                    && self.used.get(&port) + self.reserved.get(&port) == 0
            };
            let host = match port.host {
                Some(host) => host,
                None => {
                    // The number of consecutive free ports that end at the candidate.
                    let mut free = 0;
                    let last = candidates.find(|number| {
                        let before = if number == PORTS.start() { 0 } else { free };
                        free = if is_free(number) { before + 1 } else { 0 };
                        free == port.count()
                    })?;
                    last - port.following
                }
            };
            taken.extend(numbers(host, port.following));
            bindings.push(port.bind(host, false));
        }
        Some(bindings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Range;

    fn port(container: u16, host: Option<u16>, mode: PortMode) -> PortSpec {
        PortSpec { container, host, mode, protocol: "tcp".into(), ..PortSpec::default() }
    }

    #[test]
    fn a_task_gets_an_address_and_its_ports() {
        let mut bidder = Bidder { subnet: Some(Range::DEFAULT.subnet(1)), ..Bidder::default() };
        let wanted = [
            port(80, Some(8080), PortMode::Ingress),
            port(81, None, PortMode::Ingress),
            port(82, Some(9000), PortMode::Host),
            port(0, None, PortMode::Ingress),
        ];
        let mut taken = BTreeSet::new();
        let doors = bidder.doors(NetworkMode::Task, &wanted, 7, &mut taken).unwrap();
        let shown: Vec<_> = doors.ports.iter().map(|port| (port.container, port.host, port.ingress)).collect();
        assert_eq!(shown, [(80, 8080, true), (81, 20_007, false), (82, 9000, false)]);
        assert_eq!(taken, BTreeSet::from([9000, 20_007]));
        let next = bidder.doors(NetworkMode::Task, &[], 0, &mut taken).unwrap();
        assert!(doors.address.is_some() && next.address.is_some() && doors.address != next.address);

        let on_host = bidder.doors(NetworkMode::Host, &wanted, 7, &mut BTreeSet::new()).unwrap();
        assert_eq!((on_host.address, on_host.ports.len()), (None, 4));
        assert_eq!(bidder.ports_free(&[8080]), Ok(u32::MAX));
        bidder.subnet = None;
        assert_eq!((bidder.ports_free(&[]), bidder.ports_free(&[8080])), (Ok(u32::MAX), Ok(1)));
        let mut taken = BTreeSet::new();
        assert_eq!(bidder.doors(NetworkMode::Task, &wanted, 7, &mut taken).map(|doors| doors.ports.len()), Some(4));
        assert_eq!(bidder.doors(NetworkMode::Task, &wanted, 7, &mut taken), None, "8080 can be allocated only once");
        assert_eq!(bidder.doors(NetworkMode::Task, &[], 0, &mut taken), Some(NetworkAllocation::default()));
        bidder.used.set(Resources::port(8080), 1);
        assert_eq!(bidder.ports_free(&[81, 8080]), Err(DeclineReason::Full("port:8080".into())));
    }

    #[test]
    fn a_picked_range_is_consecutive_and_free() {
        let mut bidder = Bidder { subnet: Some(Range::DEFAULT.subnet(1)), ..Bidder::default() };
        bidder.used.set(Resources::port(20_100), 1);
        let wanted = [PortSpec { following: 499, ..port(80, None, PortMode::Ingress) }];
        let mut taken = BTreeSet::new();
        let mut first = || bidder.doors(NetworkMode::Task, &wanted, 9_900, &mut taken).unwrap().ports[0].host;
        assert_eq!([first(), first()], [20_101, 20_601]);
    }

    #[test]
    fn addresses_run_out_and_are_reused() {
        let subnet = Range::DEFAULT.subnet(1);
        let mut bidder = Bidder { subnet: Some(subnet), ..Bidder::default() };
        bidder.addresses = subnet.tasks_after(None).collect();
        assert_eq!((bidder.addresses_free(), bidder.address_of(subnet)), (0, None));
        let one = bidder.addresses.pop_first();
        assert_eq!((bidder.addresses_free(), bidder.address_of(subnet)), (1, one));
    }
}
