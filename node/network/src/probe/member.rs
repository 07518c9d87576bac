//! Runs this machine's probe of one run, from its start to the removal of everything that it has created.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use rialto_data::model::Subnet;
use rialto_node_base::background;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::dial::{self, Query};
use super::plan::{ATTEMPTS_MAX, Attempt, Origin, Plan, Probe};
use super::registry::{Entry, PROBES_MAX, Refusal};
use super::trace::Tracer;
use super::{Host, Outcome, PathTo, Progress, Step, neighbour};
use crate::namespace::Namespace;
use crate::{Network, PathKind, Status, firewall};

/// A probe ends after this time and the slack of its steps, even if its coordinator is gone.
const LIFETIME: Duration = Duration::from_secs(10);
/// How long the end of a probe waits for the reconciler to remove its rules.
const UNLOAD_WAIT: Duration = Duration::from_secs(1);

type Reply = oneshot::Sender<Progress>;

pub(super) enum Command {
    Test(Vec<Attempt>, Reply),
    Finish(Reply),
}

impl Network {
    /// Performs one step of a run. `listen` is the address at which this peer listens for others.
    #[doc(hidden)]
    pub async fn probe(&self, step: Step, listen: SocketAddr) -> Result<Progress, String> {
        const ENDED: &str = "its probe ended early";
        let (reply, progress) = oneshot::channel();
        let (run, command) = match step {
            Step::Start(plan) => return self.start_probe(plan, listen).await,
            Step::Test { attempts, .. } if attempts.len() > usize::from(ATTEMPTS_MAX) => {
                return Err(format!("a probe makes at most {ATTEMPTS_MAX} attempts"));
            }
            Step::Test { run, attempts } => (run, Command::Test(attempts, reply)),
            Step::Finish { run } => (run, Command::Finish(reply)),
        };
        let commands = self.0.probes.commands(&run).ok_or(ENDED)?;
        commands.send(command).await.map_err(|_| ENDED)?;
        progress.await.map_err(|_| ENDED.into())
    }

    /// Returns a channel that changes when a probe starts or ends, which calls for another update.
    #[doc(hidden)]
    pub fn probe_changes(&self) -> watch::Receiver<()> {
        self.0.probes.changes()
    }

    async fn start_probe(&self, plan: Plan, listen: SocketAddr) -> Result<Progress, String> {
        if !plan.is_valid() {
            return Err("the plan of the probe is invalid".into());
        }
        let probe = plan.probe_of(&self.0.settings.me).ok_or("it has no free task address")?.clone();
        if plan.probes.iter().any(|probe| is_taken(probe.port)) {
            return Ok(Progress::Conflict);
        }
        let ((commands, queue), (plan, displaced)) = (mpsc::channel(1), (Arc::new(plan), CancellationToken::new()));
        let entry = Entry { plan: plan.clone(), address: probe.address, commands, displaced: displaced.clone() };
        match self.0.probes.add(entry) {
            Ok(()) => {}
            Err(Refusal::Conflict) => return Ok(Progress::Conflict),
            Err(Refusal::Full) => return Err(format!("it runs {PROBES_MAX} probes already")),
        }
        let (started, progress) = oneshot::channel();
        let running = Running { network: self.clone(), plan, probe };
        // The probe has its own job, which cleans up even if this request is dropped.
        background::spawn(async move {
            let finished = tokio::select! {
                finished = running.serve(listen, started, queue) => finished,
                () = sleep(LIFETIME + 4 * running.plan.slack()) => None,
                () = displaced.cancelled() => None,
            };
            running.remove().await;
            if let Some((reply, progress)) = finished {
                drop(reply.send(progress));
            }
        });
        progress.await.unwrap_or(Ok(Progress::Conflict))
    }
}

/// Whether a program on this machine listens at the port.
fn is_taken(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_err()
}

struct Running {
    network: Network,
    plan: Arc<Plan>,
    probe: Probe,
}

impl Running {
    /// Starts the probe and performs its commands. Returns the response to the last one, which follows the cleanup.
    async fn serve(
        &self,
        listen: SocketAddr,
        started: oneshot::Sender<Result<Progress, String>>,
        mut commands: mpsc::Receiver<Command>,
    ) -> Option<(Reply, Progress)> {
        let tunnel_port =
            self.network.tunnel().filter(|tunnel| tunnel.status().borrow().is_wanted).map(|_| listen.port());
        let (attached, mut tracer) = tokio::join!(self.attach(listen), Tracer::start(&self.plan, tunnel_port));
        let (namespace, _listener, host) = match attached {
            Ok(attached) => attached,
            Err(error) => {
                drop(started.send(Err(error)));
                return None;
            }
        };
        started.send(Ok(Progress::Started(host))).ok()?;
        loop {
            match tracer.during(commands.recv()).await? {
                Command::Test(attempts, reply) => {
                    let outcomes = tracer.during(self.test(&namespace, attempts)).await;
                    reply.send(Progress::Tested(outcomes)).ok()?;
                }
                Command::Finish(reply) => return Some((reply, Progress::Finished(tracer.finish().await))),
            }
        }
    }

    /// Gives the probe the network of a task.
    async fn attach(&self, listen: SocketAddr) -> Result<(Namespace, TcpListener, Host), String> {
        let (inner, Probe { address, service, port, .. }) = (&self.network.0, self.probe.clone());
        let app_ports = inner.probes.loaded(&self.plan.run).await;
        inner.sources.set_probe_name(self.plan.service_name(), Some(service));
        let namespace = self.network.attach(self.plan.claim(), address).await?;
        let listener =
            listen_in(&namespace, port).await.map_err(|error| format!("its probe cannot listen: {error}"))?;
        let should_not_route = neighbour::should_not_route(&self.network).await;
        let Status { dns_trouble, has_inherited_routing, proxy, .. } =
            inner.seen.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let paths = self.network.paths();
        let path_to = |probe: &Probe| {
            let path = paths.iter().find(|path| path.subnet == Subnet::of(probe.address))?;
            let (plain, is_tcp) = match path.kind {
                PathKind::Route(via) | PathKind::Vxlan(via) => (Some(via), false),
                PathKind::Direct { is_tcp, .. } | PathKind::Relayed { is_tcp, .. } => (None, is_tcp),
                PathKind::Unconnected => (None, false),
                PathKind::Undecided => return None,
            };
            Some(PathTo {
                machine: probe.machine.clone(),
                via: plain.unwrap_or(path.subnet.gateway().into()),
                is_tunnel: !matches!(path.kind, PathKind::Route(_)),
                is_encrypted: plain.is_none(),
                is_tcp,
            })
        };
        let legacy_tables = fs::read_to_string("/proc/net/ip_tables_names").unwrap_or_default();
        let tunnel_cure =
            match paths.iter().any(|path| matches!(path.kind, PathKind::Direct { .. } | PathKind::Relayed { .. })) {
                true => firewall::tunnel_cure(&inner.names.bridge, listen.port()).await,
                false => Vec::new(),
            };
        let host = Host {
            bridge: inner.names.bridge.clone(),
            task_ranges: self.network.ranges().tasks().map(|block| block.to_string()).collect(),
            paths: self.plan.probes.iter().filter_map(path_to).collect(),
            listen: Some(listen),
            app_ports,
            proxy_ports: proxy.iter().filter(|at| at.ip().is_unspecified()).map(|at| at.port()).collect(),
            dns_trouble,
            has_inherited_routing,
            should_not_route,
            tunnel_cure,
            has_legacy_rules: legacy_tables.lines().any(|table| table == "filter"),
        };
        Ok((namespace, listener, host))
    }

    async fn test(&self, probe: &Namespace, attempts: Vec<Attempt>) -> BTreeMap<u16, Outcome> {
        let from = |origin| {
            let own = attempts.iter().filter(|attempt| attempt.origin == origin).cloned().collect();
            self.test_from(origin, probe, own)
        };
        let origins = [Origin::Probe, Origin::Machine, Origin::Neighbour, Origin::RemoteTask];
        let mut outcomes = BTreeMap::new();
        for tested in join_all(origins.map(from)).await {
            match tested {
                Ok(tested) => outcomes.extend(tested),
                Err(error) => tracing::warn!(%error, "cannot make some connections of a probe"),
            }
        }
        outcomes
    }

    async fn test_from(
        &self,
        origin: Origin,
        probe: &Namespace,
        attempts: Vec<Attempt>,
    ) -> io::Result<Vec<(u16, Outcome)>> {
        if attempts.is_empty() {
            return Ok(Vec::new());
        }
        let neighbours = self.plan.neighbourhood();
        let create = |address| neighbour::create(&self.network, &self.plan, address);
        let mut _server = None;
        if attempts.iter().any(|attempt| attempt.target.ip() == neighbours.server) {
            _server = Some(listen_in(&create(neighbours.server).await?, self.probe.port).await?);
        }
        let stand_in;
        let namespace = match (origin, self.plan.remote_task) {
            (Origin::Probe, _) => probe,
            (Origin::Machine, _) => &*self.network.0.machine,
            (Origin::Neighbour, _) => {
                stand_in = create(neighbours.client).await?;
                &stand_in
            }
            (Origin::RemoteTask, Some(address)) => {
                stand_in = create(address).await?;
                &stand_in
            }
            (Origin::RemoteTask, None) => return Ok(Vec::new()),
        };
        let query = Query { name: self.plan.service_name(), answer: self.probe.service };
        let slack = self.plan.slack();
        namespace.configure(async move |_| Ok(dial::all(attempts, query, slack).await)).await
    }

    async fn remove(&self) {
        let inner = &self.network.0;
        inner.probes.remove(&self.plan.run);
        inner.sources.set_probe_name(self.plan.service_name(), None);
        let _ = tokio::join!(
            self.network.detach(self.plan.claim()),
            neighbour::remove(&self.network, &self.plan),
            timeout(UNLOAD_WAIT, inner.probes.unloaded(&self.plan.run)),
        );
    }
}

/// Listens in a namespace. The kernel completes the connections, so nothing needs to accept them.
async fn listen_in(namespace: &Namespace, port: u16) -> io::Result<TcpListener> {
    namespace.within(move || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))).await
}
