//! Withholds the addresses of routed tasks that have ended.
//!
//! A proxy without its daemon keeps its last table for a while. If a task of another namespace got such an address, the
//! proxy would send it the requests of the old one.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// How long an address rests, in ms. A proxy drops its table sooner.
const REST_MS: u64 = 15 * 60_000;

/// By address, the monotonic end of its rest in ms, and the namespace of its last task. The subnet bounds the size.
#[derive(Debug, Default)]
pub(crate) struct Resting(BTreeMap<Ipv4Addr, (u64, String)>);

impl Resting {
    pub fn add(&mut self, address: Ipv4Addr, namespace: &str, now_ms: u64) {
        self.0.insert(address, (now_ms + REST_MS, namespace.into()));
    }

    pub fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, (until_ms, _)| now_ms < *until_ms);
    }

    /// Returns the first free address that does not rest. If all do, it returns the oldest of the namespace that has the
    /// most, so a namespace that uses up the addresses gets its own again.
    pub(super) fn choose(&self, free: impl Iterator<Item = Ipv4Addr>) -> Option<Ipv4Addr> {
        let mut by_namespace: BTreeMap<&str, Vec<(u64, Ipv4Addr)>> = BTreeMap::new();
        for address in free {
            let Some((until_ms, namespace)) = self.0.get(&address) else { return Some(address) };
            by_namespace.entry(namespace).or_default().push((*until_ms, address));
        }
        by_namespace.into_values().max_by_key(Vec::len)?.into_iter().min().map(|(_, address)| address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_that_uses_up_the_addresses_gets_no_other_namespaces() {
        let [first, second, third, fourth] = [2, 3, 4, 5].map(|last| Ipv4Addr::new(10, 208, 4, last));
        let mut resting = Resting::default();
        resting.add(first, "shop", 0);
        resting.add(second, "greedy", 2);
        resting.add(third, "greedy", 1);
        assert_eq!(resting.choose([first, second, third, fourth].into_iter()), Some(fourth));
        assert_eq!(resting.choose([first, second, third].into_iter()), Some(third));
        resting.expire(REST_MS);
        assert_eq!(resting.choose([first, second, third].into_iter()), Some(first));
    }
}
