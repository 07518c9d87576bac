//! Connects this machine's copies of block volumes to the brain, the lock group and the executor.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_base::background::spawn_blocking;
use rialto_node_block::{Copies, Daemon, Settings, Trial, frontend};
use rialto_node_executor::{BlockVolumes, Sessions};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::Input;
use rialto_protocol::base::ids::{PeerId, VolumeId};
use rialto_protocol::model::copies::{CopyReport, Role};
use rialto_protocol::model::register::{RegisterReply, RegisterRequest};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::locks::Locks;
use crate::peer::context::Context;
use crate::peer::lifecycle::executor::cgroup_prefix;

/// The first and the longest pause between the trials of a block volume, while they fail or a primary does not mount.
const TRIAL_PAUSE_MIN: Duration = Duration::from_secs(2);
const TRIAL_PAUSE_MAX: Duration = Duration::from_secs(30);
/// After this many inconclusive trials in a row, the cause no longer counts as passing.
const INCONCLUSIVE_MAX: u32 = 6;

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
    /// The volumes whose primary is here, and has met an obstacle before its mount.
    unmounted: watch::Sender<BTreeSet<VolumeId>>,
    locks: OnceLock<Locks>,
}

impl Daemon for Link {
    fn report(&self, volume: VolumeId, report: CopyReport) {
        let is_stuck = report.role == Role::Primary && !report.is_mounted && report.blocked.is_some();
        self.unmounted.send_if_modified(|all| if is_stuck { all.insert(volume) } else { all.remove(&volume) });
        self.reports().insert(volume, report);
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
    fn reports(&self) -> MutexGuard<'_, BTreeMap<VolumeId, CopyReport>> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn deliver(&self, cx: &Context) -> Result<(), Failure> {
        let volumes: Vec<VolumeId> = self.reports().keys().copied().collect();
        for volume in volumes {
            let room = cx.inputs.reserve().await.or_closed()?;
            if let Some(report) = self.reports().remove(&volume) {
                room.send(Input::Copy { volume, report: Box::new(report) });
            }
        }
        Ok(())
    }

    async fn forward(&self, cx: &Context) -> Result<(), Failure> {
        loop {
            self.deliver(cx).await?;
            succeeded();
            self.has_reports.notified().await;
        }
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

    /// Returns once the brain knows of any part that this machine lacks for copies, and has the reports of the adopted
    /// ones. The brain must not learn of the executor's tasks before. The trial of a volume, which other tasks need not
    /// wait for, and later reports follow in the background.
    pub async fn report_to(&self, cx: &Context) -> Result<(), Failure> {
        let support = match &self.copies {
            Some(copies) => tokio::join!(probe(), copies.adopted()).0,
            None => Err("it runs no containers".into()),
        };

        // The failure of an earlier run stays on record until a trial succeeds.
        if support.is_err() {
            cx.send(Input::CopySupport(support)).await?;
        }
        self.link.deliver(cx).await?;
        cx.flush().await?;
        if let Some(copies) = &self.copies {
            cx.supervise(Name::CopyReports, (self.link.clone(), copies.clone()), |cx, (link, copies)| {
                Box::pin(async { tokio::try_join!(link.forward(cx), report_support(cx, link, copies)).map(drop) })
            });
        }
        Ok(())
    }

    /// Lets the copies reach their registers, and tells the brain when the lock group has one voter.
    pub fn use_locks(&self, cx: &Context, locks: &Locks) {
        let _ = self.link.locks.set(locks.clone());
        cx.supervise(Name::SoleVoter, (locks.clone(), None), |cx, (locks, known)| {
            Box::pin(report_sole_voter(cx, locks, known))
        });
    }
}

async fn probe() -> Result<(), String> {
    spawn_blocking(frontend::probe).await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Tries a block volume at once, and again while that fails or a primary on this machine keeps failing to mount.
async fn report_support(cx: &Context, link: &Link, copies: &Copies) -> Result<(), Failure> {
    let mut unmounted = link.unmounted.subscribe();
    let mut pause = TRIAL_PAUSE_MIN;
    let mut inconclusive = 0;
    loop {
        // While a part is missing, no process is needed to find that out.
        let trial = match probe().await {
            Ok(()) => copies.try_volume().await,
            Err(reason) => Trial::Failed(reason),
        };
        let has_passed = trial == Trial::Passed;
        inconclusive = if matches!(trial, Trial::Inconclusive(_)) { inconclusive + 1 } else { 0 };
        match trial {
            Trial::Inconclusive(reason) if inconclusive < INCONCLUSIVE_MAX => {
                tracing::debug!(reason, "the trial of a block volume was inconclusive");
            }
            Trial::Failed(reason) | Trial::Inconclusive(reason) => cx.send(Input::CopySupport(Err(reason))).await?,
            _ => cx.send(Input::CopySupport(Ok(()))).await?,
        }

        let is_stuck = !unmounted.borrow().is_empty();
        if has_passed && !is_stuck {
            await_failing_mount(&mut unmounted).await?;
            pause = TRIAL_PAUSE_MIN;
        } else {
            sleep(pause).await;
            pause = TRIAL_PAUSE_MAX.min(pause * 2);
        }
    }
}

/// Returns once a primary has stayed unmounted for long enough to have tried several times.
async fn await_failing_mount(unmounted: &mut watch::Receiver<BTreeSet<VolumeId>>) -> Result<(), Failure> {
    loop {
        unmounted.wait_for(|all| !all.is_empty()).await.map(drop).or_closed()?;
        if timeout(TRIAL_PAUSE_MIN, unmounted.wait_for(BTreeSet::is_empty)).await.is_err() {
            return Ok(());
        }
    }
}

async fn report_sole_voter(cx: &Context, locks: &Locks, known: &mut Option<PeerId>) -> Result<(), Failure> {
    let mut status = locks.group.changes();
    loop {
        let voters = status.borrow_and_update().voters.clone();
        let sole = voters.first().filter(|_| voters.len() == 1).and_then(|node| locks.peer_of(*node));
        if *known != sole {
            cx.send(Input::SoleVoter(sole)).await?;
            *known = sole;
        }
        succeeded();
        status.changed().await.or_closed()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::context::tests::{context, restart};

    #[tokio::test(start_paused = true)]
    async fn reports_that_wait_for_a_busy_brain_survive_a_restart() {
        let (cx, mut inputs, _) = context();
        let link = Arc::<Link>::default();
        let volumes = [1, 2, 3].map(|byte| VolumeId([byte; 16]));
        volumes.iter().for_each(|volume| link.report(*volume, CopyReport::default()));
        cx.supervise(Name::CopyReports, link, |cx, link| Box::pin(link.forward(cx)));
        for expected in volumes {
            restart(Name::CopyReports).await;
            assert!(matches!(inputs.try_recv(), Ok(Input::Copy { volume, .. }) if volume == expected));
        }
    }
}
