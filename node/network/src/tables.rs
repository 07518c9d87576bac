//! Loads this peer's nftables tables, and restores them as soon as another program changes them.
//!
//! A background job does the restoring from the last loaded state. It therefore waits neither for the brain nor for the
//! reconciler's slower steps.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::access::Access;
use super::monitor::Monitor;
use super::rules::{self, Desired};
use super::ruleset::Ruleset;
use super::{
    Names, Network, client_address, confinement, conntrack, dns_port, encryption, fallback, internal, nft, ports,
    translations,
};

/// The pause after each round of notifications. It bounds the work that another program can cause.
const PAUSE: Duration = Duration::from_millis(20);
/// The interval between attempts to restore the tables.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// This peer's tables. Dropping the value leaves them in the kernel.
pub struct Tables {
    shared: Arc<Shared>,
    /// The job that restores the tables. It starts with the first load.
    job: Option<AbortOnDropHandle<()>>,
}

struct Shared {
    names: Names,
    monitor: Option<Monitor>,
    state: Mutex<State>,
    /// Wakes the job for damage that a load has noticed.
    damaged: Notify,
    firewall_changed: Notify,
}

#[derive(Default)]
struct State {
    main: Option<Main>,
    /// The script of the table that guards the tunnel.
    guard: Option<String>,
    /// Whether the kernel's tables may differ from `main` and `guard`.
    damaged: bool,
    /// Why the table for bridge ports is not loaded, although `main` has one.
    ports_error: Option<String>,
    /// Whether connections may have begun without the rules.
    unchecked: bool,
    /// Whether the main table is new, and does not record translations yet.
    unrecorded: bool,
    /// Loads the differences between two versions of `main`.
    session: nft::Session,
}

/// The desired content of the main table and of the table for bridge ports.
struct Main {
    /// The script that replaces the main table with its fixed parts.
    frame: String,
    rules: Ruleset,
    /// Present if the cluster separates namespaces.
    ports: Option<Ruleset>,
    access: Access,
}

impl Main {
    /// `rules` is the main table's content for `desired`.
    fn of(names: &Names, desired: &Desired<'_>, rules: Ruleset) -> Self {
        let mut frame = rules::table(&names.table, &names.bridge, desired.range, desired.subnet);
        frame += &client_address::table(names, desired.range, desired.subnet);
        frame += &encryption::table(names);
        frame += &fallback::table(names, desired.subnet);
        frame += &dns_port::table(&names.table, desired.subnet);
        frame += &internal::table(&names.table, desired.range);
        if let Some(separation) = desired.separation {
            frame += &confinement::table(names, desired, separation);
        }

        let ports = desired.separation.map(|_| ports::rules(desired));
        Self { frame, rules, ports, access: Access::of(desired) }
    }

    /// Returns the script that loads this content into tables that have the content `before`.
    fn changes(&self, names: &Names, before: &Main, has_ports_table: bool) -> String {
        let mut script = self.rules.script(&format!("ip {}", names.table), &before.rules);
        if has_ports_table && let Some((wanted, held)) = self.ports.as_ref().zip(before.ports.as_ref()) {
            script += &wanted.script(&format!("bridge {}", names.table), held);
        }
        script
    }

    /// Returns the script that replaces the main table.
    fn main_script(&self, names: &Names) -> String {
        nft::join_blocks(&self.frame) + &self.rules.script(&format!("ip {}", names.table), &rules::bare())
    }

    /// Returns the script that replaces the table for bridge ports. It is empty if there is no such table.
    fn ports_script(&self, names: &Names) -> String {
        let Some(wanted) = &self.ports else { return String::new() };
        ports::table(names) + &wanted.script(&format!("bridge {}", names.table), &Ruleset::default())
    }
}

/// Returns the script that replaces both tables. `rules` is the main table's content for `desired`.
pub fn whole_script(names: &Names, desired: &Desired<'_>, rules: Ruleset) -> String {
    let main = Main::of(names, desired, rules);
    main.main_script(names) + &main.ports_script(names)
}

impl Tables {
    /// Call it within a Tokio runtime.
    pub fn new(names: Names) -> Self {
        let monitor = Monitor::open()
            .inspect_err(|error| tracing::warn!(%error, "cannot monitor nftables; checking the rules periodically"))
            .ok();
        let (damaged, firewall_changed) = (Notify::new(), Notify::new());
        Self {
            shared: Arc::new(Shared { names, monitor, state: Mutex::default(), damaged, firewall_changed }),
            job: None,
        }
    }

    /// Loads the changed rules of the main table, or the whole table if its content is unknown. `rules` is the
    /// table's content for `desired`.
    pub async fn load(&mut self, desired: &Desired<'_>, rules: Ruleset) -> io::Result<()> {
        let shared = &self.shared;
        self.job.get_or_insert_with(|| shared.start_restoring());
        let names = &shared.names;
        let main = Main::of(names, desired, rules);
        let mut state = shared.state.lock().await;
        let may_remain = main.ports.is_none() && state.main.as_ref().is_none_or(|before| before.ports.is_some());
        if may_remain && nft::shown("bridge", &names.table).await.is_some() {
            shared.run(&mut state, &ports::removal(names)).await?;
        }
        let script = match &state.main {
            Some(before) if before.frame == main.frame => {
                Some(main.changes(names, before, state.ports_error.is_none()))
            }
            Some(_) => None,
            None => {
                // The table may have been removed while no peer was running.
                state.unchecked = !nft::has_table(&shared.names.table).await;
                None
            }
        };
        state.main = Some(main);
        match script.filter(|_| !state.damaged) {
            Some(script) if script.is_empty() => {}
            Some(script) => {
                let mut session = std::mem::take(&mut state.session);
                let loaded = shared.transact(&mut state, session.run(&script)).await;
                state.session = session;
                if let Err(error) = loaded {
                    tracing::warn!(%error, "cannot update the nftables rules; reloading the whole table");
                    state.damaged = true;
                }
            }
            None => state.damaged = true,
        }
        shared.repair(&mut state).await
    }

    /// Loads the table that guards the tunnel, if `script` has changed.
    pub async fn guard_tunnel(&self, script: String) -> io::Result<()> {
        let mut state = self.shared.state.lock().await;
        if state.guard.as_ref() != Some(&script) {
            self.shared.run(&mut state, &script).await?;
            state.guard = Some(script);
        }
        Ok(())
    }

    /// Removes the tunnel and the table that guards it.
    pub async fn remove_tunnel(&self, network: &Network) -> io::Result<()> {
        let name = &self.shared.names.tunnel;
        network.0.netlink.delete(name).await?;
        let mut state = self.shared.state.lock().await;
        state.guard = None;
        self.shared.run(&mut state, &rules::no_tunnel(name)).await
    }

    /// Returns why the table for bridge ports is missing, although the last load needed it.
    pub async fn ports_error(&self) -> Option<String> {
        self.shared.state.lock().await.ports_error.clone()
    }

    /// Retries a missing table for bridge ports. Checks that the main table exists, if the kernel sends no
    /// notifications.
    pub async fn check(&self) {
        let mut state = self.shared.state.lock().await;
        if state.ports_error.is_some() {
            self.shared.load_ports(&mut state).await;
        }
        drop(state);

        if self.shared.monitor.is_none() && !nft::has_table(&self.shared.names.table).await {
            self.shared.mark_damaged(&mut *self.shared.state.lock().await);
        }
    }

    /// Waits until the host's firewall has changed. Cancel-safe.
    pub async fn firewall_changed(&self) {
        self.shared.firewall_changed.notified().await;
    }
}

impl Shared {
    fn start_restoring(self: &Arc<Self>) -> AbortOnDropHandle<()> {
        let job =
            supervise(Name::NetworkRules, &CancellationToken::new(), (self.clone(), false), |(shared, has_run)| {
                Box::pin(shared.restore_on_change(std::mem::replace(has_run, true)))
            });
        AbortOnDropHandle::new(job)
    }

    async fn restore_on_change(&self, is_restart: bool) -> Result<(), Failure> {
        if is_restart {
            // The earlier run may have ended in the middle of a repair.
            self.state.lock().await.damaged = true;
            self.damaged.notify_one();
        }
        loop {
            succeeded();
            let notified = async { self.monitor.as_ref()?.wait().await.ok() };
            tokio::select! {
                Some(()) = notified => {}
                () = self.damaged.notified() => {}
            }
            // The reconciler logs an error that persists.
            while self.restore().await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
            sleep(PAUSE).await;
        }
    }

    async fn restore(&self) -> io::Result<()> {
        let mut state = self.state.lock().await;
        self.read_changes(&mut state);
        self.repair(&mut state).await
    }

    /// Reloads damaged tables, and then ends the connections that began without them.
    async fn repair(&self, state: &mut State) -> io::Result<()> {
        if state.damaged {
            // The reload also undoes the changes that are still queued.
            self.read_changes(state);
            let Some(main) = &state.main else { return Ok(()) };
            let script = main.main_script(&self.names) + state.guard.as_deref().unwrap_or_default();
            let ports = main.ports_script(&self.names);
            state.damaged = false;
            if let Err(error) = self.replace(state, &script, &ports).await {
                state.damaged = true;
                return Err(error);
            }
            state.unrecorded = true;
            if let Err(error) = conntrack::keep_half_closed() {
                tracing::warn!(%error, "cannot raise the conntrack timeout; half-closed connections may lose late responses");
            }
        }
        self.check_connections(state).await;
        if std::mem::take(&mut state.unrecorded)
            && let Err(error) = self.record_translations(state).await
        {
            tracing::debug!(%error, "cannot record translations; every removed task needs a conntrack dump");
        }
        Ok(())
    }

    /// Replaces the tables in one transaction. A kernel without the bridge family still gets the other tables.
    async fn replace(&self, state: &mut State, others: &str, ports: &str) -> io::Result<()> {
        match self.run(state, &[others, ports].concat()).await {
            Ok(()) => state.ports_error = None,
            Err(error) if ports.is_empty() => return Err(error),
            Err(_) => {
                self.run(state, others).await?;
                // The first failure may have had a passing cause.
                self.load_ports(state).await;
            }
        }
        Ok(())
    }

    /// Replaces only the table for bridge ports, and records the result.
    async fn load_ports(&self, state: &mut State) {
        let Some(main) = &state.main else { return };
        let script = main.ports_script(&self.names);
        let error = self.run(state, &script).await.err();

        if let Some(error) = &error
            && state.ports_error.is_none()
        {
            tracing::warn!(%error, "cannot load the bridge table; only tasks of the default namespace have a network");
            // The reconciler must disconnect the other tasks.
            self.firewall_changed.notify_one();
        }
        state.ports_error = error.map(|error| error.to_string());
    }

    async fn check_connections(&self, state: &mut State) {
        let Some(main) = state.main.as_ref().filter(|_| state.unchecked && !state.damaged) else { return };
        let access = main.access.clone();
        match spawn_blocking(move || conntrack::forget_rejected(&access)).await.map_err(io::Error::other).flatten() {
            Ok(0) => {}
            Ok(count) => tracing::warn!(count, "ended connections that began while the nftables rules were missing"),
            Err(error) => tracing::warn!(%error, "cannot check the connections that began without the nftables rules"),
        }
        state.unchecked = false;
    }

    /// The recording is optional, so it has transactions of its own.
    async fn record_translations(&self, state: &mut State) -> io::Result<()> {
        self.run(state, &translations::start(&self.names.table)).await?;
        let targets = spawn_blocking(conntrack::translated_targets).await.map_err(io::Error::other)??;
        self.run(state, &translations::complete(&self.names.table, &targets)).await
    }

    /// Runs a script as one transaction.
    async fn run(&self, state: &mut State, script: &str) -> io::Result<()> {
        self.transact(state, nft::run(script)).await
    }

    /// Performs one transaction, and distinguishes its notifications from those of other programs.
    async fn transact(&self, state: &mut State, load: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        let Some(monitor) = &self.monitor else { return load.await };
        let before = monitor.generation();
        self.read_changes(state);
        let loaded = load.await;
        let changes = monitor.take(&self.names);
        let own = u32::from(loaded.is_ok());
        // A large script can overflow the queue by itself. The generation then shows that it was the only transaction.
        let was_alone = before.is_some() && monitor.generation() == before.map(|before| before.wrapping_add(own));
        if !was_alone && (changes.incomplete || changes.own_tables > own as usize) {
            self.mark_damaged(state);
        }
        if !was_alone && (changes.incomplete || changes.firewall) {
            self.firewall_changed.notify_one();
        }
        loaded
    }

    /// Reads the notifications that arrived while this peer was loading nothing.
    fn read_changes(&self, state: &mut State) {
        let Some(changes) = self.monitor.as_ref().map(|monitor| monitor.take(&self.names)) else { return };
        if changes.incomplete || changes.own_tables > 0 {
            self.mark_damaged(state);
        }
        if changes.incomplete || changes.firewall {
            self.firewall_changed.notify_one();
        }
    }

    fn mark_damaged(&self, state: &mut State) {
        if state.main.is_some() && !state.damaged {
            tracing::warn!("the nftables rules of the task network were changed or removed; restoring them");
        }
        (state.damaged, state.unchecked) = (true, true);
        self.damaged.notify_one();
    }
}
