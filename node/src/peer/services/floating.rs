//! Performs the decisions about floating addresses on this machine, with one task for each address.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_driver::clock;
use rialto_node_driver::handle::Handle;
use rialto_node_floating::{Arp, Interface, Kernel, MoveCommand};
use rialto_node_runner::{Failure, Name, failed, joined, succeeded};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::floating::{FloatingChange, LABEL_SUFFIX};
use rialto_protocol::steward::floating::{Action, Host, Keeper, LIFETIME_MS, PROBE_MS};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::machine;
use crate::peer::context::Context;

const LIFETIME: Duration = Duration::from_millis(LIFETIME_MS);
/// The lifetime of an address while its peer restarts or runs the command. Both leave it without renewals.
const LONG_LIFETIME: Duration = Duration::from_secs(60);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after an error of the kernel.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time that the addresses may delay a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// What happens to the addresses when the peer stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Parting {
    /// The peer will be back soon, and the kernel keeps them.
    Keep,
    HandOver,
}

/// What the tasks of all addresses use.
struct Setup {
    handle: Handle,
    machine: String,
    command: Option<MoveCommand>,
    /// The addresses whose task has failed and has not completed a step since.
    failing: watch::Sender<BTreeSet<Ipv4Addr>>,
}

/// The running service.
pub struct Floating {
    parting: watch::Sender<Option<Parting>>,
    task: JoinHandle<()>,
}

impl Floating {
    /// `command` is the setting `--address-command`.
    pub fn start(cx: &Context, command: Option<&str>) -> Self {
        let setup = Setup {
            handle: cx.handle.clone(),
            machine: cx.machine.clone(),
            command: command.and_then(MoveCommand::parse),
            failing: watch::Sender::new(BTreeSet::new()),
        };
        let (parting, parted) = watch::channel(None);
        let task = cx.lasting().supervise(Name::FloatingAddresses, (Arc::new(setup), parted), |cx, (setup, parted)| {
            Box::pin(keep_all(cx, setup, parted.clone()))
        });
        Self { parting, task }
    }

    /// Ends the service. Call it while the brain still runs.
    pub async fn stop(&mut self, parting: Parting) {
        self.parting.send_replace(Some(parting));
        if timeout(STOP_TIMEOUT, &mut self.task).await.is_err() {
            tracing::warn!("timed out while leaving the floating addresses; they expire by themselves");
        }
    }
}

/// Starts a task for each address. Without addresses, it holds no socket and sets no timer.
async fn keep_all(
    cx: &Context,
    setup: &Arc<Setup>,
    mut parting: watch::Receiver<Option<Parting>>,
) -> Result<(), Failure> {
    let (mut tasks, mut kept) = (JoinSet::new(), BTreeSet::new());
    let mut failing = setup.failing.subscribe();
    loop {
        let changed = setup.handle.cluster_change();
        let duties = cx.watch(|view| view.floating_duties()).await?;
        setup.failing.send_modify(|failing| failing.retain(|address| duties.contains(address)));
        if failing.borrow_and_update().is_empty() {
            succeeded();
        }
        for address in duties.into_iter().filter(|address| kept.insert(*address)) {
            let (setup, parting) = (setup.clone(), parting.clone());
            tasks.spawn(async move {
                let result = keep(&setup, address, parting).await;
                if result.is_err() {
                    sleep(RETRY_INTERVAL).await;
                }
                (address, result.map_err(|error| format!("cannot manage the floating address {address}: {error}")))
            });
        }
        tokio::select! {
            _ = changed => {}
            _ = failing.changed() => {}
            Some(ended) = tasks.join_next() => {
                let (address, result) = joined(ended)?;
                kept.remove(&address);
                if let Err(error) = result {
                    failed(error);
                    setup.failing.send_if_modified(|failing| failing.insert(address));
                }
            }
            _ = parting.changed() => break,
        }
    }
    while let Some(ended) = tasks.join_next().await {
        joined(ended)?.1.unwrap_or_else(failed);
    }
    Ok(())
}

/// Keeps one address until the cluster no longer has it, or the peer stops.
async fn keep(setup: &Setup, address: Ipv4Addr, mut parting: watch::Receiver<Option<Parting>>) -> io::Result<()> {
    let mut worker = Worker { setup, address, kernel: Kernel::open(address, LABEL_SUFFIX)?, arp: None };
    let mut keeper = Keeper::default();
    loop {
        let (changed, parted) = (setup.handle.cluster_change(), *parting.borrow_and_update());
        let (mut host, interface) = worker.inspect().await?;
        match (parted, &interface) {
            (Some(Parting::Keep), Some(interface)) if keeper.holds() && host.has_address => {
                return worker.kernel.assign(interface, LONG_LIFETIME).await;
            }
            (Some(Parting::Keep), _) => return Ok(()),
            (Some(Parting::HandOver), _) => host.obstacle = Some("the machine is shutting down".into()),
            (None, _) => {}
        }
        let read = setup.handle.watch_view(move |view| (view.floating_survey(address), view.own_proxy().trouble));
        let Some((survey, trouble)) = read.await else { return Ok(()) };
        host.ailment = trouble.map(|_| "its proxy does not serve".into());
        let action = keeper.step(&survey, &host);
        if let Some(report) = keeper.news(&survey) {
            let request = ClientRequest::Floating { address, change: FloatingChange::Report(report) };
            setup.handle.submit(request).await.map_err(io::Error::other)?;
        }
        setup.failing.send_if_modified(|failing| failing.remove(&address));
        let work = async {
            match action {
                Action::Wait(ms) => _ = timeout(Duration::from_millis(ms), changed).await,
                _ => {
                    let result = worker.perform(action, interface.as_ref()).await;
                    if let Err(error) = &result {
                        tracing::warn!(error, %address, "cannot take or give up a floating address");
                        sleep(RETRY_INTERVAL).await;
                    }
                    keeper.done(clock::now().ms, result);
                }
            }
        };
        match action {
            Action::End => return Ok(()),
            Action::Wait(_) if parted.is_some() => return Ok(()),
            _ => tokio::select! {
                () = work => {}
                is_open = parting.changed() => if is_open.is_err() { return Ok(()) },
            },
        }
    }
}

/// One address's access to the kernel and the network.
struct Worker<'a> {
    setup: &'a Setup,
    address: Ipv4Addr,
    kernel: Kernel,
    /// It stays open from one probe to the next.
    arp: Option<Arp>,
}

impl Worker<'_> {
    async fn inspect(&self) -> io::Result<(Host, Option<Interface>)> {
        let site = match self.setup.command {
            Some(_) => self.kernel.routed_site().await?,
            None => self.kernel.local_site(machine::is_private_bridge).await?,
        };
        let interface = if machine::is_root() { site.interface } else { Err("rialtod does not run as root".into()) };
        let mut host = Host::default();
        (host.has_address, host.uses_command) = (site.has_address, self.setup.command.is_some());
        host.obstacle = interface.as_ref().err().cloned();
        Ok((host, interface.ok()))
    }

    /// Returns the MAC address of another host that has answered, or a message for users.
    async fn perform(&mut self, action: Action, interface: Option<&Interface>) -> Result<Option<String>, String> {
        let (Action::Probe | Action::Take | Action::Renew, Some(interface)) = (action, interface) else {
            return self.kernel.remove().await.map(|()| None).map_err(|error| format!("cannot remove it: {error}"));
        };
        let command = self.setup.command.as_ref();
        if action != Action::Probe {
            let lifetime = if command.is_some() && action == Action::Take { LONG_LIFETIME } else { LIFETIME };
            self.kernel.assign(interface, lifetime).await.map_err(|error| format!("cannot add it: {error}"))?;
        }
        match (command, action) {
            (Some(command), Action::Take) => {
                command.run(self.address, &self.setup.machine, COMMAND_TIMEOUT).await.map(|()| None)
            }
            (Some(_), _) => Ok(None),
            (None, _) => self.use_arp(action, interface).await.map_err(|error| format!("cannot use ARP: {error}")),
        }
    }

    async fn use_arp(&mut self, action: Action, interface: &Interface) -> io::Result<Option<String>> {
        let open = self.arp.take().filter(|arp| arp.interface() == interface);
        let mut arp = open.map_or_else(|| Arp::open(interface, self.address), Ok)?;
        let answer = if action == Action::Take { None } else { arp.probe(Duration::from_millis(PROBE_MS)).await? };
        if action != Action::Probe && answer.is_none() {
            arp.announce()?;
        }
        self.arp = Some(arp);
        Ok(answer.map(|mac| mac.to_string()))
    }
}
