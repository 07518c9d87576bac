//! Keeps an app's tasks in one site, as far as constraints, spreading and capacity allow.
//!
//! The sites' weights belong to the app, not to the service that is being placed. All services therefore choose alike,
//! also when they are auctioned at the same moment, and every placement strengthens the leading site.

use std::collections::BTreeMap;

use super::Steward;
use super::auctions::{labels, spread_counts};
use super::replicas::with_homes;
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::brain::{rules, volumes};
use crate::market::auction::{Auction, Candidate, choose, free_share};
use crate::membership::State;
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use crate::model::{Machine, Mode, Resources, ServiceSpec};
use crate::placement::spread::{SiteWeights, SpreadCounts};

/// The added weight of a site that has a machine for every copy of a new volume. It outweighs any number of tasks.
const HOLDS_COPIES: u32 = 1 << 30;
/// The machines of the preferred site that an auction asks beyond one for each task, because some may decline.
const SPARE_ASKED: usize = 2;

/// The live machines of one site.
struct Site<'a> {
    env: &'a Env,
    machines: Vec<(PeerId, &'a Machine)>,
}

impl<'a> Site<'a> {
    fn all(env: &'a Env) -> BTreeMap<&'a str, Self> {
        let mut sites = BTreeMap::new();
        for peer in env.peers.members().live() {
            let Some(machine) = env.state.index().machines.get(&peer) else { continue };
            let site = sites.entry(machine.site()).or_insert_with(|| Self { env, machines: Vec::new() });
            site.machines.push((peer, &**machine));
        }
        sites
    }

    /// Whether `count` of the machines could run a task of the service if they were empty.
    fn suits(&self, app: &AppId, service: &ServiceSpec, count: usize) -> bool {
        let need = service.need();
        let able = self.machines.iter().filter(|(peer, machine)| {
            machine.capacity.lacks(&Resources::default(), &need).is_none()
                && rules::passed_over(self.env, app, peer, machine, service, 0).is_none()
        });
        able.take(count).count() == count
    }

    /// Whether the machines together have room for these numbers of tasks.
    fn has_room(&self, tasks: &[(&ServiceSpec, u32)]) -> bool {
        let index = self.env.state.index();
        [CPU_MILLIS, MEMORY_BYTES].into_iter().all(|name| {
            let need = tasks.iter().map(|(service, count)| u128::from(service.need().get(name)) * u128::from(*count));
            let free = self.machines.iter().map(|(peer, one)| u128::from(one.capacity.free(index.used(peer), name)));
            need.sum::<u128>() <= free.sum::<u128>()
        })
    }

    /// How good the site is for all services together. Higher is better.
    fn merit(&self, app: &AppId, services: &[(&String, &ServiceSpec)]) -> (usize, bool, usize, u64, usize) {
        let (index, specs) = (self.env.state.index(), || services.iter().map(|(_, service)| *service));
        let suited = specs().filter(|service| self.suits(app, service, new_copies(self.env, app, service))).count();
        let has_room = self.has_room(&Vec::from_iter(specs().map(|service| (service, service.replicas))));
        let widest = specs().map(|service| service.replicas as usize).max().unwrap_or(0);
        let emptiest = self.machines.iter().map(|(peer, one)| free_share(&one.capacity, index.used(peer))).max();
        (suited, has_room, self.machines.len().min(widest), emptiest.unwrap_or(0), self.machines.len())
    }
}

/// The number of machines that a service's first task needs: one, or one for each copy of a volume that it creates.
fn new_copies(env: &Env, app: &AppId, service: &ServiceSpec) -> usize {
    let new = volumes::declared_blocks(service).filter(|(name, ..)| volumes::holder(env, &name.stored(app)).is_none());
    new.map(|(_, options, _)| usize::from(options.copies)).max().unwrap_or(1)
}

impl Steward {
    /// The weight of each site for an app. It rises with the app's tasks there, and one site always leads. The
    /// sites that are measured to be near the leader share its weight.
    ///
    /// It is empty with one site, and for an app with a single task. A framework's tasks state their own preferences.
    pub(crate) fn site_weights(&self, env: &Env, app: &AppId) -> SiteWeights {
        self.weigh_sites(env, app, None)
    }

    /// Like [`Steward::site_weights`]. A site comes last for the service `placing` if that would take the room of
    /// unplaced tasks that can run nowhere else.
    fn weigh_sites(&self, env: &Env, app: &AppId, placing: Option<&str>) -> SiteWeights {
        let index = env.state.index();
        if !index.has_several_sites() || app.is_framework() {
            return SiteWeights::new();
        }
        let Some(document) = env.state.documents().get(app) else { return SiteWeights::new() };
        // A global service runs everywhere, so it favours no site.
        let services = document.spec.services.iter().filter(|(_, one)| one.mode != Mode::Global && one.replicas > 0);
        let services: Vec<(&String, &ServiceSpec)> = services.collect();
        if services.len() <= 1 && services.iter().all(|(_, service)| service.replicas == 1) {
            return SiteWeights::new();
        }
        let sites = Site::all(env);
        let mut tasks: BTreeMap<&str, u32> = sites.keys().map(|site| (*site, 0)).collect();
        let (mut tied, mut missing) = (BTreeMap::<&str, Vec<(&ServiceSpec, u32)>>::new(), None);
        for &(name, service) in &services {
            let mut has = self.tasks_by_machine(env, app, name);
            if service.container.mounts.has_per_replica() {
                has = with_homes(env, (app, name.as_str(), service), &has);
            }
            has.retain(|peer, _| env.peers.members().state(peer) <= State::Suspect);
            let is_placing = placing == Some(name.as_str());
            if is_placing {
                missing = Some((service, service.replicas.saturating_sub(has.values().sum()).max(1)));
            }
            if has.is_empty() {
                // Tasks that only one site can run count there before they are placed.
                let mut able = sites.values().filter(|site| site.suits(app, service, 1));
                let only = able.next().filter(|_| able.next().is_none()).map(|site| site.machines[0].0);
                if let Some(at) = only.filter(|_| !is_placing) {
                    tied.entry(index.site_of(&at)).or_default().push((service, service.replicas));
                }
                has.extend(only.or_else(|| rules::preferred_primary(env, app, name)).map(|at| (at, service.replicas)));
            }
            for (peer, count) in has {
                tasks.entry(index.site_of(&peer)).and_modify(|sum| *sum = sum.saturating_add(count));
            }
        }
        for (site, mut needed) in tied {
            needed.extend(missing);
            if missing.is_some() && !sites[site].has_room(&needed) {
                tasks.remove(site);
            }
        }
        let most = tasks.values().copied().max();
        let leaders: Vec<&str> = tasks.keys().copied().filter(|site| Some(tasks[site]) == most).collect();
        let best = match leaders[..] {
            [only] => Some(only),
            _ => leaders.iter().copied().max_by_key(|site| sites[site].merit(app, &services)),
        };
        let weight = |site: &str, count: u32| 1 + 2 * count.min(HOLDS_COPIES / 4) + u32::from(best == Some(site));
        let near = best.map(|best| index.sites_near(best)).unwrap_or_default();
        let weight_of = |site: &str, count: u32| match best.zip(most).filter(|_| near.contains(site)) {
            Some((best, most)) => weight(best, most),
            None => weight(site, count),
        };
        tasks.into_iter().map(|(site, count)| (site.to_string(), weight_of(site, count))).collect()
    }

    /// Orders the machines for a service's next task: by spreading, and then by site. A task that creates a mirrored
    /// volume prefers the sites that can hold all its copies.
    pub(super) fn machine_order(
        &self,
        env: &Env,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        has: &BTreeMap<PeerId, u32>,
    ) -> SpreadCounts {
        let spread = spread_counts(env, app, name, service, has);
        if !env.state.index().has_several_sites() {
            return spread;
        }
        let (mut weights, copies) = (self.weigh_sites(env, app, Some(name)), new_copies(env, app, service));
        if copies > 1 {
            for (name, _) in Site::all(env).into_iter().filter(|(_, site)| site.suits(app, service, copies)) {
                *weights.entry(name.into()).or_default() += HOLDS_COPIES;
            }
        }
        spread.preferring(weights)
    }

    /// Whether a machine that has not responded could still win a slot by its site. The steward's own site answers
    /// first, and would otherwise get the tasks of every app.
    pub(super) fn awaits_better_site(&self, env: &Env, auction: &Auction) -> bool {
        let silent = || auction.asked.iter().filter(|peer| !auction.has_answered(peer) && !auction.late.contains(peer));
        if !env.state.index().has_several_sites() || silent().next().is_none() {
            return false;
        }
        let (app, name) = (&auction.app, auction.service.as_str());
        let Some(service) = env.state.documents().get(app).and_then(|one| one.spec.services.get(name)) else {
            return false;
        };
        let order = self.machine_order(env, (app, name, service), &self.tasks_by_machine(env, app, name));
        let key = |peer: &PeerId| Some(order.at(peer, labels(env, peer)?));
        let mut bidders: Vec<Vec<u32>> = auction.bids.keys().filter_map(key).collect();
        bidders.sort_unstable();
        let last_winner = bidders.get(auction.slots.len().saturating_sub(1));
        order.prefers_sites() && silent().filter_map(key).any(|key| last_winner.is_none_or(|last| key < *last))
    }
}

/// Some of the machines with room that rank first by spreading and by site. An auction asks only a sample of a large cluster, which could miss a
/// small site.
pub(super) fn machines_of_best_site(
    candidates: &[Candidate],
    (tasks, wanted): (usize, usize),
    draw: impl FnMut() -> u64,
) -> Vec<PeerId> {
    let usable = || candidates.iter().filter(|one| one.fits > 0 && !one.stale);
    let best = usable().map(|one| &one.crowd).min();
    let near: Vec<Candidate> = usable().filter(|one| Some(&one.crowd) == best).cloned().collect();
    let count = wanted.min(tasks + SPARE_ASKED);
    choose(near, count, |_| 0, draw).into_iter().take(count).collect()
}
