//! Compares the host with the one on record, and confirms a change of hardware.
//!
//! A peer on changed hardware may be a clone whose original is switched off. It takes part in the cluster, but starts
//! no task that must run only once, and it yields whenever the original appears.

use super::{Identity, Instance, has_witnesses};
use crate::base::codec::encode;
use crate::base::ids::rendezvous;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::gossip::DOUBT_MS;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::hardware::{HardwareRecord, Host};
use crate::wire::check_in::{CheckIn, InstanceId, LABEL_CHARS_MAX};

/// How long a daemon on changed hardware waits for an original that boots at the same time, in ms.
const PROBATION_MS: u64 = 5_000;
/// How long witnesses must see no rival before they confirm changed hardware, in ms.
const CONFIRM_MS: u64 = 10_000;
/// The penalty for each sign of a copy, in ms. A daemon without such signs wins even if it starts this much later.
const PENALTY_MS: u64 = 30_000;

impl Identity {
    /// Handles the driver's description of the host, at the start and after each change.
    pub(in crate::brain) fn identify(&mut self, env: &mut Env, request: u64, host: Host) -> Result<(), RequestError> {
        let earlier = self.own.take();
        let stored = earlier.as_ref().map(|own| own.record.clone()).or_else(|| env.state.hardware_of(&env.cx.me()));
        let known = stored.clone().unwrap_or_else(|| first_record(env, &host));
        let record = match host.change_from(&known.host, !env.has_other_members()) {
            Some(changed) => HardwareRecord { changed: Some(changed.into()), ..known.clone() },
            None => {
                let host =
                    build!(Host { hardware: host.hardware.or(&known.host.hardware), boot: None, ..host.clone() });
                HardwareRecord { host, changed: None, ..known.clone() }
            }
        };
        let unconfirmed = record.changed.is_some();
        let mut own = match earlier {
            // A rank must not fall, so hardware that changes under a running daemon makes a new instance.
            Some(own) if own.check_in.unconfirmed || !unconfirmed => own,
            earlier => {
                let (fork, tasks_deferred) = earlier.map(|own| (own.fork, own.tasks_deferred)).unwrap_or_default();
                Instance { fork, tasks_deferred, ..new_instance(env, &host, &known, unconfirmed) }
            }
        };
        let label = format!("{} at {}", host.name, host.addresses.first().map_or("no address", String::as_str));
        own.check_in.label = label.chars().take(LABEL_CHARS_MAX).collect();
        own.check_in.unconfirmed = unconfirmed;
        own.announce();
        let is_new = stored.as_ref() != Some(&record);
        self.own = Some(Instance { host, record, ..own });
        if is_new {
            self.write_hardware(env);
        }
        env.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    pub(super) fn write_hardware(&self, env: &mut Env) {
        let Some(own) = &self.own else { return };
        env.cx.write(Kind::HARDWARE, "", Some(encode(&own.record)), Urgency::Now);
        env.dirty.notify_machines();
    }

    /// Handles an operator's statement that this machine is the one on record.
    pub(in crate::brain) fn confirm_hardware(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        request: u64,
    ) -> Result<(), RequestError> {
        self.confirm(env, agent, "an operator");
        env.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// Confirms changed hardware that has the machine's name and address, once most members are reachable and the
    /// witnesses have seen no rival for a while. The original cannot be using that address. A clone at another address
    /// looks the same whether its original is gone or only switched off, so it needs an operator.
    pub(super) fn confirm_by_peers(&mut self, env: &mut Env, agent: &mut Agent) {
        let Some(own) = self.own.as_ref().filter(|own| own.check_in.unconfirmed) else { return };
        let members = env.peers.members();
        if own.host.stands_in_for(&own.record.host)
            && own.witnessed_ms.is_some_and(|ms| ms + CONFIRM_MS <= env.cx.now().ms)
            && !own.informed.is_empty()
            && !own.is_held()
            && !own.has_won
            && members.live_count() * 2 > members.known_count()
        {
            self.confirm(env, agent, "its peers");
        }
    }

    fn confirm(&mut self, env: &mut Env, agent: &mut Agent, by: &str) {
        let Some(own) = self.own.as_mut().filter(|own| own.check_in.unconfirmed) else { return };
        let generation = own.record.generation.saturating_add(1);
        let host = build!(Host { boot: None, ..own.host.clone() });
        own.record = HardwareRecord { host, generation, changed: None, ..own.record };
        (own.check_in.generation, own.check_in.unconfirmed) = (generation, false);
        own.announce();
        let name = own.host.name.clone();
        self.write_hardware(env);
        env.cx.note_here("confirmed", name.clone(), format!("the new hardware of {name} was confirmed by {by}"));
        // Stewards retry their pending tasks when a machine record arrives.
        env.own_machine().into_iter().for_each(|machine| agent.write_machine(env, machine));
    }
}

/// The record of a machine that has none yet. An older version has recorded only the name and the addresses.
fn first_record(env: &Env, host: &Host) -> HardwareRecord {
    let host = match env.own_machine() {
        Some(machine) => build!(Host { name: machine.name, addresses: machine.addresses, ..Host::default() }),
        None => host.clone(),
    };
    HardwareRecord { host, ..HardwareRecord::default() }
}

fn new_instance(env: &mut Env, host: &Host, known: &HardwareRecord, unconfirmed: bool) -> Instance {
    let now = env.cx.now();
    // A copy that was made with its memory draws the same numbers, but not at the same time on the same hardware.
    let salt = host.hardware.macs.iter().chain(&host.hardware.product).fold(now.ms, |sum, one| sum ^ one);
    let check_in = build!(CheckIn {
        id: InstanceId { run: rendezvous(env.cx.draw(), salt), branch: 0 },
        place: host.boot.zip(host.directory).map(|(boot, directory)| rendezvous(boot, directory)),
        generation: known.generation,
        ..CheckIn::default()
    });
    let has_witnesses = has_witnesses(env);
    Instance {
        check_in,
        started_at: now.wall,
        penalty_ms: host.differences_from(&known.host) * PENALTY_MS,
        awaits_witness_ms: has_witnesses.then_some(now.ms + env.wait_for_all_ms(DOUBT_MS, 20)),
        awaits_rival_ms: (has_witnesses && unconfirmed).then_some(now.ms + env.wait_for_all_ms(PROBATION_MS, 32)),
        ..Instance::default()
    }
}
