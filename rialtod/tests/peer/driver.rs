//! Tests the driver with the real brain and store on a single peer: requests are executed, durable and survive a
//! restart.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_node::driver::counters::Counters;
use rialto_node::driver::ports::{Leases, Network, Ports, Tasks};
use rialto_node::driver::{Channels, Ended};
use rialto_node::events::EventLog;
use rialto_node::handle::Handle;
use rialto_node::identity::{ClusterMembership, Identity};
use rialto_node::store::Store;
use rialto_node::verify::verify;
use rialto_protocol::base::ids::{ChangeId, ClaimId, InvitationId, PeerId};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::{Description, Request, TaskReport};
use rialto_protocol::lease::Need;
use rialto_protocol::model::{AppSpec, Executor, Health, Resources, ServiceSpec, TaskSpec};
use rialto_protocol::view::TaskFilter;
use rialto_protocol::wire::Message;
use rialto_protocol::{Config, Event, FORGET_AFTER_MS};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

struct NoOp;

impl Leases for NoOp {
    fn acquire(&self, _: ClaimId, _: Need) {}
    fn release(&self, _: ClaimId) {}
}

impl Network for NoOp {
    fn send(&self, _: PeerId, _: Message) {}
    fn links(&self, _: Vec<(PeerId, Vec<String>)>) {}
    fn members(&self, _: Vec<(PeerId, Vec<String>)>) {}
}

/// An executor that records its commands for the test.
struct RecordingTasks(mpsc::UnboundedSender<(&'static str, ClaimId)>);

impl Tasks for RecordingTasks {
    fn start(&self, claim: ClaimId, _: Arc<TaskSpec>) {
        let _ = self.0.send(("start", claim));
    }
    fn stop(&self, claim: ClaimId, _: u64) {
        let _ = self.0.send(("stop", claim));
    }
    fn forget(&self, claim: ClaimId) {
        let _ = self.0.send(("forget", claim));
    }
}

/// One process run of a peer without a mesh.
pub struct TestPeer {
    pub handle: Handle,
    events: mpsc::Sender<Event>,
    commands: mpsc::UnboundedReceiver<(&'static str, ClaimId)>,
    log: EventLog,
    stop: CancellationToken,
    ended: oneshot::Receiver<Ended>,
}

impl TestPeer {
    pub async fn begin(data: &Path) -> Self {
        let identity = Identity::load_or_create(data).unwrap();
        let membership = ClusterMembership::load(data).unwrap().unwrap_or_else(|| {
            let founded = ClusterMembership::found(&identity.peer()).unwrap();
            founded.save(data).unwrap();
            founded
        });
        let me = identity.peer();
        let (store, restored) = Store::open(&data.join("ledger.redb")).unwrap();
        let (commands_tx, commands) = mpsc::unbounded_channel();
        let (log, stop) = (EventLog::default(), CancellationToken::new());
        let ports = Ports {
            me,
            sign: Arc::new(move |bytes| identity.sign(bytes)),
            verify: Box::new(verify),
            network: Box::new(NoOp),
            tasks: Arc::new(RecordingTasks(commands_tx)),
            leases: Arc::new(NoOp),
            events: log.clone(),
            counters: Counters::default(),
        };
        let config = Config {
            me,
            cluster: membership.cluster,
            founding: membership.founding,
            chain: membership.chain,
            seed: 1,
            minority_hold_ms: Some(60_000),
            forget_after_ms: FORGET_AFTER_MS,
        };
        let channels = Channels::new();
        let (handle, events) = (channels.handle.clone(), channels.events.clone());
        let ended = channels.start(config, restored, store, ports, stop.clone());
        handle.tell(Request::Describe(description())).await;
        Self { handle, events, commands, log, stop, ended }
    }

    async fn tell(&self, claim: ClaimId, report: TaskReport) {
        self.events.send(Event::Task { claim, report }).await.unwrap();
    }

    /// Waits for the next executor command of a kind.
    async fn order(&mut self, what: &str) -> ClaimId {
        let next = async {
            loop {
                let (kind, claim) = self.commands.recv().await.expect("the driver is running");
                if kind == what {
                    return claim;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(20), next).await.unwrap_or_else(|_| panic!("no {what} came"))
    }

    /// Waits until the only task is in this state.
    async fn until(&self, state: &str) {
        let mut changes = self.handle.changes();
        let seen = async {
            loop {
                changes.borrow_and_update();
                let rows = self.handle.read(|brain, now| brain.view(now).tasks(&TaskFilter::default())).await.unwrap();
                if rows.iter().any(|row| row.state == state) {
                    return;
                }
                changes.changed().await.unwrap();
            }
        };
        tokio::time::timeout(Duration::from_secs(20), seen).await.unwrap_or_else(|_| panic!("never {state}"));
    }

    /// Stops the peer once its state is durable, which the reply to a no-op request indicates.
    pub async fn end(self) {
        assert_eq!(self.handle.request(Request::Drain { on: false }).await, Ok(Reply::Done));
        self.stop.cancel();
        assert!(matches!(self.ended.await, Ok(Ended::Stopped)));
    }
}

fn description() -> Description {
    Description {
        name: "alone".into(),
        addresses: vec!["127.0.0.1:7400".into()],
        labels: BTreeMap::new(),
        capacity: Resources::of(4_000, 4 << 30),
        allows: Vec::new(),
        version: "0".into(),
        executor: Executor::Null,
        network: None,
    }
}

fn deploy(change: u8) -> Request {
    let service = ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() };
    let services = BTreeMap::from([("web".to_owned(), service)]);
    let spec = AppSpec { services, single_run: false };
    Request::Deploy { change: ChangeId([change; 16]), author: "ada".into(), app: "shop".into(), spec }
}

#[tokio::test]
async fn requests_are_executed_and_survive_a_restart() {
    let data = tempfile::tempdir().unwrap();
    let mut peer = TestPeer::begin(data.path()).await;
    peer.events.send(Event::TasksFound).await.unwrap();
    let reply = peer.handle.request(deploy(1)).await.unwrap();
    assert!(matches!(reply, Reply::Changed { copies: 1, changed: true, .. }), "{reply:?}");
    let claim = peer.order("start").await;
    peer.tell(claim, TaskReport::Running { image_digest: None, started_at: 1, health: Health::None, ailment: None })
        .await;
    peer.until("running").await;
    assert!(peer.log.after(0, 100).iter().any(|event| event.subject.contains("shop")));
    peer.end().await;

    // The task kept running. The restarted peer adopts it and does not start it again.
    let mut peer = TestPeer::begin(data.path()).await;
    peer.tell(claim, TaskReport::Running { image_digest: None, started_at: 1, health: Health::None, ailment: None })
        .await;
    peer.events.send(Event::TasksFound).await.unwrap();
    peer.until("running").await;
    let reply = peer.handle.request(deploy(1)).await.unwrap();
    assert!(matches!(reply, Reply::Changed { changed: false, .. }), "the same change again: {reply:?}");
    let gone =
        peer.handle.request(Request::Remove { change: ChangeId([2; 16]), author: "ada".into(), app: "shop".into() });
    gone.await.unwrap();
    assert_eq!(peer.order("stop").await, claim);
    peer.tell(claim, TaskReport::Exited { exit_code: 143, oom_killed: false, ended_at: 2 }).await;
    let refused = peer.handle.request(Request::Scale {
        change: ChangeId([3; 16]),
        author: "ada".into(),
        app: "none".into(),
        service: None,
        replicas: 1,
    });
    assert!(matches!(refused.await, Err(RequestError::NotFound(_))));
    while let Ok((kind, _)) = peer.commands.try_recv() {
        assert_ne!(kind, "start", "nothing is started twice");
    }
    peer.end().await;
}

#[tokio::test]
async fn a_claim_whose_container_is_gone_ends() {
    let data = tempfile::tempdir().unwrap();
    let mut peer = TestPeer::begin(data.path()).await;
    peer.events.send(Event::TasksFound).await.unwrap();
    peer.handle.request(deploy(1)).await.unwrap();
    let lost = peer.order("start").await;
    peer.tell(lost, TaskReport::Running { image_digest: None, started_at: 1, health: Health::None, ailment: None })
        .await;
    peer.until("running").await;
    peer.end().await;

    // After a reboot no task is found, so it restarts under a new claim.
    let mut peer = TestPeer::begin(data.path()).await;
    peer.events.send(Event::TasksFound).await.unwrap();
    assert_ne!(peer.order("start").await, lost);
    peer.end().await;
}

/// A restarted member synchronizes with another peer before it writes, so startup must not wait for a write.
#[tokio::test]
async fn restarted_member_accepts_input_before_it_may_write() {
    let data = tempfile::tempdir().unwrap();
    let peer = TestPeer::begin(data.path()).await;
    let (invitation, secret_hash) = (InvitationId([7; 16]), [8; 32]);
    let invite = Request::Invite { invitation, secret_hash, uses: 1, ttl_ms: 60_000 };
    peer.handle.request(invite).await.unwrap();
    let cluster = ClusterMembership::load(data.path()).unwrap().unwrap().cluster;
    let other = Identity::load_or_create(tempfile::tempdir().unwrap().path()).unwrap().peer();
    peer.handle.request(Request::Admit { key: other, cluster, invitation, secret_hash }).await.unwrap();
    peer.end().await;

    let peer = TestPeer::begin(data.path()).await;
    tokio::select! {
        biased;
        early = peer.handle.request(Request::Drain { on: true }) => panic!("it wrote at once: {early:?}"),
        () = peer.handle.tell(Request::Describe(description())) => {}
    }
    peer.end().await;
}

#[tokio::test]
async fn calls_fail_after_the_driver_stops() {
    let data = tempfile::tempdir().unwrap();
    let peer = TestPeer::begin(data.path()).await;
    let handle = peer.handle.clone();
    peer.end().await;
    assert_eq!(handle.request(deploy(1)).await, Err(RequestError::Busy));
    assert_eq!(handle.read(|_, _| ()).await, None);
}
