//! The front end and the tasks of one machine: they format, mount, send requests and check the answers.

use std::collections::BTreeMap;
use std::ops::Range;

use rialto_node_mirror::store::{BLOCK, Error};
use rialto_node_mirror::{Failure, Input, Reply, Request, Step};
use rialto_protocol::model::copies;

use crate::history::{self, Image, Rank};
use crate::world::ProcessEvent;
use crate::{Fault, Verdict, World};

/// The number that the format writes to block 0. Tasks never write there.
pub(crate) const FORMATTED: u64 = u64::MAX;
/// The longest that a request may wait: the minute until the fence, and some time for the kill and for pauses.
const WAIT_MS_MAX: u64 = 65_000;
const IN_FLIGHT_MAX: usize = 6;
const SNAPSHOTS_MAX: usize = 3;
const TRIM_BLOCKS: usize = 3;

#[derive(Default)]
pub(crate) struct Front {
    pub is_killed: bool,
    step: Option<Step>,
    mount: Option<Mount>,
    pending: BTreeMap<u64, (u64, Pending)>,
    is_working: bool,
}

/// What the tasks know that the volume holds.
#[derive(Clone)]
struct Mount {
    swap: usize,
    image: Image,
    ranks: Vec<Rank>,
}

enum Pending {
    Write {
        blocks: Range<usize>,
        rank: Rank,
        number: u64,
    },
    Read {
        snapshot: Option<u64>,
        blocks: Range<usize>,
    },
    /// A flush or the creation of a snapshot, with the writes that had completed.
    Flush(Mount),
    Delete(u64),
}

impl World {
    fn front(&mut self, machine: usize) -> Option<&mut Front> {
        self.machines[machine].process.as_mut().map(|process| &mut process.front)
    }

    pub(crate) fn begin_step(&mut self, machine: usize, step: Step) -> Verdict {
        self.trace(|| format!("{machine} begins {step:?}"));
        let mount = match step {
            Step::Format { .. } => self.check_format(machine).map(|()| None)?,
            Step::Mount { .. } => {
                let (rank, image) = self.check_mount(machine)?;
                let ranks = vec![rank; image.len()];
                self.history.note_barrier(rank.0, &image, &ranks);
                Some(Mount { swap: rank.0, ranks, image })
            }
            _ => None,
        };
        let Some(front) = self.front(machine) else { return Ok(()) };
        if front.step.replace(step).is_some() {
            return Err(format!("machine {machine} began {step:?} during another step"));
        }
        if mount.is_some() {
            (front.mount, front.is_killed) = (mount, false);
        }
        if let Step::Format { .. } = step {
            let request = Request::Write { offset: 0, data: history::encode(FORMATTED, 1).into() };
            self.tell(machine, 0, ProcessEvent::Input(Input::Request { id: 0, request }));
        }
        let delay = self.draw(1..400);
        self.tell(machine, delay, ProcessEvent::Step);
        Ok(())
    }

    pub(crate) fn finish_step(&mut self, machine: usize) -> Verdict {
        let fails = self.suffers(Fault::FailingMount, machine);
        let Some(front) = self.front(machine) else { return Ok(()) };
        let mut result = if fails { Err("the kernel refuses".to_owned()) } else { Ok(()) };
        match (front.step.take(), &mut front.mount) {
            (Some(Step::Unmount { .. }), _) if !front.pending.is_empty() => result = Err("the volume is in use".into()),
            (Some(Step::Unmount { .. }), mount) if !fails => *mount = None,
            (Some(Step::Mount { .. }), mount) if fails => *mount = None,
            (Some(Step::Grow { size }), Some(mount)) if !fails => {
                mount.image.resize((size / BLOCK) as usize, Some(Default::default()));
                mount.ranks.resize(mount.image.len(), (mount.swap, 0));
            }
            _ => {}
        }
        if !std::mem::replace(&mut front.is_working, true) {
            self.tell(machine, 1, ProcessEvent::Work);
        }
        self.input(machine, Input::Stepped(result))
    }

    /// The number of blocks that the machine's tasks can use, if they run. Tasks outlive the report until they are killed.
    fn usable_blocks(&self, machine: usize) -> Option<usize> {
        let front = &self.machines[machine].process.as_ref()?.front;
        let is_stopped = front.is_killed || matches!(front.step, Some(Step::Mount { .. } | Step::Unmount { .. }));
        let is_wanted = self.report(machine).is_mounted || front.pending.is_empty();
        front.mount.as_ref().filter(|_| !is_stopped && is_wanted).map(|mount| mount.image.len())
    }

    /// Sends one random request. The busy blocks move slowly, so that the marks of the others get cleared.
    pub(crate) fn work(&mut self, machine: usize) -> Verdict {
        let delay = if self.chance(70) { self.draw(0..6) } else { self.draw(10..500) };
        self.tell(machine, delay, ProcessEvent::Work);
        let has_room = self.front(machine).is_some_and(|front| front.pending.len() < IN_FLIGHT_MAX);
        let Some(size) = self.usable_blocks(machine).filter(|_| self.has_load && has_room) else { return Ok(()) };
        let busy = (self.now / 7_000 * 5 + self.draw(0..4)) as usize;
        let first = if self.chance(2) { self.draw(0..1 << 16) as usize } else { busy } % (size - 1) + 1;
        let blocks = first..size.min(first + self.draw(1..4) as usize);

        // A user deletes large files to give a full copy room.
        let is_full = |other: &usize| self.report(*other).fault == Some(copies::Fault::DiskFull);
        if self.brain.members.iter().any(is_full) && self.chance(3) {
            return self.trim(machine, size);
        }

        match self.draw(0..200) {
            0..90 => self.write(machine, blocks, false),
            90..110 => self.write(machine, blocks, true),
            110..160 => self.flush(machine),
            160..190 => self.read(machine, None, blocks),
            choice => {
                let listed: Vec<u64> = self.report(machine).snapshots.iter().map(|snapshot| snapshot.id).collect();
                match choice {
                    190..192 if listed.len() < SNAPSHOTS_MAX => self.snapshot(machine),
                    _ if listed.is_empty() => Ok(()),
                    192 => {
                        let id = self.pick(&listed);
                        self.delete_snapshot(machine, id)
                    }
                    _ => {
                        let id = self.pick(&listed);
                        self.read(machine, Some(id), blocks)
                    }
                }
            }
        }
    }

    /// Discards the end of the volume. The copy would split one long discard, and other requests could overtake its rest.
    fn trim(&mut self, machine: usize, size: usize) -> Verdict {
        let first = self.draw(1..size as u64) as usize;
        for start in (first..size).step_by(TRIM_BLOCKS) {
            // A discard can end the process or the mount.
            if self.usable_blocks(machine).is_some() {
                self.write(machine, start..size.min(start + TRIM_BLOCKS), true)?;
            }
        }
        Ok(())
    }

    /// Writes or discards blocks of a mounted volume.
    pub fn write(&mut self, machine: usize, blocks: Range<usize>, is_discard: bool) -> Verdict {
        let swap = self.mount(machine)?.swap;
        let rank = self.history.next_rank(swap);
        let number = if is_discard { 0 } else { rank.1 };
        blocks.clone().for_each(|block| self.history.note_write(block, rank, number));
        let offset = blocks.start as u64 * BLOCK;
        let request = match number {
            0 => Request::Discard { offset, length: blocks.len() as u64 * BLOCK },
            _ => Request::Write { offset, data: history::encode(number, blocks.len()).into() },
        };
        self.request(machine, request, Pending::Write { blocks, rank, number })
    }

    pub fn flush(&mut self, machine: usize) -> Verdict {
        let completed = self.mount(machine)?.clone();
        self.request(machine, Request::Flush, Pending::Flush(completed))
    }

    pub fn snapshot(&mut self, machine: usize) -> Verdict {
        let completed = self.mount(machine)?.clone();
        self.request(machine, Request::CreateSnapshot { label: format!("at {}", self.now) }, Pending::Flush(completed))
    }

    pub fn delete_snapshot(&mut self, machine: usize, id: u64) -> Verdict {
        self.history.snapshots.remove(&id);
        self.history.deleted.entry(id).or_default();
        self.request(machine, Request::DeleteSnapshot { id }, Pending::Delete(id))
    }

    /// Reads as a real driver does: outside the lock, and with a request only if that fails.
    pub fn read(&mut self, machine: usize, snapshot: Option<u64>, blocks: Range<usize>) -> Verdict {
        let (offset, length) = (blocks.start as u64 * BLOCK, blocks.len() * BLOCK as usize);
        let process = self.machines[machine].process.as_mut().filter(|_| snapshot.is_none());
        let mut data = vec![0; length];
        match process.and_then(|process| process.mirror.reader(offset, length)) {
            Some(reader) if reader.read(offset, &mut data).is_ok() => self.check_read(machine, None, blocks, &data),
            _ => self.request(machine, Request::Read { snapshot, offset, length }, Pending::Read { snapshot, blocks }),
        }
    }

    /// The number of a machine's unanswered requests.
    pub fn pending(&self, machine: usize) -> usize {
        self.machines[machine].process.as_ref().map_or(0, |process| process.front.pending.len())
    }

    fn mount(&mut self, machine: usize) -> Verdict<&mut Mount> {
        self.front(machine)
            .and_then(|front| front.mount.as_mut())
            .ok_or_else(|| format!("machine {machine} has no mount"))
    }

    fn request(&mut self, machine: usize, request: Request, pending: Pending) -> Verdict {
        let (id, now) = (self.history.next_rank(0).1, self.now);
        self.front(machine).map(|front| front.pending.insert(id, (now, pending)));
        self.input(machine, Input::Request { id, request })
    }

    pub(crate) fn on_reply(&mut self, machine: usize, id: u64, result: Result<Reply, Failure>) -> Verdict {
        let Some(front) = self.front(machine).filter(|_| id != 0) else { return Ok(()) };
        let Some((_, pending)) = front.pending.remove(&id) else {
            return Err(format!("request {id} was answered twice"));
        };
        let is_killed = front.is_killed;
        match (pending, result) {
            (Pending::Write { blocks, rank, number }, Ok(_)) => {
                let mount = self.mount(machine)?;
                mount.image[blocks.clone()].fill(Some([number; _]));
                mount.ranks[blocks].fill(rank);
                Ok(())
            }
            (Pending::Read { snapshot, blocks }, Ok(Reply::Data(data))) => {
                self.check_read(machine, snapshot, blocks, &data)
            }
            (Pending::Flush(completed), Ok(reply)) => {
                self.counts.flushes += 1;
                if let Reply::Snapshot(id) = reply
                    && completed.swap >= self.history.first_swap
                    && !self.history.deleted.contains_key(&id)
                {
                    self.counts.snapshots += 1;
                    let rank = self.history.next_rank(completed.swap);
                    self.history.snapshots.insert(id, (rank, completed.image.clone()));
                }
                self.history.note_barrier(completed.swap, &completed.image, &completed.ranks);
                self.history.note_flush(&completed.image, &completed.ranks)?;
                self.check_flush(machine)
            }
            (Pending::Delete(id), Ok(_)) => {
                let swap = self.mount(machine)?.swap;
                if swap >= self.history.first_swap {
                    let rank = self.history.next_rank(swap);
                    self.history.deleted.insert(id, Some(rank));
                }
                Ok(())
            }
            (Pending::Read { .. }, Err(Failure::Store(Error::Damaged { offset })))
                if self.history.flipped.contains(&((offset / BLOCK) as usize)) =>
            {
                Ok(())
            }
            // The snapshot has been deleted or is smaller, or a new one has no room.
            (Pending::Read { snapshot: Some(_), .. }, Err(Failure::Store(Error::Invalid(_))))
            | (Pending::Flush(_), Err(Failure::Store(Error::Full))) => Ok(()),
            (_, Err(_)) if is_killed => Ok(()),
            (_, result) => Err(format!("a running task of machine {machine} got {result:?}")),
        }
    }

    fn check_read(&mut self, machine: usize, snapshot: Option<u64>, blocks: Range<usize>, data: &[u8]) -> Verdict {
        for (block, data) in blocks.zip(data.chunks(BLOCK as usize)) {
            let found = self.history.decode(block, data)?;
            let expected = match snapshot {
                Some(id) => self.history.snapshots.get(&id).and_then(|(_, image)| history::content_at(image, block)),
                None => self.mount(machine)?.image[block],
            };
            if expected.is_some_and(|expected| expected != found) {
                return Err(format!(
                    "machine {machine} read {found:?} instead of {expected:?} in block {block} of {snapshot:?}"
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn check_waits(&mut self, machine: usize) -> Verdict {
        let (now, was_paused) = (self.now, self.faults.contains_key(&(Fault::Pause, machine)));
        let oldest = self.front(machine).and_then(|front| front.pending.values().next().map(|(since, _)| *since));
        if oldest.is_some_and(|since| now - since > WAIT_MS_MAX) && !was_paused {
            return Err(format!("a request of machine {machine} has waited for more than a minute"));
        }
        Ok(())
    }
}
