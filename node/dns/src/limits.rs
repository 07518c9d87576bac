//! Rate limits for DNS clients: for the forwarded queries of local clients, and for all UDP queries of remote clients.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_protocol::model::network::Subnet;

/// Maximum number of tracked clients. A machine has no more tasks than this.
const CLIENTS_MAX: usize = 4_096;
/// A client that is idle for this long has its full burst again and can be dropped.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(2);
/// Minimum interval between sweeps while the table is full.
const SWEPT_EVERY: Duration = Duration::from_millis(100);

/// The rate limit per remote network: burst size and queries per second.
const REMOTE_BURST: u32 = 100;
const REMOTE_PER_SECOND: u32 = 50;

/// The local clients of a server: the host, and the task subnet if the server is for tasks.
#[derive(Clone, Copy, Debug)]
pub struct LocalClients {
    /// The server's own address.
    pub own: IpAddr,
    pub tasks: Option<Subnet>,
}

impl LocalClients {
    /// Whether an address is local.
    pub fn has(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        let is_task = matches!((client, self.tasks), (IpAddr::V4(client), Some(tasks)) if tasks.contains(client));
        client.is_loopback() || client == self.own || is_task
    }
}

/// One token bucket per client.
#[derive(Debug)]
pub struct Limits {
    /// The bucket size. The bucket refills at `per_second`.
    burst: f64,
    per_second: f64,
    clients: HashMap<IpAddr, (f64, Instant)>,
    swept: Option<Instant>,
}

impl Limits {
    pub fn new(burst: u32, per_second: u32) -> Self {
        Self { burst: burst.into(), per_second: per_second.into(), clients: HashMap::new(), swept: None }
    }

    /// Takes a token from the client's bucket. Returns `false` if the client is over its limit.
    pub fn allow(&mut self, client: IpAddr, now: Instant) -> bool {
        if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&client) {
            if self.swept.is_some_and(|swept| now.saturating_duration_since(swept) < SWEPT_EVERY) {
                return false;
            }
            self.swept = Some(now);
            self.clients.retain(|_, (_, last)| now.saturating_duration_since(*last) < FORGOTTEN_AFTER);
            if self.clients.len() >= CLIENTS_MAX {
                return false;
            }
        }
        let (left, last) = self.clients.entry(client).or_insert((self.burst, now));
        *left = (*left + now.saturating_duration_since(*last).as_secs_f64() * self.per_second).min(self.burst);
        *last = now;
        if *left < 1.0 {
            return false;
        }
        *left -= 1.0;
        true
    }
}

/// Rate-limits remote clients. This limits amplification attacks that use a spoofed source address.
#[derive(Debug)]
pub struct Guard {
    local: LocalClients,
    remote: Mutex<Limits>,
}

impl Guard {
    pub fn new(local: LocalClients) -> Self {
        Self { local, remote: Mutex::new(Limits::new(REMOTE_BURST, REMOTE_PER_SECOND)) }
    }

    /// Whether the client's next query gets a full response.
    pub fn allows(&self, client: IpAddr, now: Instant) -> bool {
        self.local.has(client) || self.remote.lock().unwrap_or_else(PoisonError::into_inner).allow(network(client), now)
    }
}

/// Returns an address's /24 or /56 network. Spoofed addresses within one network share a limit.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & !0xff).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !0 << 72).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_have_separate_limits() {
        let (mut limits, now) = (Limits::new(1_000, 500), Instant::now());
        let (greedy, modest) = (Ipv4Addr::new(10, 0, 0, 1).into(), Ipv4Addr::new(10, 0, 0, 2).into());
        assert_eq!((0..2_000).filter(|_| limits.allow(greedy, now)).count(), 1_000);
        assert!(limits.allow(modest, now));
        let later = now + Duration::from_secs(1);
        assert_eq!((0..2_000).filter(|_| limits.allow(greedy, later)).count(), 500);
    }

    #[test]
    fn client_table_is_bounded() {
        let (mut limits, now) = (Limits::new(1_000, 500), Instant::now());
        let asked = (0..10_000u32).filter(|n| limits.allow(Ipv4Addr::from(*n).into(), now)).count();
        assert_eq!(asked, CLIENTS_MAX);
        assert!(limits.allow(Ipv4Addr::new(1, 1, 1, 1).into(), now + FORGOTTEN_AFTER));
    }

    #[test]
    fn local_clients_are_recognized_by_any_address() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let local = LocalClients { own: ip("192.0.2.7"), tasks: Some(Subnet::of("10.208.4.0".parse().unwrap())) };
        for (client, has) in [
            ("127.0.0.1", true),
            ("::ffff:127.0.0.1", true),
            ("::1", true),
            ("192.0.2.7", true),
            ("10.208.4.9", true),
            ("10.208.9.9", false),
            ("192.0.2.8", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(local.has(ip(client)), has, "{client}");
        }
        assert_eq!(network(ip("::ffff:192.0.2.8")), ip("192.0.2.0"));
        assert_eq!(network(ip("2001:db8:1:2ff:3::1")), ip("2001:db8:1:200::"));
    }
}
