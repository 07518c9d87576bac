//! Connections between copies. Like TCP, they deliver in order, stall during a partition and can be reset.

use std::collections::BTreeMap;

use rialto_node_mirror::{Frame, Input, LinkId};

use crate::world::{Event, MACHINES, ProcessEvent, peer};
use crate::{Fault, Verdict, World};

/// The most that a copy may queue on one link.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The capacity of each disk after a forged frame.
const FORGED_BYTES_MAX: u64 = 16 << 20;

#[derive(Default)]
pub(crate) struct Network {
    links: BTreeMap<LinkId, [End; 2]>,
    last_link: LinkId,
    /// Until when nothing passes from one machine to another.
    pub cut_until: [[u64; MACHINES]; MACHINES],
}

#[derive(Clone, Copy)]
struct End {
    machine: usize,
    process: u64,
    /// When the last frame for this end arrives.
    busy_until: u64,
    queued_bytes: usize,
}

impl World {
    pub(crate) fn connect(&mut self, from: usize, to: usize) {
        let is_cut = self.now < self.network.cut_until[from][to].max(self.network.cut_until[to][from]);
        if is_cut || self.machines[to].process.is_none() || self.suffers(Fault::Pause, to) {
            return;
        }
        self.network.last_link += 1;
        let link = self.network.last_link;
        let end =
            |machine: usize| End { machine, process: self.machines[machine].starts, busy_until: 0, queued_bytes: 0 };
        self.network.links.insert(link, [end(from), end(to)]);
        for (machine, other) in [(from, to), (to, from)] {
            self.tell(machine, 0, ProcessEvent::Input(Input::LinkUp { link, peer: peer(other) }));
        }
    }

    pub(crate) fn send(&mut self, from: usize, link: LinkId, frame: Frame) -> Verdict {
        let bytes = Frame::PREFIX + frame.head.len() + frame.payload.len();
        self.counts.bytes_sent += bytes as u64;
        if Frame::lengths(frame.prefix()) != Some((frame.head.len(), frame.payload.len())) {
            return Err(format!("machine {from} sent a frame that no copy accepts"));
        }
        let Some((end, delay)) = self.transmit(from, link, bytes) else { return Ok(()) };
        let event = ProcessEvent::Delivery { link, input: Input::Received { link, frame } };
        self.schedule(delay, Event::Process { machine: end.machine, process: end.process, event });
        if end.queued_bytes > QUEUE_BYTES_MAX {
            Err(format!("the queue of machine {from} is unbounded"))
        } else {
            Ok(())
        }
    }

    /// Sends any frame on a machine's links, as a faulty copy would. The disks get a limit, which bounds a forged size.
    pub fn forge(&mut self, from: usize, frame: &Frame) -> Verdict {
        self.machines.iter().for_each(|machine| machine.disk.set_capacity(Some(FORGED_BYTES_MAX)));
        self.links_of(from).into_iter().try_for_each(|link| self.send(from, link, frame.clone()))
    }

    /// Returns the other end, and the time until it receives what is sent now.
    fn transmit(&mut self, from: usize, link: LinkId, bytes: usize) -> Option<(End, u64)> {
        let is_slow = self.network.links.get(&link)?.iter().any(|end| self.suffers(Fault::SlowLinks, end.machine));
        let latency = if is_slow { self.draw(300..1_200) } else { self.draw(1..4) };
        let end = self.network.links.get_mut(&link)?.iter_mut().find(|end| end.machine != from)?;
        end.busy_until = end.busy_until.max(self.network.cut_until[from][end.machine]).max(self.now + latency);
        end.queued_bytes += bytes;
        Some((*end, end.busy_until - self.now))
    }

    /// Returns whether the input arrives.
    pub(crate) fn deliver(&mut self, to: usize, link: LinkId, input: &Input) -> bool {
        let Some(ends) = self.network.links.get_mut(&link) else { return false };
        if let (Input::Received { frame, .. }, Some(end)) = (input, ends.iter_mut().find(|end| end.machine == to)) {
            end.queued_bytes -= Frame::PREFIX + frame.head.len() + frame.payload.len();
        }
        true
    }

    /// Closes one end of a link. The frames that are under way may be lost.
    pub(crate) fn close(&mut self, from: usize, link: LinkId) {
        if let Some((end, delay)) = self.transmit(from, link, 0) {
            let event = ProcessEvent::Input(Input::LinkDown { link });
            self.schedule(delay, Event::Process { machine: end.machine, process: end.process, event });
        }
        if self.chance(50) {
            self.network.links.remove(&link);
        }
    }

    /// The links of a machine's current process.
    pub(crate) fn links_of(&self, machine: usize) -> Vec<LinkId> {
        let is_own = |end: &End| (end.machine, end.process) == (machine, self.machines[machine].starts);
        self.network.links.iter().filter(|(_, ends)| ends.iter().any(is_own)).map(|(link, _)| *link).collect()
    }
}
