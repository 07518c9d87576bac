//! Connects this machine's copies of block volumes to the brain, the lock group and the executor.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_block::{Copies, Daemon, Settings, frontend};
use rialto_node_executor::{BlockVolumes, Sessions};
use rialto_protocol::Input;
use rialto_protocol::base::ids::{PeerId, VolumeId};
use rialto_protocol::model::copies::CopyReport;
use rialto_protocol::model::register::{RegisterReply, RegisterRequest};
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::locks::Locks;
use crate::peer::lifecycle::executor::cgroup_prefix;

/// The interval at which a machine that cannot mount block volumes checks again.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The copies, and their way to the brain and the lock group, which start later.
pub struct CopyService {
    /// `None` if the machine runs no containers.
    pub copies: Option<Copies>,
    link: Arc<Link>,
}

#[derive(Default)]
struct Link {
    /// The newest report of each copy that the brain has not got yet.
    reports: Mutex<BTreeMap<VolumeId, CopyReport>>,
    has_reports: Notify,
    locks: OnceLock<Locks>,
}

impl Daemon for Link {
    fn report(&self, volume: VolumeId, report: CopyReport) {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner).insert(volume, report);
        self.has_reports.notify_one();
    }

    fn register(&self, request: RegisterRequest) -> BoxFuture<'static, Option<RegisterReply>> {
        let locks = self.locks.get().cloned();
        Box::pin(async move {
            let result = locks?.register_request(&request).await;
            result
                .inspect_err(|error| tracing::debug!(volume = %request.volume, error, "a register request failed"))
                .ok()
        })
    }
}

impl Link {
    /// Returns `None` once the brain has stopped.
    async fn deliver(&self, inputs: &mpsc::Sender<Input>) -> Option<()> {
        let reports = std::mem::take(&mut *self.reports.lock().unwrap_or_else(PoisonError::into_inner));
        for (volume, report) in reports {
            inputs.send(Input::Copy { volume, report: Box::new(report) }).await.ok()?;
        }
        Some(())
    }
}

struct CopiesForTasks(Copies);

impl BlockVolumes for CopiesForTasks {
    fn attach(&self, volume: VolumeId, cgroup: Option<String>) -> Option<BoxFuture<'static, io::Result<()>>> {
        let copies = self.0.has(volume).then(|| self.0.clone())?;
        let mounted = async move {
            match cgroup {
                Some(cgroup) => copies.attach(volume, &cgroup).await,
                None => copies.mounted(volume).await,
            }
        };
        Some(mounted.boxed())
    }
}

impl CopyService {
    /// Adopts the running copies. Other machines' copies connect to `listen`.
    pub fn start(data: &Path, peer: PeerId, listen: SocketAddr, sessions: Option<&Sessions>) -> Self {
        let link = Arc::<Link>::default();
        let copies = sessions.map(|sessions| {
            let data = std::path::absolute(data).unwrap_or_else(|_| data.into());
            let settings =
                Settings { data, peer, listen, program: "/proc/self/exe".into(), cgroup: cgroup_prefix(peer) };
            let copies = Copies::start(settings, link.clone());
            sessions.use_block_volumes(Box::new(CopiesForTasks(copies.clone())));
            copies
        });
        Self { copies, link }
    }

    /// Returns once the brain knows whether this machine can store copies, and has the reports of the adopted ones. The
    /// brain must not learn of the executor's tasks before. Later reports follow in the background.
    pub async fn report_to(&self, inputs: mpsc::Sender<Input>, closing: &CancellationToken) -> Option<()> {
        let support = match &self.copies {
            Some(copies) => tokio::join!(probe(), copies.adopted()).0,
            None => Err("it runs no containers".into()),
        };
        inputs.send(Input::CopySupport(support.clone())).await.ok()?;
        self.link.deliver(&inputs).await?;
        drop(inputs.reserve().await.ok()?);
        self.copies.as_ref()?;
        background::spawn(closing.clone().run_until_cancelled_owned(await_support(support, inputs.clone())));
        let link = self.link.clone();
        background::spawn(closing.clone().run_until_cancelled_owned(async move {
            while link.deliver(&inputs).await.is_some() {
                link.has_reports.notified().await;
            }
        }));
        Some(())
    }

    /// Lets the copies reach their registers, and tells the brain when the lock group has one voter.
    pub fn use_locks(&self, locks: &Locks, inputs: mpsc::Sender<Input>) {
        let _ = self.link.locks.set(locks.clone());
        background::spawn(locks.closing.clone().run_until_cancelled_owned(report_sole_voter(locks.clone(), inputs)));
    }
}

async fn probe() -> Result<(), String> {
    spawn_blocking(frontend::probe).await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Notices when an administrator has installed what the machine lacked.
async fn await_support(mut known: Result<(), String>, inputs: mpsc::Sender<Input>) -> Option<()> {
    while known.is_err() {
        sleep(PROBE_INTERVAL).await;
        let support = probe().await;
        if std::mem::replace(&mut known, support.clone()) != support {
            inputs.send(Input::CopySupport(support)).await.ok()?;
        }
    }
    Some(())
}

async fn report_sole_voter(locks: Locks, inputs: mpsc::Sender<Input>) -> Option<()> {
    let (mut status, mut known) = (locks.group.changes(), None);
    loop {
        let voters = status.borrow_and_update().voters.clone();
        let sole = voters.first().filter(|_| voters.len() == 1).and_then(|node| locks.peer_of(*node));
        if std::mem::replace(&mut known, sole) != sole {
            inputs.send(Input::SoleVoter(sole)).await.ok()?;
        }
        status.changed().await.ok()?;
    }
}
