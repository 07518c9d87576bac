//! Graceful shutdown of a machine, and its return.
//!
//! A machine that shuts down drains until its next start, so other machines replace its tasks immediately. If all
//! machines shut down together, nothing is replaced, and the first to return would get every task permanently. A
//! returning peer therefore waits one minute for the machines that shut down with it. Each machine's tasks are placed
//! when that machine is back.

use super::Cluster;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::model::Machine;

impl Cluster {
    /// At startup, finds out whether this machine was shut down.
    pub(in crate::brain) fn restore_shutdown(&mut self, env: &mut Env) {
        self.resuming = env.state.is_switched_off(&env.cx.me());
        if self.resuming {
            env.peers.await_switched_off(&env.cx, &env.state);
        }
    }

    /// Shuts this machine down: stops its tasks and accepts no new ones. A drain that a user started stays in force
    /// after the restart.
    pub(in crate::brain) fn shut_down(&mut self, env: &mut Env, agent: &mut Agent) {
        if let Some(machine) = env.own_machine().filter(|machine| !machine.draining) {
            agent.write_machine(env, Machine { draining: true, switched_off: true, ..machine });
        }
        self.resuming = false;
        agent.stop_for_shutdown(env);
    }

    /// Ends the drain of a machine that was shut down, now that it knows the state of its tasks.
    pub(in crate::brain) fn switch_on(&mut self, env: &mut Env, agent: &mut Agent) {
        if std::mem::take(&mut self.resuming)
            && let Some(machine) = env.own_machine().filter(|machine| machine.switched_off)
        {
            agent.write_machine(env, Machine { draining: false, switched_off: false, ..machine });
        }
    }
}
