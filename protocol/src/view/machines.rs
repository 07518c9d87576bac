//! Queries about machines and the cluster's status.

use std::collections::BTreeMap;

use crate::api::findings::{Finding, lines};
use crate::api::{HOLD_PREFIX, HoldWarning, MachineRow, ResourceRow, Status, TypedStatus};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::ledger::index::ClaimEntry;
use crate::membership::{Held, Loss, Pace, State};
use crate::model::constraint::ARCHITECTURE;
use crate::model::fitness::Ability;
use crate::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_PREFIX, GPUS, MEMORY_BYTES};
use crate::model::{ClaimState, Executor, Machine, Resources};
use crate::steward::slot::last_machine;
use crate::view::{FOR_ADMINS, Reach, View};

fn hold_warning(detail: &str) -> String {
    format!("{HOLD_PREFIX}{detail}")
}

impl View<'_> {
    /// Warnings about missing volumes, held replacements, full disks and ports that several apps publish. They
    /// name nothing of another namespace.
    pub fn remarks(&self) -> Vec<String> {
        self.remarks_within(Reach::Namespace)
    }

    /// Like [`View::remarks`], for all namespaces.
    pub fn cluster_remarks(&self) -> Vec<String> {
        self.remarks_within(Reach::Cluster)
    }

    /// Like [`View::remarks`], without those that concern only other apps.
    pub fn remarks_for(&self, app: &str) -> Vec<String> {
        let mut found = self.obstacles(Reach::Namespace);
        found.retain(|finding| finding.namespace.is_none() || finding.apps.contains(app));
        lines(&found, self.namespace).into_iter().chain(self.full_disks()).collect()
    }

    fn remarks_within(&self, reach: Reach) -> Vec<String> {
        lines(&self.obstacles(reach), self.namespace).into_iter().chain(self.full_disks()).collect()
    }

    pub(super) fn hold_remark(&self, reach: Reach) -> Option<String> {
        let held = Some(self.held_back(reach)).filter(|held| *held > 0)?;
        self.hold_detail(held).map(|detail| hold_warning(&detail))
    }

    /// Describes for how long and why replacements are held.
    fn hold_detail(&self, held: u32) -> Option<String> {
        let seconds = |until: u64| until.saturating_sub(self.now.ms).div_ceil(1000);
        let members = self.brain.members();
        let time = match (members.held(self.now), members.pace(self.now)) {
            (Some(Held { sees, of, until_ms: Some(until) }), _) => {
                format!("for {} s: {sees} of {of} machines are reachable", seconds(until))
            }
            (Some(Held { sees, of, until_ms: None }), _) => {
                format!("until more machines return: {sees} of {of} machines are reachable")
            }
            (None, Some(Pace { quiet_ms: Some(quiet), .. })) => {
                format!("until no machine has failed for {} s", quiet / 1000)
            }
            (None, Some(Pace { quiet_ms: None, until_ms })) => {
                format!("for up to {} s, to stagger them", seconds(until_ms))
            }
            (None, None) => format!(
                "for {} s: their machines were shut down with this one and may be starting",
                seconds(self.brain.env.awaits_until(self.now.ms)?)
            ),
        };
        let plural = if held == 1 { "" } else { "s" };
        Some(format!("{held} replacement{plural} {time}; `rialto machine unfreeze` ends the hold{FOR_ADMINS}"))
    }

    /// The monotonic time in ms at which the hold ends. `Some(None)` is a hold without an end, and `None` means no
    /// hold.
    fn gate_opens_ms(&self) -> Option<Option<u64>> {
        let members = self.brain.members();
        let held = members.held(self.now).map(|held| held.until_ms);
        held.or_else(|| members.pace(self.now).map(|pace| Some(pace.until_ms)))
            .or_else(|| self.brain.env.awaits_until(self.now.ms).map(Some))
    }

    /// The number of tasks whose replacement is held, or that wait for their machine to boot. It excludes tasks that
    /// would wait anyway, because of `lost_after` or a volume.
    fn held_back(&self, reach: Reach) -> u32 {
        let Some(opens_ms) = self.gate_opens_ms() else { return 0 };
        let members = self.brain.members();
        let is_held = |entry: &ClaimEntry, lost_after_ms: u64| {
            let loss = members.loss(self.now, &entry.owner, 0);
            let lost_ms = members.since(&entry.owner).unwrap_or(0).saturating_add(lost_after_ms);
            !entry.claim.state.has_ended()
                && matches!(loss, Loss::Waits { .. } | Loss::Held { .. })
                && opens_ms.is_none_or(|opens_ms| lost_ms < opens_ms)
        };
        let is_awaited = |machine: PeerId| self.brain.env.awaited_until(self.now.ms, &machine).is_some();
        let held = self.services_within(reach).map(|(document, name)| {
            let spec = &document.spec.services[name];
            if self.waits_for_volume(&document.app, spec).is_some() {
                return 0;
            }
            let is_held = |entry: &ClaimEntry| is_held(entry, self.brain.env.lost_after_ms(spec, &entry.owner));
            let waits =
                |claims: &&[ClaimEntry]| claims.iter().any(is_held) || last_machine(claims).is_some_and(is_awaited);
            self.waiting(document, name).filter(waits).count() as u32
        });
        held.sum()
    }

    /// All known machines, sorted by name.
    pub fn machines(&self) -> Vec<MachineRow> {
        let right_ms = self.brain.majority_offset_ms(self.now);
        let machines = self.brain.index().machines.keys();
        let mut rows: Vec<MachineRow> = machines.filter_map(|peer| self.machine_row(peer, right_ms)).collect();
        rows.order_by(|one, two| (&one.name, &one.id).cmp(&(&two.name, &two.id)));
        rows
    }

    /// The state that the API shows for a machine.
    pub(super) fn machine_state(&self, peer: &PeerId, machine: &Machine) -> &'static str {
        match self.brain.members().state(peer) {
            State::Left => "left",
            State::Down => "down",
            State::Suspect => "suspect",
            State::Alive if matches!(machine.executor, Executor::None(_)) => "no-executor",
            State::Alive if machine.draining => "draining",
            State::Alive if self.brain.state().lack(peer, Ability::Containers).is_some() => "no-executor",
            State::Alive => "alive",
        }
    }

    /// `right_ms` is the offset of the majority's time from this peer's clock.
    fn machine_row(&self, peer: &PeerId, right_ms: i64) -> Option<MachineRow> {
        let machine = self.brain.index().machines.get(peer)?;
        let used = self.brain.index().used(peer);
        let reason = match &machine.executor {
            Executor::None(reason) => Some(reason.clone()),
            _ => self.describe_lacks(peer),
        };
        Some(MachineRow {
            name: machine.name.clone(),
            id: peer.hex(),
            state: self.machine_state(peer, machine).into(),
            address: machine.addresses.first().cloned(),
            cpu_millis: machine.capacity.get(CPU_MILLIS),
            memory_bytes: machine.capacity.get(MEMORY_BYTES),
            cpu_millis_free: machine.capacity.free(used, CPU_MILLIS),
            memory_bytes_free: machine.capacity.free(used, MEMORY_BYTES),
            disk_bytes: machine.capacity.get(DISK_BYTES),
            disk_bytes_free: machine.capacity.free(used, DISK_BYTES).min(self.disk_free(peer).unwrap_or(u64::MAX)),
            resources: countable(&machine.capacity, used),
            labels: machine.labels.clone().into_iter().filter(|(name, _)| name != ARCHITECTURE).collect(),
            version: machine.version.clone(),
            age_seconds: self.now.wall.saturating_sub(machine.life_since) / 1000,
            clock_offset_ms: self.brain.env.clock_offset_ms(self.now, peer, right_ms),
            reason,
            this: *peer == self.brain.me(),
            written: self.brain.complete(peer),
        })
    }

    /// Finds a machine by name, id or unique id prefix. Among machines with the same name, a live one is preferred, and
    /// then this one. A request that acts on the machine must use [`View::find_machine`] instead.
    pub fn machine(&self, name: &str) -> Option<(PeerId, MachineRow)> {
        let machines = &self.brain.index().machines;
        let rank = |peer: &PeerId| (self.brain.members().state(peer), *peer != self.brain.me(), *peer);
        let named = machines.iter().filter(|(_, machine)| machine.name == name).map(|(peer, _)| *peer);
        let peer = named.min_by_key(rank).or_else(|| {
            let mut by_id = machines.keys().filter(|peer| name.len() >= 6 && peer.hex().starts_with(name));
            by_id.next().copied().filter(|_| by_id.next().is_none())
        })?;
        Some((peer, self.machine_row(&peer, self.brain.majority_offset_ms(self.now))?))
    }

    /// The cluster's status at this peer. The driver adds its own warnings and the counts of rejected input.
    pub fn status(&self) -> Status {
        self.status_within(Reach::Cluster)
    }

    fn status_within(&self, reach: Reach) -> Status {
        let claims = self.claims_within(reach);
        let running = claims.filter(|entry| entry.claim.state == ClaimState::Running && self.absence(entry).is_none());
        let mut findings = self.findings_within(reach);
        let is_lack = |finding: &Finding| [Finding::MACHINE_UNFIT, Finding::MACHINE_FAULT].contains(&finding.kind);
        // The driver says more about this machine's disk.
        findings.retain(|finding| finding.machine != Some(self.brain.me()) || is_lack(finding));
        let waiting = self.summarize_waiting_apps(&mut findings);
        Status {
            cluster_id: self.brain.config().cluster.hex(),
            machine: self.brain.state().machine_name(&self.brain.me()),
            version: self.brain.index().machines.get(&self.brain.me()).map_or(String::new(), |m| m.version.clone()),
            machines_alive: self.members_seen(),
            machines_known: self.brain.members().known_count() as u32,
            tasks_running: running.count() as u32,
            tasks_pending: self.pending(reach),
            holding_back: self.held_back(reach),
            holding_back_ms: self.gate_opens_ms().flatten().map(|opens_ms| opens_ms.saturating_sub(self.now.ms)),
            warnings: [lines(&findings, self.namespace), waiting].concat(),
            refused: BTreeMap::new(),
            subnet: self.network_machines().own.map(|(_, subnet)| subnet.to_string()),
            links: Vec::new(),
        }
    }

    /// Like [`View::status`], and also identifies the warning about held replacements.
    pub fn typed_status(&self) -> TypedStatus {
        let pools = self.pool_list().pools.into_iter().map(crate::api::PoolRow::summary).collect();
        build!(TypedStatus { backup: self.cluster_backup(), pools, ..self.typed(Reach::Cluster) })
    }

    /// Like [`View::typed_status`], but counts and names only the tasks of the view's namespace.
    pub fn namespace_status(&self) -> TypedStatus {
        self.typed(Reach::Namespace)
    }

    fn typed(&self, reach: Reach) -> TypedStatus {
        let status = self.status_within(reach);
        let volume_backups = self.backup_statuses(reach);
        let drills = self.drill_statuses(reach);
        let detail = (status.holding_back > 0).then(|| self.hold_detail(status.holding_back)).flatten();
        let hold = detail.and_then(|detail| {
            let index = status.warnings.iter().position(|warning| *warning == hold_warning(&detail))?;
            Some(build!(HoldWarning { index, detail }))
        });
        let (services_sleeping, spare) = (self.sleeping(reach).count() as u32, self.spare_status(reach));
        let site = self.brain.index().machines.get(&self.brain.me()).map(|own| own.site().to_string());
        // The driver knows the paths.
        let (sites, paths, relays) = (self.site_rows(), Vec::new(), Vec::new());
        build!(TypedStatus {
            status,
            hold,
            volume_backups,
            drills,
            backup: None,
            pools: Vec::new(),
            services_sleeping,
            spare,
            site,
            sites,
            paths,
            relays,
        })
    }

    /// Warnings about peers that exceed their write budget.
    pub(super) fn floods(&self) -> Vec<String> {
        let flood = |(peer, refused): (PeerId, u64)| {
            let name = self.brain.state().machine_name(&peer);
            format!("{name} exceeds its write budget: {refused} of its recent messages were rejected and not forwarded")
        };
        self.brain.over_budget(self.now).map(flood).collect()
    }

    /// Whether the machines have more than one CPU architecture.
    pub fn has_mixed_architectures(&self) -> bool {
        let mut all = self.brain.index().machines.iter().filter_map(|(_, machine)| machine.architecture());
        all.next().is_some_and(|first| all.any(|other| other != first))
    }

    /// Warnings about machines that share a name.
    pub(super) fn namesakes(&self) -> Vec<String> {
        let mut names: BTreeMap<&str, u32> = BTreeMap::new();
        let members = self.brain.index().machines.iter();
        for (_, machine) in members.filter(|(peer, _)| self.brain.members().state(peer) <= State::Suspect) {
            *names.entry(&machine.name).or_default() += 1;
        }
        let shared = names.into_iter().filter(|(_, count)| *count > 1);
        shared.map(|(name, count)| format!("{count} machines are named {name}; give each a different --name")).collect()
    }
}

/// A machine's resources other than CPU, memory and disk: its GPUs as one row, and its custom resources.
fn countable(capacity: &Resources, used: &Resources) -> Vec<ResourceRow> {
    let row = |name: &str, total, free| ResourceRow { name: name.to_string(), total, free };
    let gpus = capacity.gpus(used).count() as u64;
    let own = capacity.0.iter().filter(|(name, _)| {
        !matches!(name.as_str(), CPU_MILLIS | MEMORY_BYTES | DISK_BYTES) && !name.starts_with(GPU_PREFIX)
    });
    let gpus = (gpus > 0).then(|| row(GPUS, gpus, capacity.free(used, GPUS)));
    gpus.into_iter().chain(own.map(|(name, total)| row(name, *total, capacity.free(used, name)))).collect()
}
