//! This machine's own record in the ledger, and the requests that change it: describe and restart.

use std::sync::Arc;

use super::Cluster;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::repair::Repaired;
use crate::brain::volumes;
use crate::effect::{Reply, RequestError};
use crate::event::Description;
use crate::model::Machine;

pub(in crate::brain) fn describe(
    env: &mut Env,
    agent: &mut Agent,
    cluster: &mut Cluster,
    repaired: &Repaired,
    request: u64,
    mut description: Description,
) -> Result<(), RequestError> {
    cluster.places.label(&mut description.labels);
    agent.set_task_range(description.network);
    env.dirty.mark_subnets();
    if let Some(before) = env.own_machine().filter(|before| before.name != description.name) {
        volumes::follow_machine_name(env, &before.name, &description.name);
    }
    let held = env.state.index().machines.get(&env.cx.me()).map(Arc::as_ref);
    let machine = Machine {
        name: description.name,
        addresses: description.addresses,
        labels: description.labels,
        label_overrides: Default::default(),
        capacity: description.capacity,
        allows: description.allows,
        protocol: env.cx.protocol(),
        version: description.version,
        life: held.map_or(1, |held| held.life),
        life_since: held.map_or(env.cx.now().wall, |held| held.life_since),
        draining: held.is_some_and(|held| held.draining),
        switched_off: held.is_some_and(|held| held.switched_off),
        restarting_until: None,
        executor: description.executor,
        // The subnet step of the same tick corrects this if necessary.
        network: held.and_then(|held| held.network).filter(|_| description.network.is_some()),
    };
    let machine = super::machine_labels::carry_over(held, machine);
    if held == Some(&machine) && !repaired.must_prove_skip(env) {
        agent.take_description(env, &machine);
    } else {
        agent.write_machine(env, machine);
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// Tells the other peers to expect this one back by the wall-clock time `until`, in ms.
pub(in crate::brain) fn announce_restart(
    env: &mut Env,
    agent: &mut Agent,
    request: u64,
    until: u64,
) -> Result<(), RequestError> {
    if let Some(machine) = env.own_machine() {
        agent.write_machine(env, Machine { restarting_until: Some(until), ..machine });
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}
