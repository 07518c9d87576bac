//! Finds the services that one loss leaves down, and the cause for each.

use std::collections::BTreeMap;

use rialto_protocol::api::MachineReason;
use rialto_protocol::base::ids::AppId;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::fitness::Ability;
use rialto_protocol::model::shipped::is_shipped;
use rialto_protocol::view::{ServiceOutlook, Tie, TieKind, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Why something would stay down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "RiskCause")]
#[non_exhaustive]
pub enum Cause {
    /// No other machine has the capacity.
    Room,
    /// The only complete copy of a volume is lost.
    Volume,
    /// A copy of a block volume is left, but it cannot serve alone.
    Copies,
    /// The only copy of an imported image or of shipped files is lost.
    Image,
    /// The lock group loses its quorum.
    Quorum,
    /// The namespace's limit allows no replacement.
    Limit,
    /// No other machine meets the service's placement rules.
    Placement,
    /// The service uses data or a device that no other machine is known to have.
    LocalData = 8,
    /// No other machine serves the address at which clients connect.
    Address,
    /// Machines behind different routers lose their only relay.
    Relay,
    /// The machine with the other copy of a volume is drained.
    Drain,
    /// The tasks may fit only in some orders of placement, and the cluster is too large to try those.
    Tight,
    /// Another machine could run the tasks, but it lacks an ability that they need.
    Unfit,
    /// Any other cause, such as a dependency or a long `lost_after`.
    // serde requires this variant to be last. It keeps its released number, which programs can read with `as`.
    #[serde(other)]
    Other = 7,
}

impl Cause {
    pub(crate) fn cure(self) -> Option<&'static str> {
        Some(match self {
            Self::Room | Self::Tight => "add a machine, or lower the reservations",
            Self::Volume => "wait for the second copy, or add a machine for it in another rack",
            Self::Copies => "mirror all volumes of its tasks, with `copies` above `min_copies`",
            Self::Image => "wait for the second copy, or use a registry",
            Self::Quorum => "run three machines or more, with no majority of the voters in one rack",
            Self::Limit => "raise the limit with `rialto namespace update`",
            Self::Placement => "let one more machine meet its placement rules",
            Self::Address => "let a second machine serve the port or hold the address",
            Self::Relay => "add a second machine that the others can dial",
            Self::Drain => "end the drain with `rialto machine undrain`, or add a machine for the copy",
            Self::Unfit => "repair that machine; `rialto machine ls` shows what each one lacks",
            Self::LocalData | Self::Other => return None,
        })
    }
}

/// A service, or a part of the cluster, that stays down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// The namespace with its incarnation, and `APP.SERVICE`. `None` stands for the lock group, or else for `object`.
    pub(super) service: Option<(String, u32, String)>,
    /// Whether some of its tasks still run.
    pub(super) is_partial: bool,
    pub(super) cause: Cause,
    /// The volume, image, data, address or machines that the cause concerns. Shipped files have no name.
    pub(super) object: Option<String>,
}

impl Outage {
    pub(super) fn of_lock_group() -> Self {
        Self { service: None, is_partial: false, cause: Cause::Quorum, object: None }
    }

    pub(super) fn of_service(view: &View<'_>, app: &AppId, name: &str, cause: Cause) -> Self {
        let service = (app.namespace.clone(), view.incarnation_of(&app.namespace), format!("{}.{name}", app.name));
        Self { service: Some(service), is_partial: false, cause, object: None }
    }

    pub(super) fn of_tie(view: &View<'_>, tie: &Tie) -> Self {
        let cause = match tie.kind {
            TieKind::Volume => Cause::Volume,
            TieKind::Constraint => Cause::Placement,
            TieKind::LocalData => Cause::LocalData,
            TieKind::Address => Cause::Address,
            TieKind::Relay => Cause::Relay,
            _ => Cause::Other,
        };
        let service = tie.service.as_ref().and_then(|(app, name)| Self::of_service(view, app, name, cause).service);
        Self {
            service,
            is_partial: tie.is_partial,
            cause,
            object: Some(tie.object.clone()).filter(|one| !one.is_empty()),
        }
    }

    /// What happens, for a reader in `scope`.
    pub(super) fn effect(&self, scope: &str) -> String {
        let object = self.object.as_deref().unwrap_or("the lock group");
        let subject = match &self.service {
            None => object.into(),
            Some((namespace, _, name)) if namespace == scope || namespace == NAMESPACE => name.clone(),
            Some((namespace, _, name)) => format!("{name} in namespace {namespace}"),
        };
        match self.cause {
            Cause::LocalData => format!("{subject} may lose {object}: no other machine is known to have that"),
            Cause::Address if self.service.is_some() => {
                format!("clients lose {subject}: no other machine serves {object}")
            }
            Cause::Address => format!("{subject} stays down: no other machine can serve it"),
            Cause::Relay => format!("{subject} may lose contact with each other, and the quorum: no other relay"),
            Cause::Tight => format!("{subject} may stay down: little room on the other machines"),
            _ => format!("{subject} stays {}: {}", if self.is_partial { "partly down" } else { "down" }, self.reason()),
        }
    }

    fn reason(&self) -> String {
        match (self.cause, &self.object) {
            (Cause::Room, _) => "no room on the other machines".into(),
            (Cause::Volume, Some(volume)) => format!("the only copy of volume {volume}"),
            (Cause::Copies, Some(volume)) => format!("too few copies of volume {volume}"),
            (Cause::Image, Some(image)) => format!("the only copy of image {image}"),
            (Cause::Image, None) => "the only copy of its shipped files".into(),
            (Cause::Drain, Some(machine)) => format!("its volume's other copy is on {machine}, which is drained"),
            (Cause::Unfit, Some(lack)) => lack.clone(),
            (Cause::Quorum, _) => "no quorum".into(),
            (Cause::Limit, _) => "its namespace's limit allows no replacement".into(),
            (Cause::Placement, _) => "no other machine meets its placement rules".into(),
            _ => "see `rialto simulate --lose`".into(),
        }
    }
}

/// Compares the services in `after` with those before a loss. What was down already does not count.
///
/// `refusals` gives the reasons why the machines decline a service's tasks.
pub fn outages(
    before: &[ServiceOutlook],
    after: &View<'_>,
    has_quorum: bool,
    refusals: impl Fn(&ServiceOutlook) -> Vec<MachineReason>,
) -> Vec<Outage> {
    let before: BTreeMap<_, _> = before.iter().map(|one| ((&one.app, &one.service), one)).collect();
    let outage = |now: &ServiceOutlook| {
        let then = *before.get(&(&now.app, &now.service))?;
        let has_lost_tasks = now.waiting > then.waiting && now.running < then.running;
        let is_new = |(name, _): &&(String, bool)| then.blocked_volumes.iter().all(|(other, _)| other != name);
        // A task keeps running on a blocked mirror, but cannot write.
        let volume = now.blocked_volumes.iter().filter(is_new).min_by_key(|(_, has_copy)| *has_copy);
        let volume = volume.filter(|_| then.running > 0 || then.is_dormant);
        let needs_image = has_lost_tasks || then.is_dormant && then.stranded_image.is_none();
        let (cause, object) = match (volume, now.stranded_image.as_ref().filter(|_| needs_image)) {
            (Some((name, false)), _) => (Cause::Volume, Some(name.clone())),
            (Some(_), _) if !has_quorum => (Cause::Quorum, None),
            (Some((name, true)), _) => (Cause::Copies, Some(name.clone())),
            (None, Some(image)) => (Cause::Image, Some(image.clone()).filter(|image| !is_shipped(image))),
            (None, None) if now.is_global && then.running > 0 && now.running + now.waiting == 0 => {
                (Cause::Placement, None)
            }
            (None, None) if !has_lost_tasks => (later_obstacle(then, now, has_quorum)?, None),
            (None, None) if now.is_guarded && !has_quorum => (Cause::Quorum, None),
            (None, None) => cause_and_object(&refusals(now)),
        };
        // A service runs on a drained machine that has its mirror, but a job does not.
        let is_drained = cause == Cause::Placement && now.is_dormant
            || cause == Cause::Room && refusals(now).iter().any(|reason| reason.code == "draining");
        let (cause, object) = match &now.drained_holder {
            Some(machine) if is_drained => (Cause::Drain, Some(machine.clone())),
            _ => (cause, object),
        };
        let outage = Outage::of_service(after, &now.app, &now.service, cause);
        Some(Outage { is_partial: has_lost_tasks && now.running > 0, object, ..outage })
    };
    after.service_outlooks().iter().filter_map(outage).collect()
}

/// Why a schedule or a sleeping service could no longer start a task.
fn later_obstacle(then: &ServiceOutlook, now: &ServiceOutlook, has_quorum: bool) -> Option<Cause> {
    let (has_machine, has_room) = now.can_start?;
    let (had_machine, had_room) = then.can_start.unwrap_or((true, true));
    match () {
        () if had_machine && !has_machine => Some(Cause::Placement),
        () if had_room && !has_room => Some(Cause::Room),
        () => (now.is_guarded && !has_quorum).then_some(Cause::Quorum),
    }
}

/// Like [`cause_of`], but names a machine that only a lack keeps from the tasks.
fn cause_and_object(refusals: &[MachineReason]) -> (Cause, Option<String>) {
    let describe_lack = |reason: &MachineReason| {
        let action = reason.text.strip_prefix("cannot ")?;
        let is_lack = Ability::ALL.iter().any(|ability| action.starts_with(ability.action()));
        let machine = reason.machines.first()?;
        is_lack.then(|| format!("{machine} {}", reason.text))
    };
    match (cause_of(refusals), refusals.iter().find_map(describe_lack)) {
        (Cause::Placement, Some(lack)) => (Cause::Unfit, Some(lack)),
        (cause, _) => (cause, None),
    }
}

/// The cause that an operator must remove first.
fn cause_of(refusals: &[MachineReason]) -> Cause {
    let has = |codes: &[&str]| refusals.iter().any(|reason| codes.contains(&reason.code.as_str()));
    if has(&["no-quorum"]) {
        Cause::Quorum
    } else if has(&["hard-limit", "quota"]) {
        Cause::Limit
    } else if has(&["full", "too-small", "reserved", "queued", "held", "disk-full", "draining"]) {
        Cause::Room
    } else if has(&["constraint", "forbidden", "crowded", "apart", "port", "no-executor"]) {
        Cause::Placement
    } else {
        Cause::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_is_named_with_its_machine_and_cure() {
        let refusal = |text: &str| {
            [MachineReason { code: "no-executor".into(), text: text.into(), count: 1, machines: vec!["m2".into()] }]
        };
        let lack = "cannot set up the task network: no fib; load it";
        assert_eq!(cause_and_object(&refusal(lack)), (Cause::Unfit, Some(format!("m2 {lack}"))));
        assert_eq!(cause_and_object(&refusal("cannot run tasks: not root")), (Cause::Placement, None));
    }
}
