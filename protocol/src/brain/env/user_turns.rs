//! Orders a namespace's queue so that its users take turns.
//!
//! The pending services of one priority exchange their ranks: those of the user who has the least running get the best
//! ones. Every peer derives that from its ledger, so it causes no traffic. A queue with one user stays as it is.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Env;
use crate::base::codec::decode;
use crate::base::ids::AppId;
use crate::base::order::OrderBy;
use crate::brain::state::Applied;
use crate::ledger::ChangeValue;
use crate::ledger::index::{Pending, Queued};
use crate::ledger::results::Request;
use crate::membership::State;
use crate::model::namespace::quota_amounts;
use crate::model::rank::Rank;
use crate::model::{ClaimState, Resources};
use crate::placement::shares::WHOLE;

/// The number of entries in a namespace's queue that a review reads.
const ENTRIES_MAX: usize = 10_000;
/// The number of each user's entries that take part, at one priority. The later ones move up as these start.
const USER_ENTRIES_MAX: usize = 256;
/// The pause after a review grows by 1 ms for this many entries and claims, up to [`PAUSE_MAX_MS`].
const READS_PER_MS: u64 = 4;
const PAUSE_MAX_MS: u64 = 2_500;
/// How long after a change in a namespace the order of its users divides the room under its limit, in ms. Stewards
/// that know different claims could otherwise each leave that room to the other for ever.
const LIMIT_TURN_MS: u64 = 15_000;

/// The queues in which several users wait. Times are monotonic and in ms.
#[derive(Debug, Default)]
pub(super) struct UserTurns {
    queues: BTreeMap<String, SharedQueue>,
    /// The users of the apps that the last review has read.
    users: BTreeMap<AppId, Arc<str>>,
    /// The length of the whole queue and the membership epoch at the last review. `None` after another change.
    reviewed: Option<(usize, u64)>,
    paused_until_ms: u64,
}

#[derive(Debug)]
struct SharedQueue {
    /// In order, each with the rank that it has got.
    entries: Vec<Queued>,
    /// The last change of the namespace or of one of its claims.
    changed_ms: u64,
}

/// A user's position. The smallest is served first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    /// The largest part of any resource that the user's tasks reserve, in units of [`WHOLE`].
    share: u128,
    /// When the user last got a task, in ms since the Unix epoch. If there is room for only one task, nobody has any
    /// running when it ends.
    served_at: u64,
}

impl UserTurns {
    pub(super) fn observe(&mut self, now_ms: u64, applied: &Applied) {
        match applied {
            Applied::Document { app, .. } | Applied::Journal { app, has_new_spec: true } => {
                self.users.remove(app);
                self.reviewed = None;
            }
            Applied::Status { .. } => self.reviewed = None,
            Applied::Namespace { name } => self.note_change(now_ms, name),
            _ => {
                for claim in applied.claims().iter().flat_map(|change| change.before.iter().chain(&change.after)) {
                    self.note_change(now_ms, &claim.task.app.namespace);
                }
            }
        }
    }

    fn note_change(&mut self, now_ms: u64, namespace: &str) {
        if let Some(queue) = self.queues.get_mut(namespace) {
            queue.changed_ms = now_ms;
            self.reviewed = None;
        }
    }
}

/// One review of all queues.
struct Review<'a> {
    env: &'a Env,
    /// The users from the previous review. Those that this one does not need are dropped with it.
    earlier_users: BTreeMap<AppId, Arc<str>>,
    users: BTreeMap<AppId, Arc<str>>,
    reads: u64,
}

impl Review<'_> {
    fn user_of(&mut self, app: &AppId) -> Option<Arc<str>> {
        self.reads += 1;
        if let Some(user) = self.users.get(app) {
            return Some(user.clone());
        }

        let (app, user) = match self.earlier_users.remove_entry(app) {
            Some(known) => known,
            None => (app.clone(), find_user(self.env, app)?),
        };
        self.users.insert(app, user.clone());
        Some(user)
    }

    /// A namespace's queue in the order of its users. `None` if no two users wait at the same priority.
    fn order(&mut self, namespace: &str) -> Option<Vec<Queued>> {
        let env = self.env;
        self.reads += 1;
        let pending: Vec<(&Queued, &Pending)> = env.pending_by_rank(namespace, ENTRIES_MAX).collect();
        if pending.len() < 2 {
            return None;
        }

        // Waiting raises a rank, so an old array would stay ahead if ranks were compared in place of priorities.
        let mut classes = BTreeMap::new();
        let mut counts = BTreeMap::new();
        for (entry, tasks) in &pending {
            let key = (tasks.priority, tasks.need.is_spare());
            let user = self.user_of(&entry.1);
            let count: &mut usize = counts.entry((key, user.clone())).or_default();
            *count += 1;
            if *count <= USER_ENTRIES_MAX {
                let class: &mut Vec<_> = classes.entry(key).or_default();
                class.push((*entry, user));
            }
        }
        if classes.values().all(|class| class.iter().all(|(_, user)| *user == class[0].1)) {
            return None;
        }

        let turns = self.turns(namespace);
        let turn_of = |user: &Option<Arc<str>>| user.as_ref().and_then(|user| turns.get(user)).copied();
        let mut entries: Vec<Queued> = Vec::new();
        for mut class in classes.into_values() {
            let ranks: Vec<Rank> = class.iter().map(|(entry, _)| entry.0).collect();
            class.order_by_cached_key(|(entry, user)| (turn_of(user), *entry));
            for (rank, (entry, _)) in ranks.into_iter().zip(class) {
                entries.push((rank, entry.1.clone(), entry.2.clone(), entry.3));
            }
        }
        entries.order_by(|entry, other| entry.cmp(other));
        Some(entries)
    }

    /// The turn of each user who has a claim in a namespace.
    fn turns(&mut self, namespace: &str) -> BTreeMap<Arc<str>, Turn> {
        let env = self.env;
        let first_app = |namespace: String| AppId { namespace, ..AppId::default() };
        let apps = first_app(namespace.into())..first_app(format!("{namespace}\0"));

        let mut accounts: BTreeMap<Arc<str>, (Resources, u64)> = BTreeMap::new();
        for entry in env.state.index().claims_in(apps) {
            let Some(user) = self.user_of(&entry.claim.task.app) else { continue };
            let (running, served_at) = accounts.entry(user).or_default();
            *served_at = entry.claim.accepted_at.max(*served_at);
            if entry.claim.state < ClaimState::Stopping && env.peers.members().state(&entry.owner) <= State::Suspect {
                running.add(&quota_amounts(&entry.claim.need));
            }
        }

        let available = available_to(env, namespace);
        let mut turns = BTreeMap::new();
        for (user, (running, served_at)) in accounts {
            let parts = running.0.iter().filter_map(|(name, amount)| {
                (u128::from(*amount) * WHOLE).checked_div(u128::from(available.get(name)))
            });
            turns.insert(user, Turn { share: parts.max().unwrap_or(0), served_at });
        }
        turns
    }
}

/// The cluster's capacity, within a namespace's limit.
fn available_to(env: &Env, namespace: &str) -> Resources {
    let index = env.state.index();
    let mut available = Resources::default();
    for peer in env.peers.members().live() {
        if let Some(machine) = index.machines.get(&peer) {
            available.add(&quota_amounts(&machine.capacity));
        }
    }

    if let Some(namespace) = index.namespaces.get(namespace) {
        for (name, limit) in &namespace.quota.limit.0 {
            available.set(name, available.get(name).min(*limit));
        }
    }
    available
}

/// The user whose work an app is: the one who has opened the framework, or who has given the app its last revision.
fn find_user(env: &Env, app: &AppId) -> Option<Arc<str>> {
    if app.is_framework() {
        return Some(env.state.table(app)?.header().session.user.as_str().into());
    }

    let document = env.state.documents().get(app)?;

    // A user who only scales or resumes a colleague's array must not have to wait for it as for their own.
    let revises = |request: &Request| !request.by_steward && request.targets.values().any(|target| target.is_revised);
    if let Some((_, request)) = document.results().requests().rfind(|(_, request)| revises(request)) {
        return Some(request.author.as_str().into());
    }

    // The changes of a single run have no requests, and its first one is the user's.
    let changes = env.state.index().changes_of(app).filter_map(|(owner, key)| env.applied_record(owner, key));
    let (_, value) = changes.min_by_key(|(stamp, _)| *stamp)?;
    Some(decode::<ChangeValue>(value).ok()?.author.into())
}

/// A pending service's rank among `entries`, or else its own.
fn rank_among(entries: Option<&[Queued]>, app: &AppId, service: &str, own: Rank) -> Rank {
    let entry = entries.into_iter().flatten().find(|entry| entry.1 == *app && entry.2 == service);
    entry.map_or(own, |entry| entry.0)
}

impl Env {
    /// Orders the queues again if something has changed.
    pub(in crate::brain) fn user_turns_tick(&mut self) {
        let length = self.state.index().queue.len();
        if length < 2 {
            self.user_turns = UserTurns::default();
            return;
        }

        let now_ms = self.cx.now().ms;
        let reviewed = Some((length, self.peers.members().epoch()));
        if self.user_turns.reviewed == reviewed || now_ms < self.user_turns.paused_until_ms {
            return;
        }

        let earlier = std::mem::take(&mut self.user_turns);
        let mut review = Review { env: self, earlier_users: earlier.users, users: BTreeMap::new(), reads: 0 };
        let mut queues = BTreeMap::new();
        for namespace in self.state.index().queues.namespaces() {
            if let Some(entries) = review.order(namespace) {
                let changed_ms = earlier.queues.get(namespace).map_or(now_ms, |queue| queue.changed_ms);
                queues.insert(namespace.clone(), SharedQueue { entries, changed_ms });
            }
        }

        let Review { users, reads, .. } = review;
        let paused_until_ms = now_ms + (reads / READS_PER_MS).min(PAUSE_MAX_MS);
        self.user_turns = UserTurns { queues, users, reviewed, paused_until_ms };
    }

    /// The first entries of each user in a namespace's queue, in turn. `None` if the ranks alone give the order.
    pub(crate) fn queue_in_turn(&self, namespace: &str) -> Option<&[Queued]> {
        self.user_turns.queues.get(namespace).map(|queue| queue.entries.as_slice())
    }

    /// The rank that a service has in the order of its namespace's users.
    pub(crate) fn rank_in_turn(&self, app: &AppId, service: &str, own: Rank) -> Rank {
        rank_among(self.queue_in_turn(&app.namespace), app, service, own)
    }

    /// The pending services that get room under their namespace's limit before this one, among the first `most`.
    pub(crate) fn pending_before(&self, app: &AppId, name: &str, own: Rank, most: usize) -> Vec<(&Queued, &Pending)> {
        let queue = self.user_turns.queues.get(&app.namespace);
        let current = queue.filter(|queue| self.cx.now().ms < queue.changed_ms + LIMIT_TURN_MS);
        let entries = current.map(|queue| queue.entries.as_slice());
        let rank = rank_among(entries, app, name, own);

        let pending = self.pending_among(&app.namespace, entries, most);
        pending.take_while(|(entry, _)| (entry.0, &entry.1, entry.2.as_str()) < (rank, app, name)).collect()
    }
}
