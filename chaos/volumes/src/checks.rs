//! The invariants that look at the copies' disks, and the recovery that ends every run.

use rialto_node_mirror::Content;
use rialto_node_mirror::store::{BLOCK, Disk, Error, File, Store};
use rialto_protocol::model::copies::{self, Role};

use crate::disk::SimDisk;
use crate::history::{self, Image, Rank};
use crate::tasks::FORMATTED;
use crate::{Fault, Verdict, World};

/// How long the volume may need to become healthy once the faults have ended.
const RECOVERY_MS: u64 = 60_000;

impl World {
    fn store(&self, machine: usize) -> Option<&Store<SimDisk>> {
        let machine = &self.machines[machine];
        machine.process.as_ref().filter(|_| !machine.disk.has_crashed()).map(|process| process.mirror.store())
    }

    /// The number of regions that a running copy has marked.
    pub fn marks(&self, machine: usize) -> usize {
        self.store(machine).map_or(0, |store| store.marked().count_ones(..))
    }

    fn image(&self, store: &Store<SimDisk>, snapshot: Option<u64>) -> Verdict<Image> {
        let size = store.snapshots().iter().find(|one| Some(one.id) == snapshot).map_or(store.size(), |one| one.size);
        let mut data = [0; BLOCK as usize];
        let read = |block: usize| {
            let offset = block as u64 * BLOCK;
            let result = match snapshot {
                Some(id) => store.read_snapshot(id, offset, &mut data),
                None => store.read(offset, &mut data),
            };
            match result {
                Ok(()) => self.history.decode(block, &data).map(Some),
                Err(Error::Damaged { .. }) if self.history.flipped.contains(&block) => Ok(None),
                Err(error) => Err(format!("block {block} of {snapshot:?} is unreadable: {error}")),
            }
        };
        (0..(size / BLOCK) as usize).map(read).collect()
    }

    /// The position among all swaps of the register that a copy knows.
    fn swap_of(&self, machine: usize) -> Verdict<usize> {
        let known = self.report(machine).register.as_ref();
        self.written
            .iter()
            .position(|value| Some(value) == known)
            .ok_or(format!("machine {machine} acts without a swap"))
    }

    /// Checks that a copy has every flushed write and every snapshot.
    fn check_store(&self, store: &Store<SimDisk>, whose: &str) -> Verdict<Image> {
        let image = self.image(store, None)?;
        self.history.check(&image, whose)?;
        let listed: Vec<u64> = store.snapshots().iter().map(|snapshot| snapshot.id).collect();
        for (id, (_, expected)) in &self.history.snapshots {
            if !listed.contains(id) {
                return Err(format!("snapshot {id} is lost on {whose}"));
            }
            if let Some(block) = history::difference(&self.image(store, Some(*id))?, expected) {
                return Err(format!("block {block} of snapshot {id} has changed on {whose}"));
            }
        }
        match listed.iter().find(|id| self.history.deleted.get(id).is_some_and(Option::is_some)) {
            Some(id) => Err(format!("the deleted snapshot {id} is back on {whose}")),
            None => Ok(image),
        }
    }

    /// Cuts the power of a clone of each copy that could become the primary.
    pub(crate) fn check_in_sync_copies(&mut self) -> Verdict {
        for machine in self.in_sync() {
            if self.report(machine).is_formatted || self.report(machine).is_inconsistent {
                let disk = self.machines[machine].disk.fork();
                disk.power_loss(self.draw(0..u64::MAX));
                let whose = format!("machine {machine} after a power loss");
                let store = Store::open(disk, self.store_bug()).map_err(|error| format!("{whose}: {error}"))?;
                let may_hide = std::mem::replace(&mut self.history.may_hide_flips, true);
                self.check_store(&store, &whose)?;
                self.history.may_hide_flips = may_hide;
            }
        }
        Ok(())
    }

    /// Cuts the power of a clone of each copy that `--accept-data-loss` could promote.
    pub fn check_older_copies(&mut self) -> Verdict {
        let in_sync = self.in_sync();
        for machine in self.brain.members.clone().into_iter().filter(|machine| !in_sync.contains(machine)) {
            if self.report(machine).is_formatted {
                let disk = self.machines[machine].disk.fork();
                disk.power_loss(self.counts.inputs);
                let whose = format!("machine {machine} after a power loss");
                let failed = |error| format!("{whose}: {error}");
                let store = Store::open(disk, self.store_bug()).map_err(failed)?;
                if Content::of(&store).map_err(failed)? == Content::Consistent {
                    let may_hide = std::mem::replace(&mut self.history.may_hide_flips, true);
                    self.history.check_consistent(&self.image(&store, None)?, &whose)?;
                    self.history.may_hide_flips = may_hide;
                }
            }
        }
        Ok(())
    }

    /// The space of a copy's image, if the copy is full and no stream or task changes it.
    pub(crate) fn full_image_bytes(&self, machine: usize) -> Option<u64> {
        let report = self.report(machine);
        if report.fault != Some(copies::Fault::DiskFull) || report.role != Role::Waiting {
            return None;
        }
        self.machines[machine].disk.usage(File::Image).ok()
    }

    /// A full copy whose image has shrunk lacks data of its older state. It must say so, also after a crash halfway.
    pub(crate) fn check_freed(&mut self, machine: usize, bytes_before: u64) -> Verdict {
        let failed = |error| format!("machine {machine} after freeing blocks: {error}");
        let disk = self.machines[machine].disk.fork();
        disk.revive();
        if disk.usage(File::Image).map_err(failed)? >= bytes_before {
            return Ok(());
        }

        self.counts.frees += 1;
        disk.power_loss(self.counts.inputs);
        let store = Store::open(disk, self.store_bug()).map_err(failed)?;
        if Content::of(&store).map_err(failed)? == Content::Consistent {
            return Err(format!("machine {machine} has freed blocks, but counts as consistent"));
        }
        if self.in_sync().contains(&machine) && self.report(machine).is_formatted {
            return Err(format!("machine {machine} has freed blocks while it is in sync"));
        }
        Ok(())
    }

    pub(crate) fn check_flush(&mut self, machine: usize) -> Verdict {
        let in_sync = self.report(machine).register.as_ref().map_or(0, |register| register.in_sync.len());
        if in_sync < self.settings.min_copies.into() {
            return Err(format!("a flush completed on {in_sync} copies, below min_copies"));
        }
        // The check is slow, so under load it looks at a sample.
        if self.has_load && !self.chance(3) {
            return Ok(());
        }
        self.check_in_sync_copies()?;
        self.check_older_copies()
    }

    pub(crate) fn check_format(&self, machine: usize) -> Verdict {
        let swap = self.swap_of(machine)?;
        if self.history.mounts.iter().any(|(rank, _)| (self.history.first_swap..=swap).contains(&rank.0)) {
            return Err(format!("machine {machine} formats a volume that has been used"));
        }
        let image = self.store(machine).map_or(Ok(Vec::new()), |store| self.image(store, None))?;
        history::difference(&image, &Vec::new())
            .map_or(Ok(()), |block| Err(format!("the format finds data in block {block}")))
    }

    /// Returns what a mount finds. A superseded primary may find stale data, but cannot flush.
    pub(crate) fn check_mount(&mut self, machine: usize) -> Verdict<(Rank, Image)> {
        self.counts.mounts += 1;
        let (swap, whose) = (self.swap_of(machine)?, format!("the mount of machine {machine}"));
        let rank = self.history.next_rank(swap);
        let Some(store) = self.store(machine) else { return Ok((rank, vec![None; 2])) };
        if swap < self.history.first_swap || self.history.mounts.iter().any(|(other, _)| other.0 > swap) {
            return Ok((rank, self.image(store, None)?));
        }
        let image = self.check_store(store, &whose)?;
        self.history.check_consistent(&image, &whose)?;
        if image[0].is_some_and(|content| content != [FORMATTED; _]) {
            return Err(format!("{whose} finds no file system"));
        }
        if swap + 1 == self.written.len() {
            self.check_equal(machine)?;
        }
        self.history.note_flush(&image, &vec![rank; image.len()])?;
        self.history.mounts.push((rank, image.clone()));
        Ok((rank, image))
    }

    /// Compares the running in-sync copies with the primary, which must have no write under way.
    fn check_equal(&self, primary: usize) -> Verdict {
        let Some(own) = self.store(primary) else { return Ok(()) };
        let views: Vec<Option<u64>> = own.snapshots().iter().map(|snapshot| Some(snapshot.id)).chain([None]).collect();
        for machine in
            self.in_sync().into_iter().filter(|machine| *machine != primary && self.report(*machine).is_formatted)
        {
            let Some(other) = self.store(machine) else { continue };
            if other.snapshots() != own.snapshots() {
                return Err(format!("copies differ: machines {primary} and {machine} list other snapshots"));
            }
            for view in &views {
                if let Some(block) = history::difference(&self.image(own, *view)?, &self.image(other, *view)?) {
                    return Err(format!(
                        "copies differ: block {block} of {view:?} on machines {primary} and {machine}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Whether the volume is mounted, and all its copies are in sync and have the ordered size.
    pub fn is_healthy(&self) -> bool {
        let Some(primary) = self.serving() else { return false };
        let is_ready = |machine: &usize| {
            let report = self.report(*machine);
            let role = if *machine == primary { Role::Primary } else { Role::Secondary };
            let is_calm = report.blocked.is_none() && report.resyncing.is_empty() && report.silent.is_empty();
            is_calm && report.role == role && report.fault.is_none() && report.size == self.brain.size
        };
        // A single copy does not watch the register, as nobody could take over.
        let is_rewritten =
            self.settings.copies == 1 || self.stored.as_ref().is_some_and(|stored| stored.group == self.group);
        is_rewritten
            && self.brain.members.len() == self.settings.copies
            && self.brain.members.iter().all(|machine| is_ready(machine) && self.store(*machine).is_some())
            && self.in_sync().iter().eq(&self.brain.members)
    }

    /// Waits for the faults to end and for the volume to recover. The copies must then be equal, repair a flipped bit
    /// and clear their marks.
    pub fn finish(&mut self) -> Verdict {
        self.outlast_faults()?;
        self.run_while(RECOVERY_MS, |world| !world.is_healthy())?;
        if self.needs_backup() {
            return Ok(());
        }
        if !self.is_healthy() && self.needs_operator() {
            self.accept_loss();
        }
        self.until(RECOVERY_MS, "a healthy volume", Self::is_healthy)?;
        // A process that has just been replaced can still look healthy.
        self.run(6_000)?;
        self.until(RECOVERY_MS, "a healthy volume", Self::is_healthy)?;
        let primary = self.serving().ok_or("the volume is not mounted")?;
        self.has_load = false;
        self.run(100)?;
        self.write(primary, 1..2, false)?;
        self.flush(primary)?;
        self.until(1_000, "a flush", |world| world.pending(primary) == 0)?;
        self.check_equal(primary)?;
        self.until(35_000, "the marks to clear", |world| {
            world.brain.members.iter().all(|machine| world.marks(*machine) == 0)
        })?;
        self.check_repair(primary)?;
        self.check_equal(primary)?;
        self.check_in_sync_copies()
    }

    /// Whether a primary was wiped in the middle of a resync, so that no copy has a state that once existed.
    fn needs_backup(&self) -> bool {
        let reports = || self.brain.members.iter().map(|machine| self.report(*machine));
        self.faults.keys().any(|(fault, _)| *fault == Fault::Wipe)
            && reports().any(|report| report.is_inconsistent)
            && !reports().any(|report| report.is_formatted)
    }

    /// Only the loss of all in-sync copies, or of a witness after a rollback, may need `--accept-data-loss`.
    fn needs_operator(&self) -> bool {
        let has_data = |machine: &usize| self.report(*machine).is_formatted;
        let is_rolled_back = self.stored.as_ref().is_none_or(|stored| stored.group != self.group);
        !self.in_sync().iter().any(has_data)
            || is_rolled_back && self.faults.keys().any(|(fault, _)| *fault == Fault::Move)
    }

    /// Damages block 1, which no fault flips, on one copy. A read or a scrub must repair it from another.
    fn check_repair(&mut self, primary: usize) -> Verdict {
        let members: Vec<usize> = self.brain.members.iter().copied().collect();
        let (victim, bit) = (self.pick(&members), self.draw(64..4096));
        self.machines[victim].disk.flip_bit(File::Image, BLOCK * 8 + bit);
        if members.len() == 1 {
            self.history.flipped.insert(1);
        }
        let is_read = victim == primary && self.chance(50);
        if is_read {
            self.read(primary, None, 1..2)?;
            self.until(1_000, "a read of a damaged block", |world| world.pending(primary) == 0)?;
        }
        self.brain.scrub_since = self.now + 1_000_000;
        let has_scrubbed = |world: &Self, machine: usize| {
            let scrub = world.report(machine).scrub;
            scrub.began_at >= world.brain.scrub_since && scrub.percent == 100
        };
        self.until(RECOVERY_MS, "a scrub", |world| members.iter().all(|machine| has_scrubbed(world, *machine)))?;
        let scrub = self.report(victim).scrub;
        let is_counted = if members.len() == 1 { scrub.damaged > 0 } else { is_read || scrub.repaired > 0 };
        if is_counted {
            Ok(())
        } else {
            Err(format!("the scrub of machine {victim} has missed a flipped bit: {scrub:?}"))
        }
    }
}
