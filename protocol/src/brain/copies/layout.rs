//! The primary's choice of a volume's settings: its number of copies and its size, within the quota and the disks.

use std::collections::BTreeMap;

use super::Review;
use super::members::Timers;
use super::own::Subject;
use crate::base::ids::PeerId;
use crate::brain::env::Env;
use crate::brain::rules::{self, CopyGroup};
use crate::model::copies::{COPIES_MAX, CopyReport};
use crate::model::copy_records::Layout;
use crate::model::format::amount;
use crate::model::namespace::unqualify;
use crate::model::options::BLOCK_SIZES;
use crate::model::resources::DISK_BYTES;

/// A volume of the default size doubles when its file system uses this percentage of it, or of its inodes.
pub(super) const GROW_PERCENT: u64 = 80;
/// The most by which a copy rounds its size up, in bytes.
const ROUNDING_BYTES: u64 = 4 << 20;

/// The layout that a volume should have. `report` is that of this machine's copy, which is the primary. If a
/// forced promotion has just made it that, `superseded` has the copies with the discarded writes.
pub(super) fn arrange(
    env: &mut Env,
    review: &mut Review,
    subject: &Subject<'_>,
    report: &CopyReport,
    timers: &mut Timers,
    superseded: BTreeMap<PeerId, u32>,
) -> Layout {
    let (me, block) = (env.cx.me(), subject.block);
    let before = block.layout();
    let mut layout = Layout { author: Some(me), epoch: before.epoch.max(block.epoch()), hold: None, ..before.clone() };
    if (layout.author, layout.epoch) != (before.author, before.epoch) {
        // The previous primary's last layout may not have arrived.
        layout
            .members
            .extend(block.copies().map(|(peer, _)| peer).filter(|peer| *peer == me || block.is_in_sync(peer)));
        if report.size > layout.size.saturating_add(ROUNDING_BYTES) {
            layout.size = report.size.min(*BLOCK_SIZES.end());
        }
    }
    layout.superseded.extend(superseded.into_iter().filter(|(peer, _)| !block.is_in_sync(peer)));
    layout.superseded.retain(|peer, _| {
        *peer != me && block.record(peer).is_some() && !env.state.index().departed.contains_key(peer)
    });
    layout.members.retain(|peer| !layout.superseded.contains_key(peer));
    let in_sync = block.register().map_or(0, |register| register.in_sync.len().min(COPIES_MAX.into()) as u8);
    layout.reached = layout.reached.max(in_sync).min(layout.granted.max(1));
    // An earlier volume of this review may have taken some of the quota.
    env.accounts_tick();
    let group = CopyGroup::of(env, &subject.demand.ties);
    let mut happenings = Vec::from_iter(apply_settings(env, &group, subject, report, &mut layout));
    happenings.extend(timers.choose_members(env, review, &group, subject, &mut layout));
    happenings.extend(layout.hold.clone().filter(|_| layout.hold != before.hold));
    happenings.iter().for_each(|happened| subject.log(env, happened));
    if layout != *before {
        layout.turn = before.turn.saturating_add(1);
    }
    layout
}

/// Follows the declared options and the volume's use. Returns an event if the volume grows.
fn apply_settings(
    env: &Env,
    group: &CopyGroup<'_>,
    subject: &Subject<'_>,
    report: &CopyReport,
    layout: &mut Layout,
) -> Option<String> {
    let exceeds_quota = |growth: u64| rules::volume_hold(env, unqualify(&subject.volume.name).0, growth, 0).is_some();
    let (mut size, charged) = (layout.size, layout.bytes());
    if let Some(declared) = &subject.demand.declared {
        // A volume that is converted to a plain one first drops its other copies, so that none can take over.
        layout.wanted = declared.options.copies.clamp(1, COPIES_MAX);
        (layout.min_copies, layout.sync_always) = (declared.options.min_copies, declared.options.sync_always);
        if declared.options.copies > 0 {
            (size, layout.grows) = (size.max(declared.size), declared.size == 0);
        }
    }
    match exceeds_quota(layout.size.saturating_mul(layout.wanted.into()).saturating_sub(charged)) {
        true => layout.hold = Some(format!("cannot have {} copies within its namespace's disk quota", layout.wanted)),
        false => layout.granted = layout.wanted,
    }
    // The percentage says nothing about a size to which the file system has not grown yet.
    let lacks_inodes = u64::from(report.room.inodes_percent) >= GROW_PERCENT && report.room.bytes > size / 2;
    if layout.grows && (report.used >= size / 100 * GROW_PERCENT || lacks_inodes) {
        size = size.saturating_mul(2);
    }
    let size = size.min(*BLOCK_SIZES.end());
    let growth = size.checked_sub(layout.size).filter(|growth| *growth > 0)?;
    let shown = amount(DISK_BYTES, size);
    let mut holders = layout.members.iter().filter(|peer| subject.block.copy(peer).is_some());
    let full = holders.find(|peer| !env.state.index().departed.contains_key(*peer) && group.free_disk(peer) < growth);
    let hold = match full {
        Some(peer) => format!("cannot grow to {shown}: {} lacks unreserved disk space", env.state.machine_name(peer)),
        None if exceeds_quota(size.saturating_mul(layout.granted.into()).saturating_sub(charged)) => {
            format!("cannot grow to {shown} within its namespace's disk quota")
        }
        None => {
            layout.size = size;
            return Some(format!("grows to {shown}"));
        }
    };
    layout.hold = Some(hold);
    None
}
