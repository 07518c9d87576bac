//! The abilities that a task needs, and the first of them that a machine has shown to lack.

use super::terms::HOST_IMAGE;
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::model::fitness::Ability;
use crate::model::{Container, Mode, NetworkMode, ServiceSpec, TaskSpec};
use crate::wire::market::{Award, DeclineReason, INABILITY, Solicit};

/// The parts of a task that decide which abilities it needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needs<'a> {
    image: &'a str,
    container: &'a Container,
    /// Whether the task gets an address of its own in the task network.
    has_address: bool,
}

impl<'a> Needs<'a> {
    fn new(image: &'a str, container: &'a Container, mode: NetworkMode) -> Self {
        Self { image, container, has_address: mode == NetworkMode::Task && !container.network.is_unattached() }
    }

    pub(crate) fn of_service(service: &'a ServiceSpec) -> Self {
        Self::new(&service.image, &service.container, service.network_mode)
    }

    pub(crate) fn of_award(award: &'a Award) -> Self {
        Self::new(&award.image, &award.container, award.network_mode)
    }

    pub(crate) fn of_task(spec: &'a TaskSpec) -> Self {
        // A guest carries the address of its owner, whose link exists already.
        let has_address = spec.address.is_some() && spec.network_of.is_none();
        Self { image: &spec.image, container: &spec.container, has_address }
    }

    /// A machine with `userns-remap` tries containers and layers with that mapping, so the setting adds no need here.
    fn includes(self, env: &Env, ability: Ability) -> bool {
        match ability {
            Ability::Layers => {
                let steps = self.container.pre_start.iter().filter_map(|step| step.image.as_deref());
                // A builder mounts layers itself, whatever its own image.
                self.container.options().build || steps.chain([self.image]).any(|image| image != HOST_IMAGE)
            }
            Ability::TaskNetwork => self.has_address,
            // The rules also protect the tasks of the namespace `default`.
            Ability::Separation => self.has_address && env.state.separates_namespaces(),
            Ability::UserNamespaces => self.container.has_user_namespace(),
            // Every task is a container.
            _ => true,
        }
    }

    /// The most basic of these abilities that a machine lacks.
    pub(crate) fn unmet_on(self, env: &'a Env, peer: &PeerId) -> Option<Lack<'a>> {
        let (ability, reason) = env.state.lacks(peer).find(|(ability, _)| self.includes(env, *ability))?;
        Some(Lack { ability, reason })
    }
}

/// An ability that a machine lacks, with the missing piece and its cure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lack<'a> {
    pub ability: Ability,
    pub reason: &'a str,
}

impl Lack<'_> {
    /// The lack as a reason that every released peer can decode.
    pub(crate) fn decline(self) -> DeclineReason {
        DeclineReason::NoExecutor(format!("{INABILITY}{}: {}", self.ability.action(), self.reason))
    }
}

impl std::fmt::Display for Lack<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cannot {}: {}", self.ability.action(), self.reason)
    }
}

/// What a machine lacks for a service, or for the services that must follow it into its network namespace.
pub(crate) fn lack_for<'a>(env: &'a Env, app: &AppId, peer: &PeerId, service: &'a ServiceSpec) -> Option<Lack<'a>> {
    // Placement asks about every machine, and nearly all are fit.
    env.state.lacks(peer).next()?;
    if let Some(lack) = Needs::of_service(service).unmet_on(env, peer) {
        return Some(lack);
    }

    // The guests of a service with several tasks can choose among them, unless they are sidecars.
    let is_single = service.replicas == 1 && service.mode == Mode::Replicated;
    let spec = &env.state.documents().get(app)?.spec;
    let must_follow = |guest: &&ServiceSpec| {
        let is_guest = guest.container.network.shared_with.is_some() && spec.network_owner(guest) == service;
        is_guest && guest.replicas > 0 && (is_single || guest.sidecar_of().is_some())
    };
    spec.services.values().filter(must_follow).find_map(|guest| Needs::of_service(guest).unmet_on(env, peer))
}

/// Why this machine cannot run the solicited tasks. A released steward asks although the machine's records say so.
pub(in crate::brain) fn decline_for_lack(env: &Env, solicit: &Solicit) -> Option<DeclineReason> {
    let me = env.cx.me();
    env.state.lacks(&me).next()?;

    let known = env.state.desired_service(&solicit.app, &solicit.service);
    if let Some(service) = known.filter(|service| service.image == solicit.image) {
        return lack_for(env, &solicit.app, &me, service).map(Lack::decline);
    }

    // The solicitation has overtaken its change, so assume the usual options. The award is checked again.
    let usual = Container::default();
    Needs::new(&solicit.image, &usual, NetworkMode::Task).unmet_on(env, &me).map(Lack::decline)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::brain::test_support::{app, founder};
    use crate::model::sidecar::PreStartStep;

    /// The abilities whose lack keeps a service off a machine.
    fn needs(service: &ServiceSpec) -> Vec<Ability> {
        let is_needed = |ability: &Ability| {
            let mut brain = founder();
            let peer = PeerId([2; 32]);
            brain.index_mut().lacks = Arc::new([(peer, [(*ability, "piece; cure".to_string())].into())].into());
            lack_for(&brain.env, &app("shop"), &peer, service).is_some()
        };
        Ability::ALL.into_iter().filter(is_needed).collect()
    }

    #[test]
    fn a_service_needs_only_the_abilities_that_it_uses() {
        use Ability::{Containers, Layers, TaskNetwork, UserNamespaces};

        let mut service = ServiceSpec { image: "web".into(), ..ServiceSpec::default() };
        assert_eq!(needs(&service), [Containers, Layers, TaskNetwork]);

        service.image = HOST_IMAGE.into();
        service.network_mode = NetworkMode::Host;
        assert_eq!(needs(&service), [Containers]);

        service.network_mode = NetworkMode::Task;
        service.container.network.disabled = true;
        assert_eq!(needs(&service), [Containers]);

        let mut with_step = service.clone();
        let mut step = PreStartStep::default();
        step.image = Some("migrate".into());
        with_step.container.pre_start.push(step);
        assert_eq!(needs(&with_step), [Containers, Layers]);

        let mut options = service.container.options().clone();
        options.build = true;
        service.container.set_options(options);
        assert_eq!(needs(&service), [Containers, Layers, UserNamespaces]);
    }
}
