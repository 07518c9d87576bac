//! Keeps the certificates of the TLS listener current, and advertises the listener to the cluster.
//!
//! The certificates come from the operator's files, or else from the cluster's roots. In the second case this service
//! also creates and deletes roots when the brain calls for that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rialto_node_api::certificates::{CertificateError, Certificates, Root};
use rialto_node_base::identity::random;
use rialto_node_driver::handle::Handle;
use rialto_node_runner::{Failure, Name, succeeded};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::Request;
use rialto_protocol::model::tls::{RootName, TlsListener};
use rialto_protocol::wire::PROTOCOL_SAFETY;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::secrets::{SecretError, SecretManager};
use crate::config::{CertificateFiles, Config};
use crate::machine;
use crate::peer::context::Context;
use crate::peer::warnings;

/// The interval between checks of the roots, the files and the addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the listener has no certificate.
const STARTUP_INTERVAL: Duration = Duration::from_millis(200);
/// The age at which a certificate is replaced.
const RENEWAL_AGE: Duration = Duration::from_secs(86_400);
/// A failure becomes a warning after this long. Keys take a moment to arrive, and files a moment to be replaced.
const WARNING_DELAY: Duration = Duration::from_secs(3);

/// The channel to the listener.
pub type CertificateSender = watch::Sender<Option<Arc<Certificates>>>;

/// The reason why the certificates cannot be updated.
#[derive(Debug, thiserror::Error)]
enum TlsError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] std::io::Error),
    #[error("{0}")]
    Files(String),
    #[error("the roots have used up their generation numbers")]
    Generations,
}

/// The inputs of the certificates that the listener presents.
#[derive(PartialEq, Eq)]
enum Source {
    None,
    Files(Vec<u8>, Vec<u8>),
    /// The roots, the host names and the time since the Unix epoch.
    Roots(Vec<RootName>, Vec<String>, Duration),
}

/// The source of one listener's certificates.
pub struct TlsService {
    config: Config,
    /// The bound address.
    address: SocketAddr,
    certificates: CertificateSender,
    source: Source,
    /// Since when the cluster has needed a new root.
    needed_since: Option<Instant>,
    /// The warning that `status` shows.
    warning: Option<String>,
}

impl TlsService {
    /// Creates the service. The operator's files, if any, must be valid now.
    pub fn new(config: &Config, address: SocketAddr, certificates: CertificateSender) -> Result<Self, String> {
        let mut service = Self {
            config: config.clone(),
            address,
            certificates,
            source: Source::None,
            needed_since: None,
            warning: None,
        };
        config.api_tls_files.as_ref().map_or(Ok(()), |files| service.reload(files))?;
        Ok(service)
    }

    pub fn start(self, cx: &Context, secrets: Arc<SecretManager>) {
        cx.supervise(Name::ApiCertificate, (self, secrets), |cx, (service, secrets)| {
            Box::pin(service.run(cx, secrets))
        });
    }

    async fn run(&mut self, cx: &Context, secrets: &SecretManager) -> Result<(), Failure> {
        let mut advertised = None;
        let mut failing_since = None;
        loop {
            let listener = TlsListener::new(self.addresses(), self.config.api_tls_files.is_some());
            if advertised.replace(listener.clone()).as_ref() != Some(&listener) {
                cx.handle.tell(Request::AdvertiseTls(Some(listener.clone()))).await;
            }
            let updated = match self.config.api_tls_files.clone() {
                Some(files) => self.reload(&files).map_err(TlsError::Files),
                None => self.follow_roots(&cx.handle, secrets, &listener.addresses).await,
            };
            if updated.is_ok() {
                succeeded();
            }
            failing_since = updated.is_err().then(|| failing_since.unwrap_or_else(Instant::now));
            let lasting = updated.err().filter(|_| failing_since.is_some_and(|at| at.elapsed() >= WARNING_DELAY));
            let sentence = lasting.map(|error| format!("cannot update the certificate of --api-tls: {error}"));
            warnings::replace(&cx.warnings, &mut self.warning, sentence);
            let is_starting = self.source == Source::None && self.warning.is_none();
            sleep(if is_starting { STARTUP_INTERVAL } else { CHECK_INTERVAL }).await;
        }
    }

    /// The addresses at which clients reach the listener.
    fn addresses(&self) -> Vec<String> {
        if !self.address.ip().is_unspecified() {
            return vec![self.address.to_string()];
        }
        // A port in `--advertise` is that of the mesh.
        let all = machine::addresses(&self.config, self.address);
        let ips = all.iter().filter_map(|address| address.parse::<SocketAddr>().ok()).map(|address| address.ip());
        ips.map(|ip| SocketAddr::new(ip, self.address.port()).to_string()).collect()
    }

    /// The names and IP addresses that a certificate is valid for.
    fn hosts(&self, addresses: &[String]) -> Vec<String> {
        let name = &self.config.name;
        let listening = addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
        let ips = listening.map(|address| address.ip()).chain(self.config.advertise.iter().map(|one| one.ip));
        let mut hosts: Vec<String> = ips.chain(machine::interface_addresses(true)).map(|ip| ip.to_string()).collect();
        hosts.extend(
            ["localhost", "127.0.0.1", "::1", name, &format!("{name}.machine.rialto.internal")].map(String::from),
        );
        hosts.sort();
        hosts.dedup();
        hosts
    }

    /// Presents the contents of the operator's files, if they have changed and are valid.
    fn reload(&mut self, files: &CertificateFiles) -> Result<(), String> {
        let read = |path: &std::path::Path| std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()));
        let (chain, key) = (read(&files.certificate)?, read(&files.key)?);
        if matches!(&self.source, Source::Files(old_chain, old_key) if (old_chain, old_key) == (&chain, &key)) {
            return Ok(());
        }
        let invalid = |error: String| format!("{} and {}: {error}", files.certificate.display(), files.key.display());
        let pair =
            rialto_node_acme::Certificate::from_files(&[&chain, &key]).map_err(|error| invalid(error.to_string()))?;
        let certificates = Certificates::from_pem(pair.chain.as_bytes(), pair.key.as_bytes());
        self.present(certificates.map_err(|error| invalid(error.to_string()))?, Source::Files(chain, key));
        Ok(())
    }

    /// Replaces the root if necessary, and issues certificates if their roots, names or age require it.
    async fn follow_roots(
        &mut self,
        handle: &Handle,
        secrets: &SecretManager,
        addresses: &[String],
    ) -> Result<(), TlsError> {
        let Some(mut roots) = handle.view(|view| view.tls_roots()).await else { return Ok(()) };
        self.needed_since = roots.create_after_ms.map(|_| self.needed_since.unwrap_or_else(Instant::now));
        let waited = self.needed_since.zip(roots.create_after_ms);
        let mut created = Ok(());
        if waited.is_some_and(|(since, delay_ms)| since.elapsed() >= Duration::from_millis(delay_ms)) {
            let root = create_root(handle, secrets, roots.served.first()).await;
            created = root.map(|name| roots.served.insert(0, name));
            self.needed_since.take_if(|_| created.is_ok());
        }
        // The existing roots stay in service even if the next one cannot be created.
        let issued = self.issue(secrets, &roots.served, self.hosts(addresses)).await;
        for name in roots.expired {
            secrets.remove_root(name).await?;
        }
        created.and(issued)
    }

    async fn issue(&mut self, secrets: &SecretManager, names: &[RootName], hosts: Vec<String>) -> Result<(), TlsError> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        if names.is_empty() || self.source.is_fresh(names, &hosts, now) {
            return Ok(());
        }
        let (mut roots, mut failure) = (Vec::new(), None);
        for name in names {
            match secrets.root(name).await.map_err(TlsError::from).and_then(|stored| Ok(Root::decode(&stored)?)) {
                Ok(root) => roots.push((*name, root)),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        let readable: Vec<RootName> = roots.iter().map(|(name, _)| *name).collect();
        if !roots.is_empty() && !self.source.is_fresh(&readable, &hosts, now) {
            self.present(Certificates::issue(&roots, &hosts, now)?, Source::Roots(readable, hosts, now));
        }
        failure.map_or(Ok(()), Err)
    }

    fn present(&mut self, certificates: Certificates, source: Source) {
        self.certificates.send_replace(Some(Arc::new(certificates)));
        self.source = source;
        tracing::info!(address = %self.address, "serving the API with a new TLS certificate");
    }
}

impl Source {
    /// Whether the certificates were issued recently from these inputs. A clock that was set back also ages them.
    fn is_fresh(&self, roots: &[RootName], hosts: &[String], now: Duration) -> bool {
        let Source::Roots(old_roots, old_hosts, issued) = self else { return false };
        old_roots == roots && old_hosts == hosts && now.abs_diff(*issued) < RENEWAL_AGE
    }
}

async fn create_root(handle: &Handle, secrets: &SecretManager, last: Option<&RootName>) -> Result<RootName, TlsError> {
    // An older peer would not re-encrypt the root for new members.
    let feature = "the cluster's TLS root".into();
    handle.request(Request::RequireProtocol { protocol: PROTOCOL_SAFETY, feature }).await?;
    let generation = last.map_or(Some(1), |last| last.generation.checked_add(1)).ok_or(TlsError::Generations)?;
    let name = RootName::new(generation, u64::from_le_bytes(random()?), secrets.current_key_id().await?);
    secrets.add_root(name, &Root::generate(&name)?.encode()).await?;
    tracing::info!(generation, "created a TLS root for the cluster");
    Ok(name)
}

#[cfg(test)]
mod tests {
    use rialto_protocol::base::ids::KeyId;

    use super::*;

    #[test]
    fn certificates_are_renewed_daily_and_when_their_inputs_change() {
        let (roots, hosts, issued) = ([RootName::new(1, 1, KeyId::default())], ["m1".to_owned()], 9 * RENEWAL_AGE);
        let source = Source::Roots(roots.to_vec(), hosts.to_vec(), issued);
        assert!(source.is_fresh(&roots, &hosts, issued + RENEWAL_AGE / 2));
        for now in [issued + RENEWAL_AGE, issued - RENEWAL_AGE] {
            assert!(!source.is_fresh(&roots, &hosts, now));
        }
        assert!(!source.is_fresh(&[], &hosts, issued) && !source.is_fresh(&roots, &[], issued));
    }
}
