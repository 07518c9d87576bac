//! The abilities that machines lack, and what follows for users and for the peer's own tasks.

use super::{Finding, View};
use crate::base::ids::PeerId;
use crate::brain::rules::{Lack, Needs};
use crate::membership::State;
use crate::model::fitness::Ability;
use crate::model::{AppSpec, Executor, ServiceSpec};
use crate::wire::PROTOCOL_V6;

impl View<'_> {
    /// The abilities that a machine lacks, the most basic first. Each reason names the missing piece, then its cure.
    pub fn lacks(&self, peer: &PeerId) -> Vec<(Ability, String)> {
        self.brain.state().lacks(peer).map(|(ability, reason)| (ability, reason.to_string())).collect()
    }

    /// Whether a machine's executor has started, whatever its trials have shown.
    pub fn has_executor(&self, peer: &PeerId) -> bool {
        self.brain.index().machines.get(peer).is_some_and(|machine| !matches!(machine.executor, Executor::None(_)))
    }

    /// What a machine lacks for a service's tasks, as words that follow the machine's name.
    pub fn lack_for(&self, peer: &PeerId, service: &ServiceSpec) -> Option<String> {
        Needs::of_service(service).unmet_on(&self.brain.env, peer).map(|lack| lack.to_string())
    }

    /// Whether this machine does not drain, and has the abilities for a service.
    pub fn takes_tasks_of(&self, service: &ServiceSpec) -> bool {
        let me = self.brain.me();
        self.has_executor(&me) && !self.brain.state().is_draining(&me) && self.lack_for(&me, service).is_none()
    }

    /// Whether a machine has the abilities for the tasks of restic and git, which run its own programs.
    pub fn can_run_host_tasks(&self, peer: &PeerId) -> bool {
        let is_fit = self.brain.state().lacks(peer).next().is_none();
        is_fit || self.lack_for(peer, &ServiceSpec { image: "host".into(), ..ServiceSpec::default() }).is_none()
    }

    /// Whether the choice of one peer for a duty with such tasks avoids this one. An older peer ignores lacks, and all
    /// must make the same choice.
    pub(super) fn is_unfit_for_duty(&self, peer: &PeerId) -> bool {
        !self.can_run_host_tasks(peer) && self.all_support(PROTOCOL_V6)
    }

    /// Everything that a machine lacks, in one line.
    pub(super) fn describe_lacks(&self, peer: &PeerId) -> Option<String> {
        let lacks = self.brain.state().lacks(peer).map(|(ability, reason)| format!("it {}", Lack { ability, reason }));
        let lacks: Vec<String> = lacks.collect();
        (!lacks.is_empty()).then(|| lacks.join("; "))
    }

    /// A message about the first service of an app for which every machine lacks an ability.
    ///
    /// A machine keeps repairing its task network, so a task waits for that instead, and shows the reason.
    pub fn unfit_for(&self, spec: &AppSpec) -> Option<String> {
        let env = &self.brain.env;
        let machines = self.brain.index().machines.keys();
        let peers: Vec<&PeerId> = machines.filter(|peer| self.has_executor(peer) && !self.has_departed(peer)).collect();
        let is_lasting = |lack: &Lack<'_>| !matches!(lack.ability, Ability::TaskNetwork | Ability::Separation);

        spec.services.iter().filter(|(_, service)| service.replicas > 0).find_map(|(name, service)| {
            let lacks = peers.iter().map(|peer| Needs::of_service(service).unmet_on(env, peer).filter(is_lasting));
            let lacks: Vec<Lack<'_>> = lacks.collect::<Option<_>>()?;
            if self.fits_a_pool(service) {
                return None;
            }
            Some(format!("no machine is fit for {name}: {} {}", self.name_of(peers.first()?), lacks.first()?))
        })
    }

    /// One finding for each lack. That of a feature which most tasks do without is only a warning.
    pub(super) fn fitness_findings(&self) -> Vec<Finding> {
        let mut all = Vec::new();
        for peer in self.brain.index().lacks.keys().filter(|peer| !self.has_departed(peer)) {
            let name = self.name_of(peer);
            for (ability, reason) in self.brain.state().lacks(peer) {
                let is_serious = match ability {
                    Ability::UserNamespaces => false,
                    Ability::Separation => self.separates_namespaces(),
                    _ => true,
                };
                let kind = if is_serious { Finding::MACHINE_UNFIT } else { Finding::MACHINE_FAULT };
                let (piece, cure) = reason.split_once("; ").map_or((reason, None), |(piece, cure)| (piece, Some(cure)));

                let mut finding =
                    Finding::new(kind, None, &name, format!("machine {name} cannot {}: {piece}", ability.action()));
                finding.cure = cure.map(String::from);
                finding.machine = Some(*peer);
                finding.is_uncertain = self.brain.members().state(peer) != State::Alive;
                all.push(finding);
            }
        }
        all
    }

    /// Why a machine cannot store copies of block volumes, if it cannot.
    #[doc(hidden)]
    pub fn lacks_block_volumes(&self, peer: &PeerId) -> Option<String> {
        self.brain.state().lacks_copy_support(peer).map(str::to_owned)
    }
}
