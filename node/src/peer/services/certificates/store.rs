//! Holds the decrypted certificates in memory, and selects one for each host.

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_node_acme::{Authority, Certificate, self_signed};
use rialto_node_api::SecretStore;
use rialto_protocol::model::certificate::{CertificateFacts, Inspection, is_cluster_secret};
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::pool;
use rialto_protocol::view::CertificateNeeds;
use serde::{Deserialize, Serialize};

/// The age at which a certificate that this machine has issued is replaced, in seconds.
const REISSUE_S: u64 = 86_400;
/// The [pool](pool::room) of the bytes that hosts keep from the earlier values of secrets.
const KEPT_BYTES_MAX: usize = 24 << 20;

/// The value of a secret with an ordered certificate, as JSON. It has no `Debug`, which keeps it out of logs.
#[derive(Serialize, Deserialize)]
pub(super) struct Ordered {
    pub directory: String,
    #[serde(default)]
    pub namespace: Option<String>,
    /// The chain and the key.
    pub pem: String,
}

/// The contents of one secret.
struct Opened {
    inspection: Inspection,
    certificate: Option<Arc<Certificate>>,
}

#[derive(Clone, PartialEq)]
enum Origin {
    /// The secret with this stored name.
    Secret(String),
    /// This machine issued the certificate at this time, under the authority with this name or else self-signed.
    Issued(u64, Option<String>),
}

#[derive(Default)]
pub(super) struct Store {
    opened: BTreeMap<String, Opened>,
    authority: Option<(String, Authority)>,
    selected: BTreeMap<String, (Origin, Arc<Certificate>)>,
}

impl Store {
    /// Decrypts the secrets that have changed. Returns whether the inspections have changed.
    ///
    /// A secret whose key has not arrived keeps its earlier value. The key's arrival causes another call.
    pub async fn read(&mut self, secrets: &dyn SecretStore, needs: &CertificateNeeds) -> bool {
        let before = self.opened.len();
        self.opened.retain(|name, _| needs.secrets.contains_key(name));
        let mut has_changed = self.opened.len() != before;
        for (name, version) in &needs.secrets {
            if self.opened.get(name).is_none_or(|opened| opened.inspection.0 != *version)
                && let Ok(Some(value)) = secrets.read(name.clone()).await
            {
                let (facts, certificate) = match parse(name, &value) {
                    Ok((facts, certificate)) => (Ok(facts), Some(Arc::new(certificate))),
                    Err(message) => (Err(message), None),
                };
                self.opened.insert(name.clone(), Opened { inspection: (*version, facts), certificate });
                has_changed = true;
            }
        }
        if let Some(name) = &needs.authority
            && self.authority.as_ref().is_none_or(|(known, _)| known != name)
            && let Ok(Some(value)) = secrets.read(name.clone()).await
            && let Ok(authority) = Authority::decode(&value)
        {
            self.authority = Some((name.clone(), authority));
        }
        has_changed
    }

    pub fn inspections(&self) -> BTreeMap<String, Inspection> {
        self.opened.iter().map(|(name, opened)| (name.clone(), opened.inspection.clone())).collect()
    }

    /// The certificate of each host.
    pub async fn select(&mut self, needs: &CertificateNeeds) -> BTreeMap<String, Arc<Certificate>> {
        let (mut selected, now) = (BTreeMap::new(), needs.now / 1000);
        let mut kept = BTreeMap::new();
        for host in needs.hosts.keys() {
            let names = needs.choices.get(host).map_or(&[][..], Vec::as_slice);
            let is_valid = |(_, one): &(Origin, Arc<Certificate>)| (one.not_before..one.not_after).contains(&now);
            let valid = names.iter().find_map(|name| {
                self.stored(host, name)
                    .filter(is_valid)
                    .or_else(|| self.earlier(host, name, &mut kept).filter(is_valid))
            });
            let stored = valid.or_else(|| names.iter().find_map(|name| self.stored(host, name)));
            let found = stored.or_else(|| self.issued(host, now));
            selected.extend(found.map(|found| (host.clone(), found)));
            // After a start, this loop generates a key for each private name.
            tokio::task::consume_budget().await;
        }
        self.selected = selected;
        self.selected.iter().map(|(host, (_, certificate))| (host.clone(), certificate.clone())).collect()
    }

    fn stored(&self, host: &str, name: &str) -> Option<(Origin, Arc<Certificate>)> {
        let certificate = self.opened.get(name)?.certificate.as_ref().filter(|certificate| certificate.covers(host))?;
        Some((Origin::Secret(name.into()), certificate.clone()))
    }

    /// The host's certificate, if it came from an earlier value of this secret. A wrong value thus displaces nothing.
    /// `kept` counts the bytes of such certificates by namespace.
    fn earlier<'n>(
        &self,
        host: &str,
        name: &'n str,
        kept: &mut BTreeMap<&'n str, usize>,
    ) -> Option<(Origin, Arc<Certificate>)> {
        let earlier =
            self.selected.get(host).filter(|(origin, _)| matches!(origin, Origin::Secret(of) if of == name))?;
        let namespace = unqualify(name).0;
        let bytes = earlier.1.chain.len() + earlier.1.key.len();
        let room = pool::room(namespace, KEPT_BYTES_MAX, kept.iter().map(|(owner, bytes)| (*owner, *bytes)));
        (bytes <= room).then(|| {
            *kept.entry(namespace).or_default() += bytes;
            earlier.clone()
        })
    }

    /// A certificate from the cluster's authority if that signs the host, and otherwise a self-signed one.
    fn issued(&self, host: &str, now: u64) -> Option<(Origin, Arc<Certificate>)> {
        let (name, authority) = self.authority.as_ref().map(|(name, authority)| (name, authority)).unzip();
        // A clock that was set back also ages a certificate.
        if let Some(known @ (Origin::Issued(at, under), _)) = self.selected.get(host)
            && now.abs_diff(*at) < REISSUE_S
            && under.as_ref() == name
        {
            return Some(known.clone());
        }
        let signed = authority.and_then(|authority| authority.issue(host, now).ok());
        let certificate = signed.map_or_else(|| self_signed(host, now), Ok);
        let certificate = certificate.inspect_err(|error| tracing::warn!(host, %error, "cannot issue a certificate"));
        Some((Origin::Issued(now, name.cloned()), Arc::new(certificate.ok()?)))
    }
}

fn parse(name: &str, value: &[u8]) -> Result<(CertificateFacts, Certificate), String> {
    // The parser's error could quote the key.
    let unreadable = |_| "it has a format that this version cannot parse";
    let ordered = is_cluster_secret(name).then(|| serde_json::from_slice::<Ordered>(value).map_err(unreadable));
    let ordered = ordered.transpose()?;
    let certificate = Certificate::from_pem(ordered.as_ref().map_or(value, |ordered| ordered.pem.as_bytes()));
    let certificate = certificate.map_err(|error| error.to_string())?;
    let [not_before, not_after] = [certificate.not_before, certificate.not_after].map(|at| at.saturating_mul(1000));
    let mut facts = CertificateFacts::new(certificate.names.clone(), not_before, not_after, None);
    if let Some(ordered) = ordered {
        (facts.directory, facts.namespace) = (Some(ordered.directory), ordered.namespace);
    }
    Ok((facts, certificate))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use rialto_protocol::effect::RequestError;
    use rialto_protocol::view::CertificateSource;

    use super::*;

    const NOW: u64 = 1_800_000_000;
    const HOST: &str = "shop.example.com";

    /// Secrets that all have one value.
    struct Value(Vec<u8>);

    impl SecretStore for Value {
        fn put(&self, _: String, _: Option<Vec<u8>>) -> BoxFuture<'_, Result<bool, RequestError>> {
            async { Err(RequestError::Busy) }.boxed()
        }

        fn read(&self, _: String) -> BoxFuture<'_, Result<Option<Vec<u8>>, RequestError>> {
            async { Ok(Some(self.0.clone())) }.boxed()
        }
    }

    fn needs(host: &str, source: CertificateSource) -> CertificateNeeds {
        let mut needs = CertificateNeeds::default();
        (needs.hosts, needs.now) = ([(host.into(), source)].into(), NOW * 1000);
        needs
    }

    async fn selected(store: &mut Store, needs: &CertificateNeeds, value: impl Into<Vec<u8>>) -> Certificate {
        store.read(&Value(value.into()), needs).await;
        (*store.select(needs).await.pop_first().unwrap().1).clone()
    }

    #[tokio::test]
    async fn a_wrong_value_of_a_secret_does_not_displace_a_valid_one() {
        let (mut store, mut needs) = (Store::default(), needs(HOST, CertificateSource::Secret("tls".into())));
        let [first, second, other] = [HOST, HOST, "other.example.com"].map(|host| self_signed(host, NOW).unwrap());
        let expired = self_signed(HOST, NOW / 2).unwrap();
        let values =
            [first.to_pem(), "hush".into(), other.to_pem(), expired.to_pem(), first.chain.clone() + &other.key];
        needs.choices.insert(HOST.into(), vec!["tls".into()]);
        for (version, value) in (1..).zip(values) {
            needs.secrets.insert("tls".into(), version);
            assert_eq!(selected(&mut store, &needs, value).await, first, "{version}");
        }
        assert!(matches!(&store.inspections()["tls"], (5, Err(message)) if message.contains("matches none")));
        needs.secrets.insert("tls".into(), 6);
        assert_eq!(selected(&mut store, &needs, second.to_pem()).await, second);
        needs.secrets.clear();
        needs.choices.clear();
        assert!(selected(&mut store, &needs, "").await != second && store.inspections().is_empty());
    }

    #[tokio::test]
    async fn the_first_valid_choice_serves_even_if_its_secret_is_removed() {
        let mut store = Store::default();
        let mut needs = needs(HOST, CertificateSource::Acme);
        let [own, wildcard] = [HOST, "*.example.com"].map(|host| self_signed(host, NOW).unwrap());
        let expired = self_signed(HOST, NOW / 2).unwrap();
        needs.choices.insert(HOST.into(), vec!["best".into(), "other".into()]);
        needs.secrets.insert("best".into(), 1);
        assert_eq!(selected(&mut store, &needs, expired.to_pem()).await, expired);
        needs.secrets.insert("other".into(), 1);
        assert_eq!(selected(&mut store, &needs, wildcard.to_pem()).await, wildcard);
        needs.secrets.remove("other");
        assert_eq!(selected(&mut store, &needs, "").await, wildcard);
        needs.secrets.insert("best".into(), 2);
        assert_eq!(selected(&mut store, &needs, own.to_pem()).await, own);
    }

    #[tokio::test]
    async fn a_private_name_gets_a_new_certificate_daily_and_under_a_new_authority() {
        let (mut store, mut needs) = (Store::default(), needs("shop.test", CertificateSource::Authority));
        let mut seen = vec![selected(&mut store, &needs, "").await];
        for (name, later_s) in [("one", 0), ("other", 0), ("other", REISSUE_S)] {
            (needs.authority, needs.now) = (Some(name.into()), (NOW + later_s) * 1000);
            let issued = selected(&mut store, &needs, Authority::generate().unwrap().encode()).await;
            assert!(!seen.contains(&issued) && issued == selected(&mut store, &needs, "").await);
            seen.push(issued);
        }
    }
}
