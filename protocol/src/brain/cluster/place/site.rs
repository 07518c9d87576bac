//! Derives the site of a machine that has joined: that of its neighbours, or else a site with its own name.

use super::seniority;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::model::Machine;
use crate::model::place::Place;

/// Takes the site of the most senior neighbour, unless a neighbour has this machine's site. A machine does so when it
/// `has_entered` a segment, and when an earlier member turns up beside the site that it has started alone.
pub(super) fn follow_neighbours(env: &Env, own: &mut Place, has_entered: bool) {
    let (index, me) = (env.state.index(), env.cx.me());
    let has_started = index.machines.get(&me).is_some_and(|machine| own.site.as_ref() == Some(&machine.name));
    if own.is_upgraded || env.cx.config().founding.is_some() || !(has_entered || has_started) {
        return;
    }
    let neighbours = index
        .others(me)
        .filter(|(peer, _)| index.place(peer).is_some_and(|theirs| own.shared(theirs).next().is_some()));
    let neighbours: Vec<_> = neighbours.map(|(peer, machine)| (seniority(env, peer), machine.site())).collect();
    let Some((senior, site)) = neighbours.iter().min() else { return };
    let is_alone = neighbours.iter().all(|(_, site)| own.site.as_deref() != Some(*site));
    if is_alone && (has_entered || *senior < seniority(env, &me)) {
        own.site = Some((*site).into());
    }
}

/// The label `site` of a machine whose configuration has none. The default site needs no label.
pub(super) fn label_of(own: &Place) -> Option<String> {
    own.settings.site.clone().or_else(|| own.site.clone().filter(|site| site != Machine::DEFAULT_SITE))
}

/// Publishes that label. A label that a user has set at run time stays, and hides it.
pub(super) fn write_label(env: &mut Env, agent: &mut Agent, own: &Place) {
    let (Some(mut machine), label) = (env.own_machine(), label_of(own)) else { return };
    let before = match (machine.label_overrides.get_mut(Machine::SITE_LABEL), label.clone()) {
        (Some(hidden), label) => std::mem::replace(hidden, label),
        (None, Some(label)) => machine.labels.insert(Machine::SITE_LABEL.into(), label),
        (None, None) => machine.labels.remove(Machine::SITE_LABEL),
    };
    if before != label {
        let text = format!("machine {} is in the site {}", machine.name, machine.site());
        env.cx.note_here("site", machine.name.clone(), text);
        agent.write_machine(env, machine);
    }
}
