//! The situations in which Rialto prints hints. Obeying them must end the trouble, or leave it to a machine's return.

use std::fs;

use anyhow::{Result, ensure};
use rialto_protocol::api::MIRROR_BLOCKED;

use super::cluster::volume_name;
use super::hints::Claim;
use super::model::{REPLICAS_MAX, Service};
use super::perform::Sequence;
use super::steps::{Outage, Trouble};

impl Sequence {
    /// Without trouble, it obeys all hints since the last such step. Many are out of date, and must do no harm.
    pub fn obey_in(&mut self, at: usize, slot: u32, trouble: Option<Trouble>, order: u64) -> Result<()> {
        self.undrain(at)?;
        self.have_archive(at, slot)?;
        let Some(trouble) = trouble else {
            self.look_for_hints(at, slot)?;
            return self.obey_all(at, slot, order, Self::check);
        };
        // A released volume is replaced only when a task needs it.
        self.run_replica(at, REPLICAS_MAX)?;
        match trouble {
            Trouble::MachineDown => self.obey_with_machine_down(at, slot, order),
            Trouble::LostDirectory => self.obey_with_lost_directory(at, slot, order),
            Trouble::BlockedMove => self.obey_with_blocked_move(at, slot, order),
            Trouble::StaleCopy => self.obey_with_stale_copy(at, slot, order),
        }
    }

    /// Obeys what `rialto status` and `rialto explain` say about a volume in trouble, once they offer a way out.
    /// Older hints stay for a later step, because a command such as a rollback would wait for the trouble to end.
    fn obey_way_out(&mut self, at: usize, slot: u32, order: u64) -> Result<()> {
        let older = self.cluster.hints.take();
        self.wait_for("a hint about the volume", |sequence| {
            sequence.cluster.done(at, &["status"])?;
            sequence.cluster.cli(at, &["explain"])?;
            let hints = sequence.cluster.hints.borrow();
            let has_way_out = hints.iter().any(|hint| hint.slot() == Some(slot) && hint.claim() != Claim::Nothing);
            ensure!(has_way_out, "the hints are {hints:?}");
            Ok(())
        })?;
        let offered = self.cluster.hints.borrow().clone();
        self.obey_all(at, slot, order, Self::write_where_possible)?;
        self.cluster.hints.borrow_mut().extend(older.into_iter().chain(offered));
        Ok(())
    }

    /// Lets each replica whose volume works write a record, so that the next command has something to lose.
    fn write_where_possible(&mut self) -> Result<()> {
        let at = self.any_peer()?;
        for slot in 1..=self.model.spec.db {
            let volume = self.cluster.volume(at, slot)?;
            if volume.row.state != "here" || volume.mirror.is_some_and(|mirror| mirror.state == MIRROR_BLOCKED) {
                continue;
            }
            let tasks = |sequence: &Self| {
                let mut alive = sequence.journal.alive();
                alive.retain(|_, process| process.slot == (Service::Db, slot));
                alive
            };
            self.wait_for("the replica", |sequence| {
                ensure!(!tasks(sequence).is_empty(), "replica {slot} does not run");
                Ok(())
            })?;
            self.write_records(&tasks(self))?;
        }
        Ok(())
    }

    fn obey_with_machine_down(&mut self, at: usize, slot: u32, order: u64) -> Result<()> {
        self.convert(at, false)?;
        let old = self.cluster.volume(at, slot)?;
        let count = self.model.records(slot);
        let lost = self.model.homes[&slot];
        let at = self.switch_off(at, lost, Outage::PowerFailure)?;
        self.check()?;
        self.obey_way_out(at, slot, order)?;
        self.check()?;
        self.switch_on()?;
        self.check()?;
        let stored = self.stored_records(at, slot, &old)?;
        ensure!(stored == count, "the old copy holds {stored} records instead of {count}");
        // The machine that has returned says what to do with that copy.
        self.look_for_hints(lost, slot)?;
        self.obey_all(at, slot, order, Self::check)
    }

    fn obey_with_lost_directory(&mut self, at: usize, slot: u32, order: u64) -> Result<()> {
        self.convert(at, false)?;
        let directory = self.cluster.files_of(at, &self.cluster.volume(at, slot)?)?;
        self.switch_off(at, self.model.homes[&slot], Outage::PowerFailure)?;
        fs::remove_dir_all(directory)?;
        self.switch_on()?;
        self.wait_for("all peers to miss the data", |sequence| {
            sequence.machines_on().try_for_each(|at| {
                let volume = sequence.cluster.volume(at, slot)?.row;
                ensure!(volume.state == "missing", "m{} lists {volume:?}", at + 1);
                Ok(())
            })
        })?;
        self.obey_way_out(at, slot, order)
    }

    fn obey_with_blocked_move(&mut self, at: usize, slot: u32, order: u64) -> Result<()> {
        self.convert(at, false)?;
        self.take_snapshot(at, slot)?;
        self.check()?;
        let older = self.cluster.hints.take();
        self.refuse(at, &["volume", "move", &volume_name(slot)])?;
        self.obey_all(at, slot, order, Self::check)?;
        self.cluster.hints.borrow_mut().extend(older);
        Ok(())
    }

    /// Lets the primary write alone, and then swaps it for the other copy.
    fn obey_with_stale_copy(&mut self, at: usize, slot: u32, order: u64) -> Result<()> {
        let [primary, other] = self.run_mirror(at, slot)?;
        self.wait_for_voters()?;
        self.model.mirrored = self.model.records.clone();
        self.switch_off(at, other, Outage::PowerFailure)?;
        self.check()?;
        let at = self.switch_off(at, primary, Outage::PowerFailure)?;
        self.cluster.boot(other, true)?;
        self.obey_way_out(at, slot, order)?;
        self.model.mirrored.clear();
        self.switch_on()
    }
}
