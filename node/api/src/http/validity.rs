//! Checks signed tokens against a recent copy of the brain's state, so that most requests need no call to the brain.
//!
//! The copy is made on demand. A peer that serves no tokens never makes one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rialto_node_base::identity::Identity as PeerKey;
use rialto_node_driver::handle::Handle;
pub use rialto_node_workers::catch_up;
use rialto_protocol::ledger::record::Signature;
use rialto_protocol::model::token::{Authority, Grant};
use rialto_protocol::view::{TokenChecker, TokenFault};
use tokio::sync::{Mutex, OnceCell};

use super::error::Problem;

/// The maximum age of the copy, and so the longest time for which a peer accepts a token after it has received the
/// revocation.
const AGE_MAX: Duration = Duration::from_millis(200);

/// Parses a token and verifies its issuer's signature.
pub fn verified(text: &str) -> Option<Grant> {
    Grant::from_text(text, |issuer, hash, signature| PeerKey::verify(issuer, hash, &Signature(*signature)))
}

/// Decides whether tokens and namespaces are valid.
pub struct Validity {
    handle: Handle,
    /// The copy and the time of its arrival. The lock is held while it is renewed, so callers share one call.
    copy: Mutex<Option<(Arc<TokenChecker>, Instant)>>,
    /// Set once this peer has had time to fetch the revocations that it missed while it was down.
    caught_up: OnceCell<()>,
}

impl Validity {
    pub fn new(handle: Handle) -> Self {
        Self { handle, copy: Mutex::default(), caught_up: OnceCell::new() }
    }

    /// Checks a token whose signature is correct. With `namespace`, the token must also still cover that namespace.
    pub async fn check(&self, authority: &Authority, namespace: Option<&str>) -> Result<(), Problem> {
        let Some(grant) = authority.grant() else { return Ok(()) };
        self.caught_up.get_or_try_init(|| catch_up(&self.handle)).await?;
        self.decide(|checker, elapsed_ms| {
            checker.check(grant, elapsed_ms)?;
            let covers = |name| grant.cluster_admin || checker.namespaces_of(authority).iter().any(|own| own == name);
            if namespace.is_none_or(covers) { Ok(()) } else { Err(TokenFault::NamespaceRemoved.into()) }
        })
        .await
    }

    /// The namespaces that a caller is confined to.
    pub async fn namespaces_of(&self, authority: &Authority) -> Result<Vec<String>, Problem> {
        self.decide(|checker, _| Ok(checker.namespaces_of(authority))).await
    }

    /// Fails unless a namespace exists.
    pub async fn require_namespace(&self, name: &str) -> Result<(), Problem> {
        let missing = || {
            let problem = Problem::not_found(format!("namespace {name}")).at("namespace");
            problem.hint("list the namespaces with `rialto namespace ls`")
        };
        self.decide(|checker, _| checker.has_namespace(name).then_some(()).ok_or_else(missing)).await
    }

    /// Discards the copy, so that the next check sees everything that the brain has done so far.
    pub async fn invalidate(&self) {
        *self.copy.lock().await = None;
    }

    /// Passes the copy and its age in ms to `decide`. A refusal is confirmed with a new copy, because the older one may
    /// lack a new machine or namespace.
    async fn decide<T>(&self, decide: impl Fn(&TokenChecker, u64) -> Result<T, Problem>) -> Result<T, Problem> {
        let began = Instant::now();
        let (checker, age_ms) = self.copy_since(began.checked_sub(AGE_MAX).unwrap_or(began)).await?;
        if let Ok(value) = decide(&checker, age_ms) {
            return Ok(value);
        }
        let (checker, age_ms) = self.copy_since(began).await?;
        decide(&checker, age_ms)
    }

    async fn copy_since(&self, oldest: Instant) -> Result<(Arc<TokenChecker>, u64), Problem> {
        let mut copy = self.copy.lock().await;
        if let Some((checker, made)) = copy.as_ref().filter(|(_, made)| *made >= oldest) {
            return Ok((checker.clone(), made.elapsed().as_millis() as u64));
        }
        let checker = self.handle.view(|view| Arc::new(view.token_checker())).await;
        let checker = checker.ok_or_else(Problem::going_down)?;
        *copy = Some((checker.clone(), Instant::now()));
        Ok((checker, 0))
    }
}
