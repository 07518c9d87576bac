//! Sends registry requests through the cluster's gate, so that they do not multiply by machines, tasks or retries.
//!
//! Each machine also keeps its own gate. It applies to failures that concern only this machine, and it replaces the
//! cluster's gate when the peer with that gate is unreachable or too old.
//!
//! A mirror gets little time, and is skipped for a while after an outage. If its registry is down too, the mirror may be
//! the only source, so it then gets a second turn and as much time as a registry.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;

use super::Images;
use super::blob::Digest;
use super::gate::{Decision, EXCLUSIVE_FOR, Options, Query, Step};
use super::registry::{Kind, Limits, Registry, RegistryError};

/// How long tasks reuse the digest of a tag. A deploy always queries the registry.
const TAG_CACHED_MS: u64 = 60_000;
/// The size limit of a manifest that is shared through the cluster's gate.
const SHARED_BYTES_MAX: usize = 256 << 10;
/// The interval between checks while another machine sends the same request.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A pull waits for rate limits for at most this long per request. After that, it fails.
const LIMIT_WAIT_MAX: Duration = Duration::from_secs(30);
/// The same for a lookup.
const LOOKUP_LIMIT_WAIT_MAX: Duration = Duration::from_secs(10);

/// Reaches the peer that keeps a registry's gate.
pub trait Coordinator: Send + Sync {
    /// Returns `None` if no peer responds.
    fn send(&self, query: Query) -> BoxFuture<'_, Option<Decision>>;
}

/// The initiator of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A task or another automatic mechanism, which retries by itself.
    Task,
    /// A user's pull.
    Pull,
    /// A user's deploy, which waits only briefly for a rate limit to end.
    Lookup,
}

/// A registry whose requests pass through the gate.
pub(super) struct Throttled {
    pub registry: Registry,
    images: Images,
    scope: String,
    purpose: Purpose,
    /// This is the second turn of a mirror, after its registry.
    is_fallback: bool,
}

/// Iterates over the registries that are worth a request. It decides about each one only when its turn comes.
pub(super) struct InTurn<'a>(pub std::slice::Iter<'a, Throttled>);

impl<'a> Iterator for InTurn<'a> {
    type Item = &'a Throttled;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.find(|throttled| throttled.is_due())
    }
}

impl Images {
    /// Shares the state of registry requests with the cluster.
    #[doc(hidden)]
    pub fn coordinate_with(&self, coordinator: Arc<dyn Coordinator>) {
        let _ = self.0.coordinator.set(coordinator);
    }
}

impl Throttled {
    pub fn new(images: &Images, registry: Registry, purpose: Purpose) -> Self {
        // The gate caches manifests, which one namespace must not get from another.
        let scope = match images.namespace() {
            rialto_data::model::app::NAMESPACE => registry.endpoint.scope(),
            other => Digest::of(format!("{other} {}", registry.endpoint.scope()).as_bytes()).hex(),
        };
        Self { scope, registry, images: images.clone(), purpose, is_fallback: false }
    }

    /// Returns the second turn of a mirror, or `None` for the registry itself.
    pub fn fallback(&self) -> Option<Self> {
        if !self.is_mirror() {
            return None;
        }

        let registry = Registry::new(&self.images, self.registry.endpoint.clone());
        Some(Self { is_fallback: true, ..Self::new(&self.images, registry, self.purpose) })
    }

    pub fn is_mirror(&self) -> bool {
        self.registry.endpoint.upstream.is_some()
    }

    pub fn is_fallback(&self) -> bool {
        self.is_fallback
    }

    pub fn is_down(&self) -> bool {
        self.images.0.outages.is_down(self.registry.host())
    }

    fn is_upstream_down(&self) -> bool {
        self.registry.endpoint.upstream.as_ref().is_some_and(|host| self.images.0.outages.is_down(host))
    }

    fn is_due(&self) -> bool {
        if self.is_fallback {
            return self.is_down() && self.is_upstream_down();
        }
        !self.is_mirror() || !self.is_down()
    }

    /// Returns the time limits of a request without a deadline.
    pub fn limits(&self) -> Limits {
        self.limits_until(None)
    }

    fn limits_until(&self, deadline: Option<tokio::time::Instant>) -> Limits {
        let is_brief = self.is_mirror() && !self.is_fallback && !self.is_upstream_down();
        Limits::new(is_brief, deadline)
    }

    /// Returns the digest of the endpoint's tag, or confirms the endpoint's digest.
    pub async fn resolve(&self) -> Result<Digest, RegistryError> {
        self.resolve_until(None).await
    }

    /// Like [`Throttled::resolve`], but waits for no server beyond the deadline.
    pub async fn resolve_until(&self, deadline: Option<tokio::time::Instant>) -> Result<Digest, RegistryError> {
        let limits = self.limits_until(deadline);
        let for_user = self.purpose != Purpose::Task;
        let options = Options { exclusive: !for_user, skip_cache: for_user, skip_backoff: for_user };
        let request = || async {
            let (digest, manifest) = self.registry.resolve(limits).await?;
            if let Some(manifest) = manifest {
                let step = Step::Succeeded { response: String::from_utf8(manifest).ok(), cache_ms: u64::MAX };
                self.report(&self.item("manifest", &digest.to_string()), step, true).await;
            }
            Ok(Some(digest.to_string()))
        };
        let item = self.item("tag", &self.registry.endpoint.version);
        let digest = self.send(&item, options, limits, TAG_CACHED_MS, request).await?;
        digest.as_deref().and_then(Digest::parse).ok_or_else(wrong_response)
    }

    /// Returns a manifest or index. The cluster fetches each digest once.
    pub async fn manifest(&self, digest: &Digest) -> Result<Vec<u8>, RegistryError> {
        let options = Options { exclusive: true, skip_cache: false, skip_backoff: self.purpose != Purpose::Task };
        let version = digest.to_string();
        let limits = self.limits();
        let request = || async {
            let text = String::from_utf8(self.registry.manifest(&version, limits).await?);
            text.map(Some).map_err(|_| Kind::Refused.because("the registry returned a manifest that is not UTF-8"))
        };
        let text = self.send(&self.item("manifest", &version), options, limits, u64::MAX, request).await?;
        text.map(String::into_bytes).filter(|bytes| Digest::of(bytes) == *digest).ok_or_else(wrong_response)
    }

    /// Runs the download of a blob. The pull election already gives each blob to one machine.
    pub async fn download<F>(&self, digest: &Digest, download: impl Fn() -> F) -> Result<(), RegistryError>
    where
        F: Future<Output = Result<(), RegistryError>>,
    {
        let options = Options { exclusive: false, skip_cache: true, skip_backoff: self.purpose != Purpose::Task };
        let request = || futures::TryFutureExt::map_ok(download(), |()| None);
        self.send(&self.item("blob", &digest.to_string()), options, self.limits(), 0, request).await.map(drop)
    }

    fn item(&self, kind: &str, version: &str) -> String {
        let endpoint = &self.registry.endpoint;
        format!("{kind} {} {} {version}", endpoint.upstream.as_deref().unwrap_or_default(), endpoint.repository)
    }

    /// Sends a request if the gate allows it, and reports the outcome.
    async fn send<F>(
        &self,
        item: &str,
        options: Options,
        limits: Limits,
        cache_ms: u64,
        request: impl Fn() -> F,
    ) -> Result<Option<String>, RegistryError>
    where
        F: Future<Output = Result<Option<String>, RegistryError>>,
    {
        // Another request may have found the outage while this one waited for a download slot.
        if !self.is_fallback && !self.is_due() {
            return Err(Kind::Unreachable.because("the mirror is skipped because it has just failed"));
        }

        let mut may_wait = match self.purpose {
            _ if limits.is_brief => Duration::ZERO,
            Purpose::Lookup => LOOKUP_LIMIT_WAIT_MAX,
            Purpose::Task | Purpose::Pull => LIMIT_WAIT_MAX,
        };
        loop {
            let error = match self.begin(item, options).await {
                (Decision::Cached { response }, _) => return Ok(Some(response)),
                (Decision::Blocked { error }, _) => error,
                (Decision::Proceed | Decision::Wait, in_cluster) => match request().await {
                    Ok(response) => {
                        self.observe(None);
                        self.report(item, Step::Succeeded { response: response.clone(), cache_ms }, in_cluster).await;
                        return Ok(response);
                    }
                    // A back-off would block the mirror's second turn.
                    Err(error) if limits.is_brief && error.kind.is_transient() => {
                        self.observe(Some(&error));
                        self.report(item, Step::Abandoned, in_cluster).await;
                        return Err(error);
                    }
                    Err(error) => match self.report(item, Step::Failed(error.clone()), in_cluster).await {
                        Decision::Blocked { error } => error,
                        _ => return Err(error),
                    },
                },
            };

            let wait = Duration::from_millis(error.retry_after_ms.unwrap_or(0)).max(POLL_INTERVAL);
            if error.kind == Kind::Limited && wait <= may_wait && limits.allows(wait) {
                may_wait -= wait;
                tokio::time::sleep(wait).await;
                continue;
            }

            self.observe(Some(&error));
            if error.kind == Kind::Limited || self.purpose == Purpose::Task {
                let reason = format!("{error} (requests are paused for {} s)", wait.as_millis().div_ceil(1_000));
                return Err(RegistryError { reason, ..error });
            }
            return Err(error);
        }
    }

    /// Records what the outcome of a request says about its host.
    fn observe(&self, error: Option<&RegistryError>) {
        let host = self.registry.host();
        let outages = &self.images.0.outages;

        // A firewall may deny the registry, or only the mirror may have the credentials. It is the only source then.
        let is_closed = |error: &RegistryError| error.kind == Kind::Denied && !self.is_mirror();
        if let Some(error) = error
            && (error.kind.is_transient() || error.kind == Kind::Limited || is_closed(error))
        {
            if self.is_mirror() && !self.is_down() {
                tracing::warn!(mirror = host, reason = error.reason, "skipping a registry mirror for a while");
            }
            outages.begin(host);
        } else if self.is_fallback || !self.is_mirror() {
            // A success on a mirror's first turn ends no outage: the request began before the one that failed.
            outages.end(host);
        }
    }

    /// Returns the decision, and whether the cluster's gate made it. It is `Wait` only after waiting too long.
    async fn begin(&self, item: &str, options: Options) -> (Decision, bool) {
        let started = Instant::now();
        loop {
            match self.locally(item, Step::Begin(Options { exclusive: false, ..options })) {
                // The cluster's gate knows whether another machine has succeeded since.
                Decision::Blocked { error } if error.kind.is_shared() && error.kind != Kind::Limited => {}
                Decision::Proceed | Decision::Wait => {}
                decision => return (decision, false),
            }
            let decided = match self.in_cluster(item, Step::Begin(options)).await {
                Some(decision) => (decision, true),
                None => (self.locally(item, Step::Begin(options)), false),
            };
            if decided.0 != Decision::Wait || started.elapsed() > 3 * EXCLUSIVE_FOR {
                return decided;
            }
            tokio::time::sleep((started.elapsed() / 4).max(POLL_INTERVAL)).await;
        }
    }

    /// Reports an outcome to this machine's gate, and to the cluster's if `in_cluster` is set.
    async fn report(&self, item: &str, step: Step, in_cluster: bool) -> Decision {
        let local = self.locally(item, step.clone());
        let shared = match step {
            _ if !in_cluster => return local,
            Step::Failed(error) if !error.kind.is_shared() => Step::Abandoned,
            Step::Succeeded { response, cache_ms } => {
                Step::Succeeded { response: response.filter(|text| text.len() <= SHARED_BYTES_MAX), cache_ms }
            }
            step => step,
        };
        match self.in_cluster(item, shared).await {
            Some(blocked @ Decision::Blocked { .. }) => blocked,
            _ => local,
        }
    }

    fn query(&self, item: &str, step: Step) -> Query {
        Query { scope: self.scope.clone(), item: item.to_owned(), step }
    }

    fn locally(&self, item: &str, step: Step) -> Decision {
        self.images.0.gate.handle(self.query(item, step), Instant::now())
    }

    async fn in_cluster(&self, item: &str, step: Step) -> Option<Decision> {
        self.images.0.coordinator.get()?.send(self.query(item, step)).await
    }
}

fn wrong_response() -> RegistryError {
    Kind::Local.because("the cluster's cache holds an invalid response of the registry")
}
