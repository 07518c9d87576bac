//! The steps that convert, switch and fail over mirrors.

use anyhow::{Context, Result, ensure};
use rialto_protocol::api::Locks;

use super::cluster::{MACHINES, volume_name};
use super::model::Spec;
use super::perform::Sequence;
use super::steps::Outage;

impl Sequence {
    /// Makes the named volumes mirrors or plain ones, unless they are.
    pub fn convert(&mut self, at: usize, is_mirrored: bool) -> Result<()> {
        if self.model.spec.is_mirrored == is_mirrored {
            return Ok(());
        }
        self.deploy_spec(at, Spec { is_mirrored, ..self.model.spec }, false)?;
        self.check()
    }

    /// Makes a replica run on a mirror. Returns the machines of the primary and of the other copy.
    pub fn run_mirror(&mut self, at: usize, slot: u32) -> Result<[usize; 2]> {
        self.convert(at, true)?;
        let primary = self.run_replica(at, slot)?;
        let mirror = self.cluster.volume(at, slot)?.mirror.context("the volume is plain")?;
        let other = mirror.copies.iter().find(|copy| !copy.is_primary).context("the mirror has one copy")?;
        Ok([primary, self.cluster.index_of(&other.machine)?])
    }

    pub fn promote(&mut self, at: usize, slot: u32) -> Result<()> {
        let [_, other] = self.run_mirror(at, slot)?;
        let machine = self.cluster.machine(other).name();
        let printed = self.change(at, &["volume", "promote", &volume_name(slot), "--machine", machine])?;
        self.check()?;
        ensure!(self.model.homes[&slot] == other, "m{} is not the primary after {printed:?}", other + 1);
        Ok(())
    }

    pub fn fail_over(&mut self, at: usize, slot: u32, outage: Outage) -> Result<()> {
        let [primary, other] = self.run_mirror(at, slot)?;
        self.wait_for_voters()?;
        self.switch_off(at, primary, outage)?;
        self.check()?;
        ensure!(self.model.homes[&slot] == other, "the copy on m{} has not taken over", other + 1);
        self.switch_on()
    }

    /// Waits until the lock group can lose any machine, as a failover requires.
    pub fn wait_for_voters(&mut self) -> Result<()> {
        self.wait_for("three voters", |sequence| {
            sequence.machines_on().try_for_each(|at| {
                let locks = sequence.cluster.machine(at).api::<Locks>("/v1/locks")?;
                ensure!(locks.voters.len() == MACHINES && locks.quorum, "m{} reports {locks:?}", at + 1);
                Ok(())
            })
        })
    }
}
