//! Removes the links of ended tasks during a pause between starts.
//!
//! When the kernel removes an interface, it searches the `/sys` of every running task, and no start can create a link
//! meanwhile. The peer therefore only sets the link down at first, and keeps its namespace open. No namespace or link
//! is used for a second task.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use tokio::sync::{RwLock, RwLockWriteGuard, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};

use super::namespace::Namespace;
use super::{Network, link_of};

/// The time without a start that counts as a pause.
const PAUSE: Duration = Duration::from_millis(750);
/// The most links that wait for a pause, and their longest wait. A waiting namespace keeps its kernel memory.
const WAITING_MAX: usize = 128;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The links that are removed together during a pause. The next start waits for at most these.
const BATCH: usize = 4;
/// The ports of a bridge.
const LINKS_MAX: usize = 1_023;

pub(super) struct Removals {
    state: Mutex<State>,
    places: Semaphore,
    batch: Semaphore,
    /// Held for reading while a link is set down, and for writing while other code sets links up.
    switching: RwLock<()>,
    /// Held while a link is removed. Meanwhile, the kernel removes the links of other closed namespaces together.
    deleting: tokio::sync::Mutex<()>,
}

struct State {
    /// The namespaces by the names of their links. That of an adopted task is not open, nor one that is being removed.
    running: BTreeMap<String, Option<Namespace>>,
    ended: BTreeMap<String, Option<Namespace>>,
    /// The links of running tasks that must stay down, because the rules cannot separate them.
    barred: BTreeSet<String>,
    pause_at: Instant,
}

impl Removals {
    pub fn new() -> Self {
        Self {
            state: Mutex::new(State {
                running: BTreeMap::new(),
                ended: BTreeMap::new(),
                barred: BTreeSet::new(),
                pause_at: Instant::now(),
            }),
            places: Semaphore::new(WAITING_MAX),
            batch: Semaphore::new(BATCH),
            switching: RwLock::default(),
            deleting: Default::default(),
        }
    }

    pub fn adopt(&self, link: String) {
        self.state().running.entry(link).or_default();
    }

    /// Whether a link must stay down. The answer holds while the caller has [`Self::freeze`].
    pub fn stays_down(&self, link: &str) -> bool {
        self.has_ended(link) || self.state().barred.contains(link)
    }

    /// Whether a link waits for its removal.
    fn has_ended(&self, link: &str) -> bool {
        self.state().ended.contains_key(link)
    }

    /// The links for which [`Self::has_ended`] is true.
    fn ended(&self) -> BTreeSet<String> {
        self.state().ended.keys().cloned().collect()
    }

    /// Keeps further links from being set down.
    pub async fn freeze(&self) -> RwLockWriteGuard<'_, ()> {
        self.switching.write().await
    }

    async fn pause(&self) {
        loop {
            let pause_at = self.state().pause_at;
            if pause_at <= Instant::now() {
                return;
            }
            sleep_until(pause_at).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Network {
    /// Keeps a task's namespace open until [`Self::retire`].
    #[doc(hidden)]
    pub fn keep(&self, claim: ClaimId, namespace: Namespace) {
        self.0.removals.state().running.insert(link_of(claim), Some(namespace));
    }

    /// Disconnects a task at once, and removes its interface when that delays no start.
    #[doc(hidden)]
    pub async fn retire(&self, claim: ClaimId) {
        let removals = &self.0.removals;
        let link = link_of(claim);
        let namespace = removals.state().running.remove(&link).flatten();
        let Some((namespace, _place)) = namespace.zip(removals.places.try_acquire().ok()) else {
            return self.remove_link(link).await;
        };
        if !self.set_down(link.clone(), namespace).await {
            return self.remove_link(link).await;
        }
        let turn = async {
            let turn = removals.batch.acquire().await;
            removals.pause().await;
            turn
        };
        let _turn = timeout(WAIT_MAX, turn).await;
        if removals.has_ended(&link) {
            self.remove_link(link).await;
        }
    }

    /// Removes a task's interface. The kernel also removes it with the namespace, but only after a delay.
    pub async fn detach(&self, claim: ClaimId) {
        let link = link_of(claim);
        self.0.removals.state().running.remove(&link);
        self.remove_link(link).await;
    }

    /// Sets these links down and keeps them so. Returns the links that this no longer applies to.
    pub(super) async fn bar(&self, links: BTreeSet<String>) -> io::Result<BTreeSet<String>> {
        let removals = &self.0.removals;
        if links.is_empty() && removals.state().barred.is_empty() {
            return Ok(links);
        }

        let _frozen = removals.freeze().await;
        let before = std::mem::replace(&mut removals.state().barred, links.clone());
        for link in &links {
            match self.0.netlink.set_down(link).await {
                // A task that has not started has no link.
                Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => {}
                other => other?,
            }
        }
        Ok(&before - &links)
    }

    /// Postpones the removals, except for one that frees the name or a port for the new link.
    pub(super) async fn before_start(&self, link: &str) {
        let obstacle = {
            let mut state = self.0.removals.state();
            state.pause_at = Instant::now() + PAUSE;
            state.running.insert(link.into(), None);
            let is_crowded = state.running.len() + state.ended.len() > LINKS_MAX - BATCH;
            let waiting = state.ended.iter().find(|(_, namespace)| is_crowded && namespace.is_some());
            state.ended.get_key_value(link).or(waiting).map(|(name, _)| name.clone())
        };
        if let Some(obstacle) = obstacle {
            self.remove_link(obstacle).await;
        }
    }

    /// Removes the links that still wait. The kernel would remove them only some time after the peer has exited.
    pub(super) async fn remove_task_links(&self) {
        let removals = &self.0.removals;
        let unretired = std::mem::take(&mut removals.state().running);
        for link in removals.ended().into_iter().chain(unretired.into_keys()) {
            self.remove_link(link).await;
        }
    }

    async fn set_down(&self, link: String, namespace: Namespace) -> bool {
        let _switching = self.0.removals.switching.read().await;
        self.0.removals.state().ended.insert(link.clone(), Some(namespace));
        self.0.machine.configure(async move |host| host.set_down(&link).await).await.is_ok()
    }

    async fn remove_link(&self, link: String) {
        let removals = &self.0.removals;
        // This closes the namespace.
        removals.state().ended.insert(link.clone(), None);
        let _alone = removals.deleting.lock().await;
        let name = link.clone();
        if let Err(error) = self.0.machine.configure(async move |host| host.delete(&name).await).await {
            tracing::debug!(link, %error, "cannot remove the task's network interface");
        }
        removals.state().ended.remove(&link);
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use rialto_data::base::ids::PeerId;
    use rialto_data::model::Range;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::{LocalNetwork, Overlay, Settings};

    /// Runs a test on a machine of its own, with the index of its bridge.
    fn on_machine(test: impl AsyncFnOnce(Network, u32) + Send + 'static) {
        if !rialto_test_support::require_root() || !rialto_test_support::require_program("nft") {
            return;
        }
        let run = move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let settings = Settings { me: PeerId([1; 32]), range: Range::DEFAULT, overlay: Overlay::Auto };
                let network = Network::open(settings).unwrap();
                let bridge = network.0.netlink.bridge(&network.0.names.bridge, [2; 6]).await.unwrap();
                network.0.local_net.send_replace(Some(LocalNetwork { subnet: Range::DEFAULT.subnet(1), bridge }));
                test(network, bridge).await;
            });
        };
        std::thread::spawn(run).join().unwrap();
    }

    /// All tasks have the same address.
    async fn start(network: &Network, task: u8) {
        let address = Range::DEFAULT.subnet(1).tasks_after(None).next().unwrap();
        network.keep(ClaimId([task; 16]), network.attach(ClaimId([task; 16]), address).await.unwrap());
    }

    /// Returns once the link carries nothing.
    async fn end(network: &Network, task: u8) -> JoinHandle<()> {
        let own = network.clone();
        let removal = tokio::spawn(async move { own.retire(ClaimId([task; 16])).await });
        while carrier(network, task).await == Some(true) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        removal
    }

    async fn carrier(network: &Network, task: u8) -> Option<bool> {
        let links = network.0.netlink.links().await.unwrap();
        links.iter().find(|link| link.name == link_of(ClaimId([task; 16]))).map(|link| link.has_carrier)
    }

    #[test]
    fn a_link_stays_down_until_its_removal() {
        on_machine(async |network, bridge| {
            let busy = network.0.removals.batch.acquire_many(BATCH as u32).await;
            start(&network, 1).await;
            let removal = end(&network, 1).await;
            start(&network, 2).await;
            network.reconnect_tasks(bridge, None).await;
            network.isolate(bridge, true).await.unwrap();
            assert_eq!([carrier(&network, 1).await, carrier(&network, 2).await], [Some(false), Some(true)]);
            drop(busy);
            removal.await.unwrap();
            assert_eq!([carrier(&network, 1).await, carrier(&network, 2).await], [None, Some(true)]);
            assert!(network.0.removals.ended().is_empty());
        });
    }

    #[test]
    fn a_waiting_link_is_removed_with_the_network() {
        on_machine(async |network, _| {
            let _busy = network.0.removals.batch.acquire_many(BATCH as u32).await;
            start(&network, 1).await;
            end(&network, 1).await;
            network.remove().await;
            assert_eq!(carrier(&network, 1).await, None);
        });
    }

    #[test]
    fn a_waiting_link_gives_way() {
        on_machine(async |network, _| {
            let removals = &network.0.removals;
            let busy = removals.batch.acquire_many(BATCH as u32).await;
            start(&network, 1).await;
            let removal = end(&network, 1).await;
            start(&network, 1).await;
            drop(busy);
            removal.await.unwrap();
            assert_eq!(carrier(&network, 1).await, Some(true), "the claim has started again");

            let _busy = removals.batch.acquire_many(BATCH as u32).await;
            end(&network, 1).await;
            (2..LINKS_MAX).for_each(|number| removals.adopt(number.to_string()));
            start(&network, 2).await;
            assert_eq!(carrier(&network, 1).await, None, "the bridge is full");

            removals.places.forget_permits(WAITING_MAX);
            timeout(WAIT_MAX / 2, network.retire(ClaimId([2; 16]))).await.expect("too many links wait");
            assert_eq!(carrier(&network, 2).await, None);
        });
    }
}
