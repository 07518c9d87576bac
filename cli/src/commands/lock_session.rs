//! Keeps a lease alive and acquires a lock with it.
//!
//! The client measures the TTL from when it sent the last successful renewal, less 2% for clock drift, on a clock that
//! keeps running during suspend. The lock group measures from when it received the renewal, so the lease always expires
//! on the client first.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use rialto_client::{Client, Error};
use rialto_protocol::api::{ErrorCode, LockEntry, LockEntryBody, LockLine};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::exit::{Exit, Failure};
use crate::output::report;

/// The timeout for revoking a lease, and its limit on slow links.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(3);
const REVOKE_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The delay before retrying a failed renewal or rejoining a queue.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The maximum interval between clock checks. Timers pause while the machine is suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A lease that is renewed in the background until it is revoked or dropped.
pub struct Session {
    client: Client,
    pub id: String,
    ends: watch::Receiver<Ends>,
    renewer: JoinHandle<()>,
    /// How long the grant took, which shows how far away the lock group is.
    grant_time: Duration,
}

/// When a lease expires unless it is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ends {
    At(Duration),
    /// The lease has expired or was revoked.
    Ended,
}

impl Session {
    pub async fn begin(client: &Client, ttl_seconds: u32) -> Result<Self, Error> {
        let sent_at = now();
        let granted = client.lock_session(ttl_seconds).await?.data;
        let ttl = Duration::from_secs(granted.ttl_seconds.into());
        let (expiry, ends) = watch::channel(Ends::At(sent_at + safe(ttl)));
        let renewer = tokio::spawn(renew(client.clone(), granted.session.clone(), ttl, expiry));
        Ok(Self {
            client: client.clone(),
            id: granted.session,
            ends,
            renewer,
            grant_time: now().saturating_sub(sent_at),
        })
    }

    /// Waits until at most `ahead` remains of the lease.
    pub async fn is_about_to_end(&self, ahead: Duration) {
        let mut ends = self.ends.clone();
        loop {
            let left = match *ends.borrow_and_update() {
                Ends::At(at) => at.saturating_sub(now() + ahead),
                Ends::Ended => return,
            };
            if left.is_zero() {
                return;
            }
            tokio::select! {
                () = sleep(left.min(CLOCK_CHECK_INTERVAL)) => {}
                Ok(()) = ends.changed() => {}
            }
        }
    }

    /// Returns whether the lock group has ended the lease, so that another client may hold the lock.
    pub fn has_ended(&self) -> bool {
        matches!(*self.ends.borrow(), Ends::Ended)
    }

    /// Revokes the lease, which releases its lock. If the request fails, the lease expires by itself.
    pub async fn end(self) {
        self.renewer.abort();
        let limit = (4 * self.grant_time).clamp(REVOKE_TIMEOUT, REVOKE_TIMEOUT_MAX);
        if !matches!(timeout(limit, self.client.end_lock_session(&self.id)).await, Ok(Ok(()))) {
            report("cannot revoke the lease; it will expire at the end of its TTL");
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.renewer.abort();
    }
}

/// Renews a lease three times per TTL.
async fn renew(client: Client, id: String, ttl: Duration, expiry: watch::Sender<Ends>) {
    let mut pause = ttl / 3;
    loop {
        sleep(pause).await;
        let sent_at = now();
        pause = match timeout(ttl / 3, client.renew_lock_session(&id)).await {
            Ok(Ok(renewed)) => {
                let ttl = Duration::from_secs(renewed.data.ttl_seconds.into());
                expiry.send_replace(Ends::At(sent_at + safe(ttl)));
                ttl / 3
            }
            Ok(Err(error)) if error.code() == Some(ErrorCode::NotFound) => {
                expiry.send_replace(Ends::Ended);
                return;
            }
            Ok(Err(_)) | Err(_) => RETRY_DELAY,
        };
    }
}

/// Returns the part of a TTL that the holder may rely on.
fn safe(ttl: Duration) -> Duration {
    ttl - ttl / 50
}

/// Returns the time since boot, including time in suspend.
fn now() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
    // Every supported system has this clock.
    clock_gettime(CLOCK).map(Duration::from).unwrap_or_default()
}

/// A request for a lock or a leadership.
pub struct LockRequest<'a> {
    pub name: &'a str,
    pub value: &'a str,
    pub ttl_seconds: u32,
    /// The maximum wait. Zero fails at once if the lock is held, and `None` waits indefinitely.
    pub wait: Option<Duration>,
}

/// Waits until the lock is acquired. If the peer fails, the old place in the queue is in an unknown state, so this
/// joins the end of the queue with a new lease.
pub async fn hold(client: &Client, request: &LockRequest<'_>) -> Result<(Session, LockEntry), Failure> {
    let began = now();
    loop {
        let left = request.wait.map(|wait| wait.saturating_sub(now().saturating_sub(began)));
        let lost = match once(client, request, left).await? {
            Waited::Held(session, place) => return Ok((session, place)),
            Waited::Lost(error) => error,
        };
        if left.is_some_and(|left| left.is_zero()) {
            return Err(lost.into());
        }
        let Failure { message, .. } = lost.into();
        report(format!("still waiting for {}, retrying after an error: {message}", request.name));
        sleep(RETRY_DELAY).await;
    }
}

enum Waited {
    Held(Session, LockEntry),
    /// The attempt failed and may be retried.
    Lost(Error),
}

async fn once(client: &Client, request: &LockRequest<'_>, left: Option<Duration>) -> Result<Waited, Failure> {
    let session = match Session::begin(client, request.ttl_seconds).await {
        Ok(session) => session,
        // Retry a transient error unless the caller does not want to wait.
        Err(error) if is_transient(&error) && left.is_none_or(|left| !left.is_zero()) => {
            return Ok(Waited::Lost(error));
        }
        Err(error) => return Err(error.into()),
    };
    let body = LockEntryBody {
        session: session.id.clone(),
        value: request.value.to_owned(),
        wait_ms: left.map(|left| left.as_millis() as u64),
    };
    let waited = wait(client, request.name, &body, &session).await;
    match waited {
        Ok(place) => Ok(Waited::Held(session, place)),
        Err(error) => {
            let late = match &error {
                Error::Refused(body) => matches!(body.code, ErrorCode::TimedOut | ErrorCode::Conflict),
                _ => false,
            };
            session.end().await;
            match error {
                error if late => Err(Failure { exit: Exit::NotHeld, ..error.into() }),
                error if is_transient(&error) => Ok(Waited::Lost(error)),
                error => Err(error.into()),
            }
        }
    }
}

/// Returns whether an error may be transient.
fn is_transient(error: &Error) -> bool {
    match error {
        // A new attempt replaces an expired session, but not a missing namespace.
        Error::Refused(body) if body.code == ErrorCode::NotFound => body.place.as_deref() != Some("namespace"),
        Error::Refused(body) => {
            matches!(body.code, ErrorCode::Busy | ErrorCode::Unreachable | ErrorCode::Internal)
        }
        Error::BrokeOff { .. } | Error::Silent { .. } => true,
        Error::NoPeer(tried) => tried.iter().all(|tried| !tried.forbidden),
        Error::Unreadable { .. } | Error::Source(_) => false,
    }
}

async fn wait(client: &Client, name: &str, body: &LockEntryBody, session: &Session) -> Result<LockEntry, Error> {
    let broke_off = || Error::BrokeOff { peer: "the peer".into(), why: "it is shutting down".into() };
    let waiting = async {
        let mut lines = client.wait_for_lock(name, body).await?;
        loop {
            match lines.next().await? {
                Some(LockLine::Waiting(before)) => report(format!("waiting for {name}: {before} ahead in the queue")),
                Some(LockLine::Held(place)) => return Ok(place),
                Some(LockLine::Failed(failed)) => return Err(Error::Refused(failed)),
                None => return Err(broke_off()),
            }
        }
    };
    tokio::select! {
        waited = waiting => waited,
        // The place in the queue ends with the lease.
        () = session.is_about_to_end(Duration::ZERO) => Err(broke_off()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_expires_on_the_client_first() {
        assert_eq!(safe(Duration::from_secs(15)), Duration::from_millis(14_700));
        assert!(now() > Duration::ZERO);
    }
}
