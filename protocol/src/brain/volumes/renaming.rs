//! Renames the volumes that are named after this machine when the machine gets another name.

use std::collections::BTreeMap;

use super::{holder, note_volume, write_volume};
use crate::base::ids::TaskId;
use crate::brain::env::Env;
use crate::model::namespace::unqualify;
use crate::model::{Mode, Volume};
use crate::steward::array;

/// Gives this machine's volumes the names under which its tasks look for them from now on. A name that is taken stays
/// with its volume.
pub(in crate::brain) fn follow_machine_name(env: &mut Env, before: &str, after: &str) {
    let mut renamed: BTreeMap<String, String> = BTreeMap::new();
    for (app, document) in env.state.documents().iter() {
        for (name, service) in document.spec.services.iter().filter(|(_, one)| one.container.mounts.has_per_replica()) {
            let names = |slot: &str, machine: &str| {
                let task = TaskId { app: app.clone(), service: name.clone(), slot: slot.into() };
                service.container.mounts.replica_names(&task, Some(machine)).into_iter().map(|(name, _)| name)
            };
            let slots: Vec<(String, String)> = match service.mode {
                Mode::Global => vec![(before.replace('.', "-"), after.replace('.', "-"))],
                Mode::Replicated => {
                    array::slots(None, service.most_replicas().max(1)).map(|slot| (slot.clone(), slot)).collect()
                }
            };
            for (old, new) in slots {
                renamed.extend(names(&old, before).zip(names(&new, after)).filter(|(old, new)| old != new));
            }
        }
    }
    for (old, new) in renamed {
        let own = holder(env, &old).filter(|(holder, _)| *holder == env.cx.me()).map(|(_, volume)| volume.clone());
        if let Some(volume) = own.filter(|_| holder(env, &new).is_none()) {
            note_volume(env, &old, &format!("is now named {}, after its machine", unqualify(&new).1));
            write_volume(env, &Volume { name: new, ..volume });
        }
    }
}
