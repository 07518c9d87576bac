//! Carries the messages between peers that are newer than [`Message`](rialto_protocol::wire::Message).

use rialto_protocol::Input;
use rialto_protocol::base::codec::encode;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::wire::PeerMessage;

use crate::world::{SimEvent, World};

/// The interval at which a message checks whether its paused receiver has resumed, in µs.
const PAUSED_US: u64 = 20_000;

impl World {
    pub(super) fn send_newer(&mut self, from: usize, to: &PeerId, message: PeerMessage) {
        self.counts.messages += 1;
        self.trace.mix_bytes(&encode(&(to, &message)));
        let Some(to) = self.current(to) else { return };
        self.network.captured.iter_mut().for_each(|captured| captured.push((from, to, message.clone())));
        if !self.network.open_both(from, to) || self.network.drops.is_some_and(|is_it| is_it(&message)) {
            return;
        }
        let process = self.machines[to].process;
        for arrival in self.network.fate(self.now_us, from, to, false).into_iter().flatten() {
            self.schedule(arrival, SimEvent::DeliverNewer { from, to, process, message: message.clone() });
        }
    }

    pub(super) fn deliver_newer(&mut self, from: usize, to: usize, process: u64, message: PeerMessage) {
        if self.machines[to].process != process || !self.network.open(from, to) {
            return;
        }
        // In the recorded seeds, a paused daemon loses the messages about traffic.
        if self.machines[to].paused && !matches!(message, PeerMessage::Traffic(_)) {
            return self.schedule(self.now_us + PAUSED_US, SimEvent::DeliverNewer { from, to, process, message });
        }
        self.trace.line(self.now_us, || format!("m{to} gets from m{from}: {message:?}"));
        let from = self.machines[from].id;
        self.tell(to, Input::Peer { from, message, verified: true });
    }
}
