//! Tries out containers at the start and after failed starts of tasks, and tells the brain what this machine lacks.
//!
//! A machine that lacks something tries again, so it recovers without a restart. A fit machine has no timer.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use rialto_node_executor::Sessions;
use rialto_node_runner::{BoxFuture, Failure, Name, Next, Worker};
use rialto_primitives::Backoff;
use rialto_protocol::Input;
use rialto_protocol::model::fitness::Ability;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::peer::context::Context;

/// The pauses between the trials of a machine that lacks something.
const RETRY: Backoff = Backoff::from_ms(2_000, 30_000);
/// So many failed starts cause a trial. Most are the fault of their task, so such trials keep this distance.
const FAILED_STARTS: u64 = 2;
const DISTANCE_MIN: Duration = Duration::from_secs(10);
/// The interval at which a machine with a full disk checks for space. It is short, because bids resume with the space.
const FULL_DISK_POLL: Duration = Duration::from_secs(1);
/// How long the first trial may hold up the end of the adoption. The machine then counts as unfit until the trial ends.
const ADOPTION_WAIT: Duration = Duration::from_secs(15);
/// How long the first trial may hold up the API.
const API_WAIT: Duration = Duration::from_secs(3);

/// How far the first trial is.
#[derive(Clone)]
pub struct FirstTrial {
    is_reported: watch::Receiver<bool>,
    /// Whether a trial has come to a result.
    pub has_result: watch::Receiver<bool>,
}

impl FirstTrial {
    /// Waits until the brain knows enough to bid only for what this machine can do.
    pub async fn reported(&mut self) {
        // An error means that the peer is shutting down.
        let _ = self.is_reported.wait_for(|is_reported| *is_reported).await;
    }

    /// Waits briefly for the same, so that the API's first answers describe a machine that has been tried.
    pub async fn reported_or_late(&mut self) {
        let _ = timeout(API_WAIT, self.reported()).await;
    }
}

/// Starts the worker. The brain must already have the machine's description.
pub fn start(cx: &Context, sessions: Sessions) -> FirstTrial {
    let is_reported = watch::Sender::new(false);
    let has_result = watch::Sender::new(false);
    let first = FirstTrial { is_reported: is_reported.subscribe(), has_result: has_result.subscribe() };
    cx.start(Name::Trials, move |cx| Trials {
        cx,
        sessions: sessions.clone(),
        is_reported: is_reported.clone(),
        has_result: has_result.clone(),
        lacks: BTreeMap::new(),
        retry: RETRY,
        failed_starts: None,
        not_before: Instant::now(),
    });
    first
}

struct Trials {
    cx: Context,
    sessions: Sessions,
    is_reported: watch::Sender<bool>,
    has_result: watch::Sender<bool>,
    lacks: BTreeMap<Ability, String>,
    retry: Backoff,
    /// The count of failed starts before the last trial that had a result.
    failed_starts: Option<u64>,
    /// The earliest time of the next trial that failed starts cause.
    not_before: Instant,
}

impl Worker for Trials {
    fn changes(&self) -> BoxFuture<'static, bool> {
        let mut count = self.sessions.failed_starts();
        let due = *count.borrow() + FAILED_STARTS;
        Box::pin(async move { count.wait_for(|count| *count >= due).await.is_ok() })
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        let failed_starts = *self.sessions.failed_starts().borrow();
        let has_new_failures = self.failed_starts.is_some_and(|before| before != failed_starts);
        if has_new_failures {
            sleep_until(self.not_before).await;
        }

        // Many kernels lack only user namespaces, and do so for good. They need not repeat the other containers.
        let is_unchanged = self.failed_starts == Some(failed_starts);
        let only_user_namespaces = is_unchanged && self.lacks.keys().eq([&Ability::UserNamespaces]);

        let sessions = self.sessions.clone();
        let mut trial = pin!(sessions.try_containers(only_user_namespaces));
        let results = match timeout(ADOPTION_WAIT, &mut trial).await {
            Ok(results) => results,
            Err(_) => {
                self.report_delay().await?;
                trial.await
            }
        };

        // The brain does not bid while the disk is full.
        let Some(results) = results else {
            self.is_reported.send_replace(true);
            return Ok(Next::After(FULL_DISK_POLL));
        };
        for (ability, result) in results {
            self.report(ability, result).await?;
        }
        self.cx.flush().await?;
        self.has_result.send_replace(true);
        self.is_reported.send_replace(true);

        self.failed_starts = Some(failed_starts);
        if has_new_failures {
            self.not_before = Instant::now() + DISTANCE_MIN;
        }
        if self.lacks.is_empty() {
            self.retry.reset();
            return Ok(Next::OnChange);
        }
        Ok(Next::Within(self.retry.fail()))
    }
}

impl Trials {
    /// Lets the adoption end without the first trial's result.
    async fn report_delay(&mut self) -> Result<(), Failure> {
        let is_reported = *self.is_reported.borrow();
        if !is_reported {
            let reason = "its first test container has not ended yet; wait, and see whether the machine is overloaded";
            self.report(Ability::Containers, Err(reason.into())).await?;
            self.cx.flush().await?;
            self.is_reported.send_replace(true);
        }
        Ok(())
    }

    async fn report(&mut self, ability: Ability, result: Result<(), String>) -> Result<(), Failure> {
        self.cx.send(Input::Tried { ability, result: result.clone() }).await?;
        match result {
            Err(reason) if self.lacks.get(&ability) != Some(&reason) => {
                tracing::warn!("this machine cannot {}: {reason}", ability.action());
                self.lacks.insert(ability, reason);
            }
            Ok(()) if self.lacks.remove(&ability).is_some() => {
                tracing::info!("this machine can now {}", ability.action());
            }
            _ => {}
        }
        Ok(())
    }
}
