//! Packs tasks onto machines, first fit, to predict whether the auctions could place them.

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::Resources;
use rialto_protocol::model::resources::{CPU_MILLIS, GPU_SHARE, GPU_WHOLE, GPUS, MEMORY_BYTES};
use rialto_protocol::view::{View, Work};

/// A machine in a plan.
#[derive(Clone, Debug)]
pub(crate) struct Bin<'a> {
    /// `None` for a machine that the pool would create.
    pub peer: Option<PeerId>,
    pub capacity: &'a Resources,
    pub used: Resources,
    /// The tasks that the plan adds.
    pub planned: Vec<Work<'a>>,
}

impl<'a> Bin<'a> {
    pub fn new(peer: Option<PeerId>, capacity: &'a Resources, used: Resources) -> Self {
        Self { peer, capacity, used, planned: Vec::new() }
    }

    /// The reserved part of the CPU or of the memory, whichever is larger, in millionths.
    pub fn load(&self) -> u128 {
        let part = |name| u128::from(self.used.get(name)) * 1_000_000 / u128::from(self.capacity.get(name).max(1));
        part(CPU_MILLIS).max(part(MEMORY_BYTES))
    }

    /// How many of the tasks fit, each with this need.
    fn room(&self, view: &View<'_>, work: &Work<'_>, need: &Resources) -> u32 {
        let copies = self.capacity.copies(&self.used, need, work.count);
        if copies == 0 || self.planned.iter().any(|other| view.are_apart(work, other)) {
            return 0;
        }
        let same = self.planned.iter().filter(|other| (other.app, other.service) == (work.app, work.service));
        let allowed = self.peer.map_or(work.per_machine(), |peer| view.allowed_on(work, &peer));
        copies.min(allowed.saturating_sub(same.map(|other| other.count).sum()))
    }

    /// Adds as many of the tasks as fit, and subtracts them from `work`. Returns whether any did.
    pub fn take(&mut self, view: &View<'_>, work: &mut Work<'a>, need: &Resources) -> bool {
        let count = self.room(view, work, need);
        if count > 0 {
            (0..count).for_each(|_| self.reserve(need));
            let mut taken = work.clone();
            (taken.count, work.count) = (count, work.count - count);
            self.planned.push(taken);
        }
        count > 0
    }

    /// Reserves one task's resources. Its GPUs are the fullest that have room.
    fn reserve(&mut self, need: &Resources) {
        let whole = std::iter::repeat_n(GPU_WHOLE, need.get(GPUS) as usize);
        for amount in whole.chain(Some(need.get(GPU_SHARE)).filter(|share| *share > 0)) {
            let gpus = self.capacity.gpus(&self.used).filter(|(_, free)| *free >= amount);
            if let Some(name) = gpus.min_by_key(|(_, free)| *free).map(|(name, _)| name.to_string()) {
                let total = self.used.get(&name) + amount;
                self.used.set(name, total);
            }
        }
        self.used.add(&need.without_gpus());
    }
}

/// Sorts tasks by their largest part of a machine, largest first, which packs best.
pub(crate) fn sort_by_size(all: &mut [Work<'_>], machine: &Resources) {
    all.sort_by_cached_key(|work| machine.copies(&Resources::default(), &work.spec.need(), u32::MAX));
}

/// Places all the tasks, or changes nothing. Returns whether they fit.
pub(crate) fn place_all<'a>(view: &View<'_>, bins: &mut [Bin<'a>], all: Vec<Work<'a>>) -> bool {
    let mut undo = Vec::new();
    for mut work in all {
        let need = work.spec.need();
        for (at, bin) in bins.iter_mut().enumerate() {
            if work.count > 0 && bin.room(view, &work, &need) > 0 {
                undo.push((at, bin.used.clone()));
                bin.take(view, &mut work, &need);
            }
        }
        if work.count > 0 {
            for (at, used) in undo.into_iter().rev() {
                bins[at].used = used;
                bins[at].planned.pop();
            }
            return false;
        }
    }
    true
}
