//! Compares a pool with the tasks: how many machines they lack, and which ones they do not need.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::codec::encode;
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::model::Resources;
use rialto_protocol::model::machine_pool::{MISFITS_MAX, Misfit, Pool, PoolReport};
use rialto_protocol::view::{PoolMember, View, Work};

use crate::packing::{Bin, place_all, sort_by_size};

/// Machines can decline a task for which the ledger shows room, for example when their memory is really in use. After
/// a task has waited this long, only the room on machines without other work counts. In ms.
const DISTRUST_MS: u64 = 120_000;
/// The search for machines whose tasks fit elsewhere ends after this many whose tasks do not.
const MISSES_MAX: usize = 16;

/// What a peer knows about a pool at one moment.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// The definition that the survey used.
    pub pool: Pool,
    pub(crate) cluster: ClusterId,
    /// By the name under which the provider knows them.
    pub(crate) members: BTreeMap<String, Member>,
    /// The number of further machines that the pending tasks need.
    pub(crate) wanted: u32,
    /// The members whose tasks all fit on the machines that are not in this list, emptiest first.
    pub(crate) surplus: Vec<String>,
    /// Whether this peer reaches fewer than half of the machines.
    pub(crate) is_outnumbered: bool,
    /// Why the pool does not grow for some tasks that fit its shape.
    pub(crate) mismatch: Option<String>,
    /// The services that the delivered machines could not run.
    pub(crate) misfits: BTreeSet<Misfit>,
    /// This peer's report in the ledger.
    pub(crate) report: Option<PoolReport>,
}

#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub peer: PeerId,
    pub has_joined: bool,
    pub has_departed: bool,
    pub is_up: bool,
    pub is_draining: bool,
    pub is_controller: bool,
    /// The volume that would be lost with the machine, as a clause.
    pub volume: Option<String>,
    /// For a machine that drains, what must end before it can be deleted, as a clause.
    pub unfinished: Option<String>,
    /// For a machine that drains, whether some tasks that have left it do not serve elsewhere yet.
    pub has_displaced: bool,
    /// Whether it has tasks that would need another machine.
    pub has_work: bool,
}

impl Survey {
    /// Surveys the pool with this name, if it exists.
    pub fn of(view: &View<'_>, name: &str) -> Option<Self> {
        let pool = view.pool(name)?;
        let (members, controller) = (view.pool_members(pool), view.pool_controller());
        let others = view.other_members();
        let mut survey = Survey {
            pool: pool.clone(),
            cluster: view.cluster_id(),
            members: members.iter().map(|one| (one.name.clone(), Member::of(view, one, controller))).collect(),
            is_outnumbered: 2 * others.iter().filter(|(_, is_down)| *is_down).count() > others.len() + 1,
            // A task is not pending while its steward tries again, so the entries outlast that.
            misfits: view.own_pool_report(name).map(|own| own.misfits.clone()).unwrap_or_default(),
            report: view.own_pool_report(name).cloned(),
            ..Survey::default()
        };
        let (shape, open) = (pool.spec.shape.capacity(), view.open_machines());
        let mut bins: Vec<Bin<'_>> =
            open.map(|(peer, machine, used)| Bin::new(Some(peer), &machine.capacity, used.clone())).collect();
        bins.sort_by_cached_key(|bin| Reverse(bin.load()));
        for peer in view.draining_machines() {
            view.work_on(&peer).into_iter().for_each(|mut work| fill(view, &mut bins, &mut work, |_| true));
        }
        survey.plan_growth(view, &members, &shape, &mut bins);
        survey.find_surplus(view, &shape, bins);
        Some(survey)
    }

    /// Places the pending tasks on the existing machines, and the rest on as few new ones as possible.
    fn plan_growth<'a>(&mut self, view: &View<'a>, members: &[PoolMember], shape: &'a Resources, bins: &mut [Bin<'a>]) {
        let mut pending = view.pending_work();
        if pending.is_empty() {
            return;
        }
        sort_by_size(&mut pending, shape);
        let staying = members.iter().filter(|one| one.has_joined && !one.has_departed && !one.is_draining);
        let most = (self.pool.bounds().1 as usize).saturating_sub(staying.count());
        let (empty, mut new) = (Bin::new(None, shape, view.pool_overhead(&self.pool)), Vec::new());
        for mut work in pending {
            // A gang that cannot start takes no room, and gets no machines.
            let before = work.spec.gang.then(|| (bins.to_vec(), new.clone()));
            let is_trusting = work.spec.gang || work.waited_ms < DISTRUST_MS;
            fill(view, bins, &mut work, |peer| is_trusting || view.work_on(peer).is_empty());
            if work.count > 0 && view.grows(&work, &self.pool) && self.has_true_shape(view, members, &work) {
                fill(view, &mut new, &mut work, |_| true);
                let need = work.spec.need();
                while work.count > 0 && new.len() < most {
                    let mut bin = empty.clone();
                    if !bin.take(view, &mut work, &need) {
                        break;
                    }
                    new.push(bin);
                }
            }
            if let Some((old_bins, old_new)) = before.filter(|_| work.count > 0) {
                bins.clone_from_slice(&old_bins);
                new = old_new;
            }
        }
        self.wanted = new.len() as u32;
    }

    /// Whether the machines that the provider really delivers could run these tasks. If not, more would not help.
    fn has_true_shape(&mut self, view: &View<'_>, members: &[PoolMember], work: &Work<'_>) -> bool {
        let delivered: BTreeMap<PeerId, &str> =
            members.iter().filter(|one| one.has_shape).map(|one| (one.peer, one.name.as_str())).collect();
        let (need, mut unfit) = (work.spec.need(), None);
        for (peer, machine, _) in view.open_machines() {
            let Some(name) = delivered.get(&peer) else { continue };
            if machine.capacity.lacks(&Resources::default(), &need).is_none() && view.is_eligible(work, &peer) {
                return true;
            }
            unfit = Some(*name);
        }
        let misfit = self.misfit_of(work);
        let machine = match unfit {
            Some(name) => format!("its machine {name}"),
            None if self.misfits.contains(&misfit) => "its last machine".into(),
            None => return true,
        };
        if !self.misfits.contains(&misfit) && self.misfits.len() >= MISFITS_MAX {
            self.misfits.pop_first();
        }
        self.misfits.insert(misfit);
        self.mismatch = Some(format!(
            "{}.{} fits the pool's shape but cannot run on {machine}, so the pool does not grow for it; correct the \
             shape or the provider, and run `rialto pool update`",
            work.app.name, work.service
        ));
        false
    }

    fn misfit_of(&self, work: &Work<'_>) -> Misfit {
        let spec = work.spec;
        let bytes = encode(&(self.pool.version, work.app, work.service, spec.need(), &spec.constraints));
        // FNV-1a.
        bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
    }

    /// Takes machines out of the plan, emptiest first, for as long as their tasks fit on the others.
    fn find_surplus<'a>(&mut self, view: &View<'a>, shape: &Resources, mut bins: Vec<Bin<'a>>) {
        let movable = self.members.iter().filter(|(_, one)| one.is_up && !one.is_controller && one.volume.is_none());
        let names: BTreeMap<PeerId, &String> = movable.map(|(name, one)| (one.peer, name)).collect();
        let emptiest: Vec<PeerId> = bins.iter().rev().filter_map(|bin| bin.peer).collect();
        let mut misses = 0;
        for (peer, name) in emptiest.into_iter().filter_map(|peer| Some((peer, *names.get(&peer)?))) {
            let at = bins.iter().position(|bin| bin.peer == Some(peer) && bin.planned.is_empty());
            let Some(at) = at.filter(|_| view.work_keeping(&peer).is_none()) else { continue };
            let (bin, mut tasks) = (bins.remove(at), view.work_on(&peer));
            sort_by_size(&mut tasks, shape);
            if place_all(view, &mut bins, tasks) {
                self.surplus.push(name.clone());
                continue;
            }
            bins.insert(at, bin);
            misses += 1;
            if misses == MISSES_MAX {
                break;
            }
        }
    }
}

/// Places as many of the tasks as fit, on the new machines and on the existing ones that pass the test.
fn fill<'a>(view: &View<'_>, bins: &mut [Bin<'a>], work: &mut Work<'a>, is_usable: impl Fn(&PeerId) -> bool) {
    let need = work.spec.need();
    for bin in bins {
        if bin.capacity.copies(&bin.used, &need, work.count) > 0 && bin.peer.as_ref().is_none_or(&is_usable) {
            bin.take(view, work, &need);
        }
    }
}

impl Member {
    fn of(view: &View<'_>, member: &PoolMember, controller: Option<PeerId>) -> Self {
        let PoolMember { peer, has_joined, has_departed, is_up, is_draining, .. } = *member;
        let drains = is_draining && is_up && !has_departed;
        let unfinished = || match view.is_drained(&peer) {
            true => view.retirement_obstacle(&peer),
            false => Some("it still has tasks".into()),
        };
        Self {
            peer,
            has_joined,
            has_departed,
            is_up: is_up && !has_departed,
            is_draining,
            is_controller: controller == Some(peer),
            volume: (!has_departed).then(|| view.volume_keeping(&peer)).flatten(),
            unfinished: drains.then(unfinished).flatten(),
            has_displaced: drains && !view.drain_report(&peer).remaining.is_empty(),
            has_work: !has_departed && !view.work_on(&peer).is_empty(),
        }
    }

    /// Whether a drain has left nothing on the machine that its deletion would lose.
    pub fn is_vacated(&self) -> bool {
        self.is_up && self.is_draining && !self.is_controller && self.unfinished.is_none() && self.volume.is_none()
    }
}
