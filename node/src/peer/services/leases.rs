//! Acquires and renews the leases that tasks need from the lock group.
//!
//! Each task has a [`LeaseRenewer`], the state machine that decides on requests and deadlines. This module performs its
//! actions.

use std::collections::HashMap;
use std::future::pending;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_locks::KeySpace;
use rialto_node_api::key_space_of;
use rialto_node_driver::clock;
use rialto_node_driver::handle::Handle;
use rialto_node_driver::ports::LeasePort;
use rialto_node_executor::deadlines::Deadlines;
use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded};
use rialto_protocol::Event;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::lease::{LeaseAction, LeaseRenewer, LockRequest, LockResponse, Need};
use rialto_protocol::permits::PermitRequest;
use rialto_protocol::rights::RightsRequest;
use tokio::sync::{OnceCell, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::locks::Locks;
use crate::peer::context::Context;

/// Timeout for revoking leases at shutdown. Leases that remain expire by themselves.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

enum Command {
    Acquire(ClaimId, Need),
    Release(ClaimId),
    Rights(RightsRequest),
    Permits(PermitRequest),
}

/// The driver's handle for acquiring and releasing leases. It is created before the lock group starts.
#[derive(Clone)]
pub struct LeaseManager {
    // The queue is bounded by this machine's claims, which the market limits, and one request per namespace and
    // per service with a disruption budget.
    commands: mpsc::UnboundedSender<Command>,
    keepers: TaskTracker,
}

/// The receiving end of the manager's commands.
pub struct Commands(mpsc::UnboundedReceiver<Command>);

impl LeasePort for LeaseManager {
    fn acquire(&self, claim: ClaimId, need: Need) {
        // Sending fails only during shutdown.
        let _ = self.commands.send(Command::Acquire(claim, need));
    }

    fn release(&self, claim: ClaimId) {
        let _ = self.commands.send(Command::Release(claim));
    }

    fn rights(&self, request: RightsRequest) {
        let _ = self.commands.send(Command::Rights(request));
    }

    fn permits(&self, request: PermitRequest) {
        let _ = self.commands.send(Command::Permits(request));
    }
}

impl LeaseManager {
    pub fn new() -> (Self, Commands) {
        let (commands, taken) = mpsc::unbounded_channel();
        (Self { commands, keepers: TaskTracker::new() }, Commands(taken))
    }

    /// Waits until the released leases are revoked, so that other machines can acquire them immediately.
    pub async fn wait_for_revocations(&self, handle: &Handle) {
        self.keepers.close();
        if timeout(handle.wait_time(SHUTDOWN_TIMEOUT, 8), self.keepers.wait()).await.is_err() {
            tracing::debug!("some leases were not revoked in time and will expire");
        }
    }

    /// Executes commands until the peer closes. Leases stay valid after that, so a restarted peer can renew them.
    /// Without a lock group replica, every request fails.
    pub fn start(&self, cx: &Context, Commands(commands): Commands, locks: Option<Locks>, deadlines: Deadlines) {
        let keepers = self.keepers.clone();
        let dispatcher = Dispatcher { commands, locks, deadlines, keepers, kept: HashMap::new(), jobs: JoinSet::new() };
        cx.supervise(Name::Leases, dispatcher, |cx, dispatcher| Box::pin(dispatcher.run(cx)));
    }
}

/// Starts a job for each command. The jobs run on while the worker restarts, so no renewal or response is lost.
struct Dispatcher {
    commands: mpsc::UnboundedReceiver<Command>,
    locks: Option<Locks>,
    deadlines: Deadlines,
    keepers: TaskTracker,
    /// Cancelling a token releases the claim's lease.
    kept: HashMap<ClaimId, CancellationToken>,
    jobs: JoinSet<()>,
}

impl Dispatcher {
    async fn run(&mut self, cx: &Context) -> Result<(), Failure> {
        loop {
            succeeded();
            tokio::select! {
                command = self.commands.recv() => self.execute(command.or_closed()?, cx.events.clone()),
                Some(ended) = self.jobs.join_next() => joined(ended)?,
            }
        }
    }

    fn execute(&mut self, command: Command, events: mpsc::Sender<Event>) {
        let locks = self.locks.clone();
        match command {
            Command::Acquire(claim, need) => {
                let released = CancellationToken::new();
                self.kept.insert(claim, released.clone());
                let namespace = need.namespace().to_owned();
                let deadlines = self.deadlines.clone();
                let runner = LeaseRunner { claim, namespace, space: OnceCell::new(), locks, deadlines, events };
                self.jobs.spawn(self.keepers.track_future(runner.keep(LeaseRenewer::new(&claim, need), released)));
            }
            Command::Rights(request) => {
                let namespace = request.namespace.clone();
                self.jobs.spawn(async move {
                    let result = match locks {
                        Some(locks) => locks.rights_request(request).await,
                        None => Err("this peer's replica has failed".into()),
                    };
                    if let Err(error) = &result {
                        tracing::debug!(namespace, error, "cannot settle the rights under a hard limit");
                    }
                    // Sending fails only during shutdown.
                    let _ = events.send(Event::Rights { namespace, result }).await;
                });
            }
            Command::Permits(request) => {
                let name = request.name.clone();
                self.jobs.spawn(async move {
                    let result = match locks {
                        Some(locks) => locks.permit_request(request).await,
                        None => Err("this peer's replica has failed".into()),
                    };
                    if let Err(error) = &result {
                        tracing::debug!(name, error, "cannot obtain the permits under a disruption budget");
                    }
                    // Sending fails only during shutdown.
                    let _ = events.send(Event::Permits { name, result }).await;
                });
            }
            Command::Release(claim) => {
                self.kept.remove(&claim).inspect(CancellationToken::cancel);
            }
        }
    }
}

/// The runner of one task's lease.
struct LeaseRunner {
    claim: ClaimId,
    namespace: String,
    /// The key space of the namespace, which holds the lease.
    space: OnceCell<KeySpace>,
    locks: Option<Locks>,
    deadlines: Deadlines,
    events: mpsc::Sender<Event>,
}

impl LeaseRunner {
    async fn request(&self, ask: LockRequest) -> Result<LockResponse, String> {
        let locks = self.locks.as_ref().ok_or("this peer's replica has failed; see the peer's log for the cause")?;

        // The others have marked this machine down and send its tasks no traffic. A renewal would block the replacement.
        if locks.handle.hangs() {
            return Err("this peer hangs".into());
        }

        let find =
            || async { key_space_of(&locks.handle, &self.namespace).await.ok_or("the namespace is unknown here") };
        let space = self.space.get_or_try_init(find).await?.clone();
        locks.in_key_space(space).await.map_err(|error| error.to_string())?.lease_request(ask).await
    }

    async fn keep(self, mut keeper: LeaseRenewer, released: CancellationToken) {
        let mut asking: Option<BoxFuture<'_, Result<LockResponse, String>>> = None;
        let mut is_released = false;
        let mut acts = keeper.turn(clock::now().ms);
        loop {
            for act in acts {
                match act {
                    LeaseAction::Ask(ask) => asking = Some(self.request(ask).boxed()),
                    LeaseAction::Until(until_ms) => self.deadlines.set(self.claim, until_ms),
                    // Sending fails only during shutdown.
                    LeaseAction::Say(word) => drop(self.events.send(Event::Lease { claim: self.claim, word }).await),
                }
            }
            if keeper.is_over() {
                return;
            }
            acts = tokio::select! {
                answer = answered(&mut asking) => {
                    asking = None;
                    keeper.answered(clock::now().ms, answer)
                }
                () = clock::sleep_until(keeper.next_deadline()) => keeper.turn(clock::now().ms),
                () = released.cancelled(), if !is_released => {
                    (is_released, asking) = (true, None);
                    keeper.release(clock::now().ms)
                }
            };
        }
    }
}

async fn answered(asking: &mut Option<BoxFuture<'_, Result<LockResponse, String>>>) -> Result<LockResponse, String> {
    match asking {
        Some(asking) => asking.await,
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::lease::LeaseReport;
    use rialto_protocol::model::singleton::Guard;

    use super::*;
    use crate::peer::context::tests::{context, restart};

    #[tokio::test(start_paused = true)]
    async fn leases_report_and_can_be_released_after_a_restart() {
        let (cx, _, mut events) = context();
        let (leases, commands) = LeaseManager::new();
        leases.start(&cx, commands, None, Deadlines::default());
        let need = Need {
            guard: Guard::Once,
            name: "default/a/b".into(),
            run: "1".into(),
            floor: None,
            holder: "a".into(),
            fence: None,
        };
        leases.acquire(ClaimId([1; 16]), need.clone());
        leases.acquire(ClaimId([2; 16]), need);
        for held in [2, 1] {
            restart(Name::Leases).await;
            assert_eq!(leases.keepers.len(), held);
            let Ok(Event::Lease { claim, word: LeaseReport::Waits(_) }) = events.try_recv() else {
                panic!("a report is lost")
            };
            leases.release(claim);
        }
        leases.wait_for_revocations(&cx.handle).await;
        assert!(leases.keepers.is_empty());
    }
}
