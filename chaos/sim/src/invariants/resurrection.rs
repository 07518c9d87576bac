//! P4: nothing is resurrected. An ended claim never becomes live again, and a removed app starts no task once all peers
//! can know of the removal.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::{PeerId, TaskId};
use rialto_protocol::model::Claim;

use super::history::Run;
use super::{confined, settles};
use crate::World;

/// The claims that have ended.
#[derive(Debug, Default)]
pub struct Resurrection {
    ended: BTreeSet<(PeerId, String)>,
    forked: BTreeSet<PeerId>,
}

impl Resurrection {
    /// Checks a claim that has become durable. `None` means that the claim was purged, which is final.
    pub fn durable(&mut self, machine: usize, owner: &PeerId, id: &str, claim: Option<&Claim>) -> Result<(), String> {
        if self.forked.contains(owner) {
            return Ok(());
        }
        match claim {
            Some(claim) if !claim.state.has_ended() => {
                let dead = self.ended.contains(&(*owner, id.to_string()));
                let text = || {
                    format!("m{machine} recorded {} as {} after its claim had ended", claim.task, claim.state.word())
                };
                if dead { Err(text()) } else { Ok(()) }
            }
            _ => {
                self.ended.insert((*owner, id.to_string()));
                Ok(())
            }
        }
    }

    /// Exempts an owner whose disk was rolled back, because it does not know which claims ended since.
    pub fn forked(&mut self, owner: PeerId) {
        self.forked.insert(owner);
    }
}

/// The tasks of removed apps, each with its number of runs.
#[derive(Debug)]
pub struct Gone(BTreeMap<TaskId, usize>);

impl Gone {
    /// Collects the tasks. Call it only when all peers can know of the removals.
    pub fn look(world: &World) -> Option<Self> {
        let wanted = settles::wanted_apps(world)?;
        let gone = |task: &TaskId| !wanted.contains(&task.app) && !confined::is_held(world, &task.app);
        let runs = world.promises.history.all().filter(|(task, _)| gone(task));
        Some(Self(runs.map(|(task, runs): (&TaskId, &[Run])| (task.clone(), runs.len())).collect()))
    }

    /// Describes one of these tasks that has started since, if there is one.
    pub fn risen(&self, world: &World) -> Option<String> {
        let more = |(task, before): (&TaskId, &usize)| {
            let runs = world.promises.history.of(task).len();
            (runs > *before).then(|| format!("{task} was started again after its app was removed"))
        };
        self.0.iter().find_map(more)
    }
}
