//! The tenants' part of the random workload: while faults occur, two namespaces change their soft limits and their
//! apps. Their tasks are small, so the apps of the default namespace still fit.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::{cpu, running, scoped, set_quota};
use crate::invariants::settles;
use crate::oracle::AppEdit;
use crate::test_cluster::service;
use crate::{SimRng, World};

pub(super) const NAMESPACES: [&str; 2] = ["red", "blue"];
/// Both namespaces use the same app names.
const APPS: [&str; 2] = ["tenant-web", "tenant-api"];
const TASK_MILLIS: u64 = 5;
/// The ticket of requests whose response is not examined.
const TICKET: u64 = u64::MAX;

/// The generator of the tenants' requests.
#[derive(Debug)]
pub(crate) struct Tenants {
    pub(super) rng: SimRng,
}

impl Tenants {
    /// Returns the tenants of a seed, if it has any.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut rng = SimRng::new(seed, "tenants");
        rng.chance(0.12).then_some(Self { rng })
    }

    /// May send one random request to a random machine.
    pub(crate) fn act(&mut self, world: &mut World) {
        let rng = &mut self.rng;
        let up: Vec<usize> = settles::honest(world).collect();
        let Some(machine) = rng.pick(&up).copied().filter(|_| rng.chance(0.5)) else { return };
        let (namespace, app) = (NAMESPACES[rng.below(2) as usize], APPS[rng.below(2) as usize]);
        let exists = settles::look(world, machine).is_some_and(|view| view.namespace(namespace).is_some());
        let edit = match rng.below(10) {
            choice if choice < 2 || !exists => {
                let (mut quota, tasks) = (Quota::default(), rng.between(1, 8));
                (quota.limit, quota.weight) = (cpu(tasks * TASK_MILLIS), rng.between(1, 3) as u32);
                quota.guaranteed = cpu(rng.below(tasks + 1) * TASK_MILLIS);
                return world.ask(machine, TICKET, set_quota(namespace, quota));
            }
            2..7 => {
                let priority = 10 * rng.below(2) as i32;
                let mut web = ServiceSpec { priority, ..service(rng.between(1, 8) as u32, TASK_MILLIS) };
                web.environment.insert("REVISION".into(), rng.below(2).to_string());
                AppEdit::Deploy(AppSpec { services: BTreeMap::from([("web".into(), web)]), single_run: false })
            }
            7..9 => AppEdit::Scale { service: "web".into(), replicas: rng.below(9) as u32 },
            _ => AppEdit::Remove,
        };
        world.ask(machine, TICKET, scoped(namespace, edit.request(ChangeId(rng.bytes()), app)));
    }
}

/// Describes a namespace that does not run as many of its desired tasks as its limit allows, if there is one.
pub(super) fn unsettled(world: &World) -> Option<String> {
    let view = settles::reader(world)?;
    NAMESPACES.into_iter().find_map(|name| {
        let limit = view.namespace(name)?.quota.limit.get(CPU_MILLIS) / TASK_MILLIS;
        let services = view.in_namespace(name).apps().into_iter().flat_map(|app| app.spec.services.into_values());
        let desired: u64 = services.map(|service| u64::from(service.replicas)).sum();
        let (runs, allocated) = (running(world, name).count() as u64, view.share_of(name)?.allocated.get(CPU_MILLIS));
        (runs != desired.min(limit) || allocated != runs * TASK_MILLIS).then(|| {
            format!(
                "{name} runs {runs} of {desired} tasks under a limit of {limit}, and is charged {allocated} millicores"
            )
        })
    })
}
