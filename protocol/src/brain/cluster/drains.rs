//! Starts and ends the drain of this machine, and keeps the record of its drains.

use crate::action::Action;
use crate::base::ids::hex;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::resources::write_report;
use crate::effect::{Reply, RequestError};
use crate::model::Machine;
use crate::model::setting::{CLUSTER, SettingChange};
use crate::steward::drain::{Drain, DrainChange, DrainEnd, Drains, Ending};
use crate::wire::PROTOCOL_V6;

/// The maximum length of an author's name, in characters.
const AUTHOR_CHARS_MAX: usize = 200;

/// Starts a drain that is not forced, or undrains the machine.
pub(in crate::brain) fn drain(
    env: &mut Env,
    agent: &mut Agent,
    request: u64,
    author: &str,
    on: bool,
) -> Result<(), RequestError> {
    if on {
        let force = false;
        start(env, agent, author, force)?;
    } else {
        cancel(env, agent)?;
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

pub(in crate::brain) fn change_drain(env: &mut Env, agent: &mut Agent, request: u64, change: DrainChange) {
    let result = match change {
        DrainChange::Start { author, force } => start(env, agent, &author, force),
        DrainChange::End { id, end } => finish(env, &id, end),
    };
    match result {
        Ok(()) => env.cx.reply_when_durable(request, Reply::Done),
        Err(error) => env.cx.emit(Action::Reply { request, reply: Err(error) }),
    }
}

fn start(env: &mut Env, agent: &mut Agent, author: &str, force: bool) -> Result<(), RequestError> {
    let machine = own_machine(env)?;
    let was_draining = machine.draining && !machine.switched_off;
    if !was_draining {
        agent.write_machine(env, Machine { draining: true, switched_off: false, ..machine });
    }

    let me = env.cx.me();
    if !env.state.supports(&me, PROTOCOL_V6) {
        return Ok(());
    }

    // A repeated request joins the open drain. After a recorded end, it asks for a new verdict.
    let mut drains = env.state.drains_of(&me);
    if let Some(open) = drains.open_mut() {
        open.is_forced |= force;
        return store(env, &drains);
    }

    let asked_at = env.majority_now().wall;
    let previous = drains.all.last();
    let since = if was_draining { previous.map_or(0, |previous| previous.since) } else { env.cx.now().wall };
    let seed = format!("{} {asked_at} {}", me.hex(), previous.map_or("", |previous| previous.id.as_str()));
    let id = hex(&blake3::hash(seed.as_bytes()).as_bytes()[..16]);
    let author = author.chars().take(AUTHOR_CHARS_MAX).collect();

    drains.add(Drain { id, author, asked_at, since, is_forced: force, end: None });
    store(env, &drains)
}

fn cancel(env: &mut Env, agent: &mut Agent) -> Result<(), RequestError> {
    let machine = own_machine(env)?;
    if machine.draining || machine.switched_off {
        agent.write_machine(env, Machine { draining: false, switched_off: false, ..machine });
    }

    let mut drains = env.state.drains_of(&env.cx.me());
    let Some(open) = drains.open_mut() else { return Ok(()) };
    let reason = Some("the machine was undrained".to_string());
    open.end = Some(DrainEnd { ending: Ending::Cancelled, at: env.majority_now().wall, reason, ..DrainEnd::default() });
    store(env, &drains)
}

fn finish(env: &mut Env, id: &str, end: DrainEnd) -> Result<(), RequestError> {
    // An undrain may have come between the verdict and this request. The first end stands.
    let mut drains = env.state.drains_of(&env.cx.me());
    let Some(open) = drains.open_mut().filter(|open| open.id == id) else { return Ok(()) };
    open.end = Some(end);
    store(env, &drains)
}

fn own_machine(env: &Env) -> Result<Machine, RequestError> {
    let unknown = || RequestError::Invalid("this machine has not registered itself yet; try again shortly".into());
    env.own_machine().ok_or_else(unknown)
}

fn store(env: &mut Env, drains: &Drains) -> Result<(), RequestError> {
    write_report(env, &SettingChange::report(CLUSTER, Drains::REPORT, Some(drains)))
}
