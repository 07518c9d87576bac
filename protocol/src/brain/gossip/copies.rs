//! Chooses the peers that keep durable copies of this peer's records before a client gets its response.

use super::Gossip;
use crate::base::ids::PeerId;
use crate::brain::env::Env;
use crate::membership::State;

/// Number of other peers that should store a change before it is acknowledged.
const COPIES: usize = 2;

impl Gossip {
    /// Chooses two random peers to hold copies, preferring linked peers.
    pub(in crate::brain) fn copy_holders(&self, env: &mut Env) -> Vec<PeerId> {
        let mut peers: Vec<PeerId> = self.links().filter(|peer| can_hold_copies(env, peer)).collect();
        if peers.len() < COPIES {
            peers = env.peers.members().live().filter(|peer| can_hold_copies(env, peer)).collect();
        }
        while peers.len() > COPIES {
            let at = (env.cx.draw() % peers.len() as u64) as usize;
            peers.swap_remove(at);
        }
        peers
    }
}

pub(in crate::brain) fn can_hold_copies(env: &Env, peer: &PeerId) -> bool {
    let is_away = env.state.index().machines.get(peer).is_some_and(|machine| machine.restarting_until.is_some());
    *peer != env.cx.me() && env.peers.members().state(peer) == State::Alive && !is_away
}
