//! Finds the services that one loss leaves down, and the cause for each.

use std::collections::BTreeMap;

use rialto_protocol::api::MachineReason;
use rialto_protocol::model::shipped::is_shipped;
use rialto_protocol::view::{ServiceOutlook, View};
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
    /// Any other cause, such as a dependency or a long `lost_after`.
    #[serde(other)]
    Other,
}

/// A service, or the lock group, that stays down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// The namespace with its incarnation, and `APP.SERVICE`. `None` stands for the lock group.
    pub(super) service: Option<(String, u32, String)>,
    /// Whether some of its tasks still run.
    pub(super) is_partial: bool,
    pub(super) cause: Cause,
    /// The name of the volume or the image. Shipped files have none.
    pub(super) object: Option<String>,
}

impl Outage {
    pub(super) fn of_lock_group() -> Self {
        Self { service: None, is_partial: false, cause: Cause::Quorum, object: None }
    }

    /// The cause in words.
    pub(super) fn reason(&self) -> String {
        match (self.cause, &self.object) {
            (Cause::Room, _) => "no room on the other machines".into(),
            (Cause::Volume, Some(volume)) => format!("the only copy of volume {volume}"),
            (Cause::Copies, Some(volume)) => format!("too few copies of volume {volume}"),
            (Cause::Image, Some(image)) => format!("the only copy of image {image}"),
            (Cause::Image, None) => "the only copy of its shipped files".into(),
            (Cause::Quorum, _) => "no quorum".into(),
            (Cause::Limit, _) => "its namespace's limit allows no replacement".into(),
            (Cause::Placement, _) => "no other machine meets its placement rules".into(),
            _ => "see `rialto foresee --lose`".into(),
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
            (None, None) if !has_lost_tasks => return None,
            (None, None) if now.is_guarded && !has_quorum => (Cause::Quorum, None),
            (None, None) => (cause_of(&refusals(now)), None),
        };
        let namespace = &now.app.namespace;
        let service = (namespace.clone(), after.incarnation_of(namespace), format!("{}.{}", now.app.name, now.service));
        Some(Outage { service: Some(service), is_partial: has_lost_tasks && now.running > 0, cause, object })
    };
    after.service_outlooks().iter().filter_map(outage).collect()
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
