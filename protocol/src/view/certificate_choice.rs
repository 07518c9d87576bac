//! The stored certificates that a host may be served with, within its namespace's share of the proxy.

use std::collections::BTreeMap;

use super::View;
use super::certificates::{CertificateSource, Host};
use crate::base::order::OrderBy;
use crate::model::certificate::host_secret;
use crate::model::namespace::unqualify;
use crate::model::pool;

/// The [pool](pool::room) of the bytes that a proxy holds. Each host has its own copy of a certificate.
const PRESENTED_BYTES_MAX: usize = 24 << 20;

impl<'a> View<'a> {
    /// The wildcard that covers a host, if the host's own namespace routes it. It comes with the name of its secret.
    pub(super) fn wildcard_over<'n>(
        name: &str,
        host: &Host<'a>,
        hosts: &'n BTreeMap<String, Host<'a>>,
    ) -> Option<(&'n str, String)> {
        let (label, parent) = name.split_once('.')?;
        if label == "*" || host.source == CertificateSource::Authority {
            return None;
        }
        let (wildcard, over) = hosts.get_key_value(&format!("*.{parent}"))?;
        let secret = match &over.source {
            CertificateSource::Secret(secret) => secret.clone(),
            _ => host_secret(wildcard),
        };
        (over.app.namespace == host.app.namespace).then_some((wildcard, secret))
    }

    /// The latest secret of a user that had a valid certificate for a host.
    pub(super) fn latest_secret(&self, name: &str) -> Option<String> {
        let all = self.brain.index().certificates.orders_of(name).filter_map(|(_, orders)| orders.secret.as_ref());
        all.max_by_key(|used| used.at).map(|used| used.name.clone())
    }

    /// The names of the secrets for a host, best first: the route's, the ordered one, the wildcard's, and the one that
    /// the route named before.
    fn secrets_for(&self, name: &str, host: &Host<'a>, hosts: &BTreeMap<String, Host<'a>>) -> Vec<String> {
        let own = match &host.source {
            CertificateSource::Secret(secret) => Some(secret.clone()),
            CertificateSource::Authority => return Vec::new(),
            CertificateSource::Acme => None,
        };
        // A machine still has this certificate in memory if a user removes the secret too early.
        let earlier = self.latest_secret(name).filter(|secret| Some(secret) != own.as_ref());
        let earlier = earlier.filter(|secret| unqualify(secret).0 == host.app.namespace);
        let wildcard = Self::wildcard_over(name, host, hosts).map(|(_, secret)| secret);
        let is_set = |secret: &String| self.brain.index().secrets.get(secret).is_some();
        own.into_iter()
            .chain([host_secret(name)])
            .filter(is_set)
            .chain(wildcard.filter(is_set))
            .chain(earlier)
            .collect()
    }

    /// The secrets for each host. A host beyond its namespace's share has no entry.
    ///
    /// The namespaces that need the least are served first, and so are the smallest certificates of a namespace.
    pub(super) fn certificate_choices(&self, hosts: &BTreeMap<String, Host<'a>>) -> BTreeMap<String, Vec<String>> {
        let size = |secret: &String| Some(self.brain.index().secrets.get(secret)?.sealed.as_ref()?.len());
        let mut demands: BTreeMap<&str, Vec<Demand<'_>>> = BTreeMap::new();
        for (name, host) in hosts {
            let secrets = self.secrets_for(name, host, hosts);
            let bytes = secrets.iter().filter_map(size).max().unwrap_or(0);
            demands.entry(&host.app.namespace).or_default().push(Demand { host: name, secrets, bytes });
        }
        share(demands.into_iter().collect())
    }
}

struct Demand<'n> {
    host: &'n str,
    secrets: Vec<String>,
    bytes: usize,
}

fn share(mut namespaces: Vec<(&str, Vec<Demand<'_>>)>) -> BTreeMap<String, Vec<String>> {
    namespaces.order_by_cached_key(|(_, demands)| demands.iter().map(|demand| demand.bytes).sum::<usize>());
    let mut choices = BTreeMap::new();
    let mut usage = Vec::new();
    for (namespace, mut demands) in namespaces {
        let room = pool::room(namespace, PRESENTED_BYTES_MAX, usage.iter().copied());
        let mut used = 0;
        demands.order_by_key(|demand| demand.bytes);
        for Demand { host, secrets, bytes } in demands {
            if used + bytes <= room {
                used += bytes;
                choices.insert(host.to_owned(), secrets);
            }
        }
        usage.push((namespace, used));
    }
    choices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_certificates_of_many_namespaces_displace_no_small_one() {
        let names: Vec<String> = (0..20).map(|number| format!("n{number:02}")).collect();
        let hosts: Vec<String> = (0..20_000).map(|number| format!("{number}.example.com")).collect();
        let demand = |host, bytes| Demand { host, secrets: Vec::new(), bytes };
        let mut namespaces: Vec<(&str, Vec<Demand<'_>>)> = Vec::new();
        for (name, hosts) in names.iter().zip(hosts.chunks(1_000)) {
            namespaces.push((name, hosts.iter().map(|host| demand(host, 64 << 10)).collect()));
        }
        namespaces[0].1.push(demand("small.example.com", 4_000));
        namespaces.push(("quiet", vec![demand("quiet.example.com", 8_000)]));
        let choices = share(namespaces);
        assert!(choices.contains_key("quiet.example.com") && choices.contains_key("small.example.com"));
        assert!((700..=2 * PRESENTED_BYTES_MAX / (64 << 10) + 2).contains(&choices.len()), "{}", choices.len());
    }
}
