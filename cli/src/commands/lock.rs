//! `rialto locks run`: acquires a lock and runs a command under it.

use std::time::Duration;

use rialto_client::Client;

use super::lock_program::{self, Held, Signals};
use super::lock_session::{self, LockRequest, Session};
use crate::args::Lock;
use crate::exit::{Exit, Failure};

/// How long after `--timeout` the command waits for a peer's response. A lock group without a quorum reports that sooner.
const RESPONSE_MAX: Duration = Duration::from_secs(10);

pub async fn lock(client: &Client, lock: Lock) -> Result<Exit, Failure> {
    let wait = if lock.no_wait { Some(Duration::ZERO) } else { lock.wait };
    let request = LockRequest { name: &lock.name, value: "", ttl_seconds: lock.lease.ttl, wait };
    let (session, token) = acquire(client, &request).await?;
    run(&lock.command, &request, token, session).await
}

/// Waits for the lock, unless a signal interrupts the wait.
pub async fn acquire(client: &Client, request: &LockRequest<'_>) -> Result<(Session, i64), Failure> {
    let mut signals = Signals::new()?;
    let limit = request.wait.map_or(Duration::MAX, |wait| wait.saturating_add(RESPONSE_MAX));
    tokio::select! {
        () = tokio::time::sleep(limit) => {
            Err(Failure::new(Exit::NotHeld, format!("timed out waiting for {}: the peer does not respond", request.name)))
        }
        held = lock_session::hold(client, request) => held.map(|(session, place)| (session, place.token)),
        // Disconnecting leaves the queue, and the lease expires by itself.
        signal = signals.next() => Err(Failure::silent(Exit::Task(128 + signal as i32 as u8))),
    }
}

/// Runs a command under the lock, then releases the lock.
pub async fn run(command: &[String], request: &LockRequest<'_>, token: i64, session: Session) -> Result<Exit, Failure> {
    let held = Held { name: request.name, token, ttl: Duration::from_secs(request.ttl_seconds.into()) };
    let ended = lock_program::run(command, &held, &session).await;
    if !session.has_ended() {
        session.end().await;
    }
    ended
}
