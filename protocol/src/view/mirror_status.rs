//! The state of block volumes as users see it: each copy, and a message for each problem.

use std::collections::BTreeSet;

use super::{Reach, View};
use crate::api::findings::Finding;
use crate::api::plan::CROSSING_COST;
use crate::api::{
    COPY_CANNOT_MOUNT, COPY_IN_SYNC, CopyRow, MIRROR_BLOCKED, MIRROR_DEGRADED, MIRROR_HEALTHY, MIRROR_RESYNCING,
    MirrorStatus, ScrubRow, listed,
};
use crate::base::ids::{PeerId, VolumeId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::copies::is_newly_promoted;
use crate::brain::volumes;
use crate::ledger::index::copies::BlockVolume;
use crate::membership::State;
use crate::model::Volume;
use crate::model::copies::{CopyReport, Fault, Room};
use crate::model::copy_records::ConversionPhase;
use crate::model::format::{amount, count};
use crate::model::namespace::{cli_for, unqualify};
use crate::model::resources::DISK_BYTES;
use crate::model::snapshots::{Origin, REPLACED_HOURS, Snapshot};

/// The maximum number of machines for which a message says why they get no copy.
const OBSTACLES_MAX: usize = 3;
/// The use of a file system's space or inodes from which it is a problem, in percent.
const FULL_PERCENT: u8 = 90;
/// The state of a copy whose disk is full.
const COPY_DISK_FULL: &str = "disk full";

impl View<'_> {
    /// The state of the volume with this ID and stored name. `None` unless it is a block volume that is in use.
    pub(super) fn mirror_status(&self, id: &VolumeId, stored: &str) -> Option<MirrorStatus> {
        let block = self.brain.index().volumes.copies.get(id)?;
        volumes::holder(&self.brain.env, stored).filter(|(_, volume)| volume.id == *id)?;
        let (primary, layout) = (block.primary(), block.layout());
        let members = block.copies().filter(|(machine, _)| !self.has_departed(machine));
        let mut copies: Vec<CopyRow> =
            members.map(|(machine, record)| self.copy_row(block, &machine, &record.report)).collect();
        copies.order_by(|one, other| (!one.is_primary, &one.machine).cmp(&(!other.is_primary, &other.machine)));
        let mut status = build!(MirrorStatus {
            wanted: layout.wanted,
            epoch: block.epoch(),
            size: layout.size,
            used: block.copy(&primary).map_or(0, |record| record.report.used),
            copies,
            is_newly_promoted: is_newly_promoted(&self.brain.env, block),
            ..MirrorStatus::default()
        });
        let (state, problem) = self.mirror_state(id, stored, block, &status);
        status.state = state.into();
        let minor = minor_problems(stored, block, &status).into_iter().map(|(_, text)| text);
        let problems = problem.into_iter().chain(minor).chain(self.last_mount_problem(block));
        status.problems = problems.map(|problem| format!("volume {} {problem}", unqualify(stored).1)).collect();
        let staying = layout.members.iter().filter(|machine| !self.has_departed(machine));
        let sites: BTreeSet<&str> = staying.map(|machine| self.brain.index().site_of(machine)).collect();
        if sites.len() > 1 {
            let (name, sites) = (unqualify(stored).1, listed(sites.into_iter().map(String::from)));
            status.notes.push(format!("volume {name} has copies in the sites {sites}; {CROSSING_COST}"));
        }
        if let Some(to) = self.pending_switchover(block) {
            let (name, to) = (unqualify(stored).1, self.name_of(&to));
            status.notes.push(format!("volume {name} switches over to {to} once its tasks have stopped"));
        }
        let superseded = layout.superseded.iter().map(|(peer, number)| self.undo_advice(stored, peer, *number));
        status.superseded = superseded.collect();
        Some(status)
    }

    /// Says how to get the writes back that a forced promotion has discarded.
    fn undo_advice(&self, stored: &str, machine: &PeerId, number: u32) -> String {
        let (namespace, name) = unqualify(stored);
        format!(
            "the newer data on {} stays for {REPLACED_HOURS} hours from that machine's return; `{} volume restore {name} \
             --from {}` then brings it back",
            self.name_of(machine),
            cli_for(namespace),
            Snapshot::new(number, 0, Origin::Restore).id
        )
    }

    /// Whether a block volume is in use, and nothing can write to it.
    pub fn is_blocked_mirror(&self, id: &VolumeId) -> bool {
        let Some((_, volume)) = self.brain.index().volumes.of_block(id) else { return false };
        self.mirror_status(id, &volume.name).is_some_and(|status| status.state == MIRROR_BLOCKED)
    }

    /// The stored name of a block volume.
    pub fn name_of_mirror(&self, id: &VolumeId) -> Option<String> {
        self.brain.index().volumes.of_block(id).map(|(_, volume)| volume.name.clone())
    }

    fn copy_row(&self, block: &BlockVolume, machine: &PeerId, report: &CopyReport) -> CopyRow {
        let primary = block.copy(&block.primary()).map(|record| &record.report);
        let percent = primary.and_then(|primary| primary.resyncing.get(machine)).copied();
        let state = match &report.fault {
            _ if self.is_copy_down(machine) => "down",
            #[deny(clippy::wildcard_enum_match_arm)]
            Some(fault) => match fault {
                Fault::DiskFull => COPY_DISK_FULL,
                Fault::Missing => "missing",
                Fault::Failed(_) => "failed",
                _ => unreachable!(),
            },
            None if primary.is_some_and(|primary| primary.silent.contains(machine)) => "silent",
            None if percent.is_some() => MIRROR_RESYNCING,
            None if block.is_in_sync(machine) && self.is_unmountable(machine, report) => COPY_CANNOT_MOUNT,
            None if block.is_in_sync(machine) => COPY_IN_SYNC,
            None => "behind",
        };
        let scrub = Some(report.scrub).filter(|scrub| scrub.began_at > 0).map(|scrub| {
            build!(ScrubRow {
                began_at: rfc3339(scrub.began_at),
                percent: scrub.percent,
                repaired: scrub.repaired,
                damaged: scrub.damaged,
            })
        });
        build!(CopyRow {
            machine: self.name_of(machine),
            is_primary: *machine == block.primary(),
            state: state.into(),
            percent: percent.filter(|_| state == MIRROR_RESYNCING),
            is_outdated: report.is_outdated,
            scrub,
        })
    }

    fn is_copy_down(&self, machine: &PeerId) -> bool {
        self.brain.members().state(machine) > State::Suspect
    }

    /// A mount that exists keeps working, whatever its machine has lost since.
    fn is_unmountable(&self, machine: &PeerId, report: &CopyReport) -> bool {
        !report.is_mounted && self.mount_obstacle(machine).is_some()
    }

    /// What to say about a primary that serves, but could not mount the volume again.
    fn last_mount_problem(&self, block: &BlockVolume) -> Option<String> {
        let primary = block.primary();
        let reason = self.mount_obstacle(&primary)?;
        let is_serving = block.is_serving() && !self.is_copy_down(&primary);
        is_serving
            .then(|| format!("works on {}, which could not mount it again, because {reason}", self.name_of(&primary)))
    }

    /// Whether nothing but its mount keeps the primary from serving.
    fn is_mounting(&self, block: &BlockVolume) -> bool {
        let primary = block.primary();
        let Some(record) = block.copy(&primary) else { return false };
        let is_sound = record.report.fault.is_none() && record.report.blocked.is_none();
        is_sound && !self.is_copy_down(&primary) && !self.is_unmountable(&primary, &record.report)
    }

    /// The target of a switchover that waits for the tasks to stop. They can write until then.
    fn pending_switchover(&self, block: &BlockVolume) -> Option<PeerId> {
        let record = block.copy(&block.primary())?;
        if record.report.is_mounted && self.is_mounting(block) { record.switches_to } else { None }
    }

    /// Describes a copy that could not serve.
    fn copy_problem(&self, block: &BlockVolume, machine: &PeerId, report: &CopyReport) -> String {
        let row = self.copy_row(block, machine, report);
        match self.mount_obstacle(machine) {
            Some(reason) if row.state == COPY_CANNOT_MOUNT => {
                format!("{} cannot mount its copy, because {reason}", row.machine)
            }
            _ => sync_problem(&row, report),
        }
    }

    /// The volume's state, and what to say about it after the volume's name.
    fn mirror_state(
        &self,
        id: &VolumeId,
        stored: &str,
        block: &BlockVolume,
        status: &MirrorStatus,
    ) -> (&'static str, Option<String>) {
        if let Some(reason) = self.blocked_reason(id, stored)
            && self.pending_switchover(block).is_none()
        {
            let state = if self.is_mounting(block) { "is starting" } else { "is blocked" };
            return (MIRROR_BLOCKED, Some(format!("{state}: {reason}")));
        }
        let mut catching_up = status.copies.iter().filter_map(|copy| Some((&copy.machine, copy.percent?)));
        if let Some((machine, percent)) = catching_up.next() {
            let mut text = format!("is resyncing its copy on {machine} ({percent}%)");
            if let Some((other, reason)) = self.unmountable_secondary(block) {
                text += &format!("; {other} cannot mount its copy, because {reason}");
            }
            return (MIRROR_RESYNCING, Some(text));
        }
        if status.in_sync() >= usize::from(status.wanted) {
            return (MIRROR_HEALTHY, None);
        }
        let unmountable = status.copies.iter().filter(|copy| copy.state == COPY_CANNOT_MOUNT).count();
        let able = if unmountable > 0 { "able to serve" } else { "in sync" };
        let mut text = format!("is degraded, with {} of {} copies {able}", status.in_sync(), status.wanted);
        for (machine, record) in block.copies().filter(|(machine, _)| !self.has_departed(machine)) {
            let row = self.copy_row(block, &machine, &record.report);
            if row.state != COPY_IN_SYNC {
                text += &format!("; {}", self.copy_problem(block, &machine, &record.report));
            }
        }
        if status.copies.len() - unmountable < usize::from(status.wanted) {
            let obstacles = self.copy_obstacles(id);
            let copies_up = block.copies().filter(|(machine, _)| !self.is_copy_down(machine)).count();
            if obstacles.is_empty() && self.members_seen() as usize <= copies_up {
                text += "; every machine that is up already has a copy";
            }
            for (machine, why) in obstacles.into_iter().take(OBSTACLES_MAX) {
                text += &format!("; {} gets no copy: {why}", self.name_of(&machine));
            }
        }
        (MIRROR_DEGRADED, Some(text))
    }

    /// Why nothing can write to a block volume now, with the way out. `None` for a plain volume.
    pub(crate) fn blocked_reason(&self, id: &VolumeId, stored: &str) -> Option<String> {
        let block = self.brain.index().volumes.copies.get(id)?;
        let (primary, machine) = (block.primary(), self.name_of(&block.primary()));
        let cause = match block.copy(&primary).map(|record| &record.report) {
            _ if self.has_departed(&primary) => format!("{machine} was removed"),
            None => format!("{machine} no longer has a copy"),
            Some(report) if self.is_copy_down(&primary) || report.fault.is_some() => {
                self.copy_problem(block, &primary, report)
            }
            Some(report) if self.is_unmountable(&primary, report) => {
                let reason = self.mount_obstacle(&primary).unwrap_or_default();
                let course = match (self.successor(id), self.pinning_volume(id)) {
                    (Some(successor), _) => format!("the copy on {} takes over", self.name_of(&successor)),
                    (None, Some(plain)) => format!("no copy takes over, because its tasks also need volume {plain}"),
                    (None, None) => "a machine that can mount it takes over once it has a copy in sync".into(),
                };
                return Some(format!("{machine} cannot mount it, because {reason}; {course}"));
            }
            Some(CopyReport { blocked: Some(reason), .. }) => return Some(reason.clone()),
            Some(_) if block.is_serving() => return None,
            Some(_) => {
                return Some(match block.copy(&primary).and_then(|record| record.switches_to) {
                    Some(to) => format!("{machine} is handing it over to {}", self.name_of(&to)),
                    None => format!("{machine} has not mounted it yet"),
                });
            }
        };
        Some(format!("{cause}; {}", self.takeover(id, stored, block)))
    }

    /// What becomes of a volume whose primary cannot serve.
    fn takeover(&self, id: &VolumeId, stored: &str, block: &BlockVolume) -> String {
        let (name, cli) = (unqualify(stored).1, cli_for(unqualify(stored).0));
        if let Some(successor) = self.successor(id) {
            let machine = self.name_of(&successor);
            return match block.copy(&successor).and_then(|record| record.report.blocked.as_ref()) {
                Some(reason) => format!("the copy on {machine} cannot take over: {reason}"),
                None => format!("the copy on {machine} takes over"),
            };
        }
        if let Some((machine, reason)) = self.unmountable_secondary(block)
            && self.pinning_volume(id).is_none()
        {
            return format!("the copy on {machine} has all data, but that machine cannot mount it, because {reason}");
        }
        let others =
            || block.copies().filter(|(machine, _)| *machine != block.primary() && !self.is_copy_down(machine));
        match (others().find(|(_, record)| record.report.is_formatted), self.pinning_volume(id)) {
            (Some(_), Some(plain)) => {
                format!("no copy takes over, because its tasks also need volume {}", unqualify(&plain).1)
            }
            (Some((behind, _)), None) => format!(
                "no copy that is up is in sync; `{cli} volume promote {name} --accept-data-loss` continues with the \
                 older data on {}",
                self.name_of(&behind)
            ),
            (None, _) => {
                let cause = match others().find(|(_, record)| record.report.is_inconsistent) {
                    Some((machine, _)) => format!(
                        "the copy on {} is inconsistent, because its resync was interrupted",
                        self.name_of(&machine)
                    ),
                    None => "no other copy is up".into(),
                };
                format!("{cause}; `{cli} volume restore {name} --from ID` continues from a backup")
            }
        }
    }

    /// The block volumes of which this machine has a copy, in all namespaces, each with its stored name.
    pub fn own_mirrors(&self) -> Vec<(String, MirrorStatus)> {
        let status = |volume: &Volume| Some((volume.name.clone(), self.mirror_status(&volume.id, &volume.name)?));
        self.brain.index().volumes.of(&self.brain.me()).filter_map(status).collect()
    }

    /// The problems of block volumes, and failed conversions.
    pub(super) fn mirror_findings(&self, reach: Reach) -> Vec<Finding> {
        let index = &self.brain.index().volumes;
        let is_shown = |(owner, volume): &(&PeerId, &Volume)| {
            let is_relevant =
                index.copies.get(&volume.id).is_some() || index.copies.conversion(owner, &volume.id).is_some();
            is_relevant
                && self.only(reach).is_none_or(|only| unqualify(&volume.name).0 == only)
                && volumes::volume_counts(&self.brain.env, owner, volume)
        };
        let mut all = Vec::new();
        for (owner, volume) in index.iter().filter(is_shown) {
            if let Some((block, status)) =
                index.copies.get(&volume.id).zip(self.mirror_status(&volume.id, &volume.name))
            {
                all.extend(self.state_findings(&volume.name, block, &status));
                let minor = minor_problems(&volume.name, block, &status).into_iter();
                let minor = minor.chain(self.last_mount_problem(block).map(|text| (Finding::VOLUME_FAULT, text)));
                all.extend(minor.map(|(kind, problem)| self.of_mirror(kind, &volume.name, &problem)));
            }
            if let Some(conversion) = index.copies.conversion(owner, &volume.id)
                && let ConversionPhase::Failed { reason, again_at } = &conversion.phase
            {
                let when = if conversion.spared.as_ref().is_some_and(|spared| !spared.is_empty()) {
                    let cli = cli_for(unqualify(&volume.name).0);
                    format!("when all its tasks next restart, as with `{cli} restart APP`")
                } else if *again_at > self.now.wall {
                    format!("at {}", rfc3339(*again_at))
                } else {
                    "as soon as possible".into()
                };
                let problem = format!("was not converted: {reason}; the next attempt is {when}");
                let finding = self.of_mirror(Finding::VOLUME_DEGRADED, &volume.name, &problem);
                all.push(finding.cured_by("remove that cause before the next attempt"));
            }
        }
        all
    }

    fn of_mirror(&self, kind: &'static str, stored: &str, problem: &str) -> Finding {
        self.of_volume(kind, stored, format!("volume {} {problem}", unqualify(stored).1))
    }

    /// The findings about a volume that is not healthy.
    fn state_findings(&self, stored: &str, block: &BlockVolume, status: &MirrorStatus) -> Vec<Finding> {
        let Some(text) = status.problems.first().filter(|_| status.state != MIRROR_HEALTHY) else { return Vec::new() };
        let mut degraded = self.of_volume(Finding::VOLUME_DEGRADED, stored, text.clone());
        degraded.cause = self.lost_machine(block.copies().map(|(machine, _)| machine));
        degraded.cure = full_disk_cure(status).or_else(|| mount_cure(status));
        match status.state.as_str() {
            MIRROR_BLOCKED => {
                let mut blocked = degraded.clone();
                blocked.kind = Finding::VOLUME_BLOCKED;
                blocked.is_planned = self.is_mounting(block);
                // A degraded volume does not recover by becoming blocked.
                degraded.is_uncertain = true;
                return vec![blocked, degraded];
            }
            MIRROR_RESYNCING => {
                degraded.is_quiet = true;
                degraded.cure = Some("that ends by itself".into());
            }
            _ => {}
        }
        vec![degraded]
    }

    /// Says where a block volume lets its tasks run, and which machines get no copy. `None` for a plain volume.
    pub(crate) fn held_by_copies(&self, volume: &Volume) -> Option<String> {
        let status = self.mirror_status(&volume.id, &volume.name)?;
        let (name, copies) = (unqualify(&volume.name).1, status.copies_text());
        let mut text = format!("volume {name} has its copies on {copies}, and the tasks run with the first");
        for (machine, why) in self.copy_obstacles(&volume.id).into_iter().take(OBSTACLES_MAX) {
            text += &format!("; {} gets no copy: {why}", self.name_of(&machine));
        }
        Some(text)
    }
}

/// What to do if full disks keep copies out of the mirror. `None` if a machine is down too, which has the usual cure.
fn full_disk_cure(status: &MirrorStatus) -> Option<String> {
    let full = status.copies.iter().filter(|copy| copy.state == COPY_DISK_FULL);
    let machines = listed(full.map(|copy| copy.machine.clone()));
    if machines.is_empty() || status.copies.iter().any(|copy| copy.state == "down") {
        return None;
    }

    // Deleting a file is a write too.
    let other_way = if status.state == MIRROR_BLOCKED { "" } else { ", or delete files in the volume" };
    Some(format!("free disk space on {machines}{other_way}"))
}

/// What to do about copies that cannot be mounted. The problem's text names what their machines lack.
fn mount_cure(status: &MirrorStatus) -> Option<String> {
    let unmountable = status.copies.iter().filter(|copy| copy.state == COPY_CANNOT_MOUNT);
    let machines = listed(unmountable.map(|copy| copy.machine.clone()));
    (!machines.is_empty()).then(|| format!("supply what is missing on {machines}, or add a machine for the copy"))
}

/// Describes a copy that is not in sync.
fn sync_problem(row: &CopyRow, report: &CopyReport) -> String {
    let machine = &row.machine;
    match (row.state.as_str(), &report.fault) {
        ("down", _) => format!("{machine} is down"),
        #[deny(clippy::wildcard_enum_match_arm)]
        (_, Some(fault)) => match fault {
            Fault::DiskFull if !report.snapshots.is_empty() => {
                format!("the disk of {machine} is full, and deleting the volume's snapshots frees space")
            }
            Fault::DiskFull => format!("the disk of {machine} is full"),
            Fault::Missing => format!("the files of the copy on {machine} are missing"),
            Fault::Failed(reason) => format!("the copy on {machine} has failed: {reason}"),
            _ => unreachable!(),
        },
        ("silent", None) => format!("the copy on {machine} does not answer"),
        (_, None) => format!("the copy on {machine} is behind"),
    }
}

/// The problems that do not change a volume's state: the kind of each, and what to say after the volume's name.
fn minor_problems(stored: &str, block: &BlockVolume, status: &MirrorStatus) -> Vec<(&'static str, String)> {
    let (name, cli) = (unqualify(stored).1, cli_for(unqualify(stored).0));
    let mut problems = Vec::from_iter(block.layout().hold.clone().map(|hold| (Finding::VOLUME_FAULT, hold)));
    if let Some(record) = block.copy(&block.primary()) {
        let regrow = format!("stop all its tasks with `{cli} stop`, and then run `{cli} start`");
        let remedy = match (record.report.awaits_growth, block.layout().grows) {
            (true, _) => regrow.as_str(),
            (false, true) => "delete files",
            (false, false) => "delete files, or raise its `size`",
        };
        if record.report.awaits_growth {
            let otherwise = if block.layout().grows { ", or they restart once it is nearly full" } else { "" };
            let size = amount(DISK_BYTES, record.report.size);
            let text = format!("has not grown to {size}, as its machine cannot grow it in use; {regrow}{otherwise}");
            problems.push((Finding::VOLUME_FAULT, text));
        }
        if record.report.has_failed_to_grow {
            let size = amount(DISK_BYTES, record.report.size);
            let text = format!(
                "has failed to grow to {size}; the log of its primary's peer says why, and a larger `size` tries again"
            );
            problems.push((Finding::VOLUME_FAULT, text));
        }
        let Room { bytes_percent, inodes_percent, .. } = record.report.room;
        if bytes_percent >= FULL_PERCENT {
            problems.push((Finding::VOLUME_FULL, format!("uses {bytes_percent}% of its space; {remedy}")));
        }
        if inodes_percent >= FULL_PERCENT {
            problems.push((
                Finding::VOLUME_FULL,
                format!("uses {inodes_percent}% of its inodes, which limit the number of files; {remedy}"),
            ));
        }
        if record.report.needs_repair {
            problems.push((Finding::VOLUME_DAMAGED, format!(
                "has a damaged file system that e2fsck does not repair unattended; save its files with `{cli} volume \
                 export {name} FILE`, remove the volume, and restore them or an earlier backup"
            )));
        }
    }
    for copy in &status.copies {
        if let Some(scrub) = copy.scrub.as_ref().filter(|scrub| scrub.damaged > 0) {
            problems.push((Finding::VOLUME_DAMAGED, format!(
                "has {} on {} that no copy could repair; `{cli} volume restore {name} --from ID` continues from a backup",
                count(scrub.damaged, "damaged block"),
                copy.machine
            )));
        }
    }
    let outdated = listed(status.copies.iter().filter(|copy| copy.is_outdated).map(|copy| copy.machine.clone()));
    if !outdated.is_empty() {
        problems.push((
            Finding::VOLUME_FAULT,
            format!("has an outdated process on {outdated}; the next start of its task replaces it"),
        ));
    }
    let has_wal = block.copy(&block.primary()).is_some_and(|record| record.report.has_sqlite_wal);
    if has_wal && !block.layout().sync_always && status.wanted > 1 {
        problems.push((Finding::VOLUME_FAULT, "holds an SQLite WAL; with synchronous=NORMAL its last commits survive a failover only under `sync: always`"
                .into()));
    }
    problems
}
