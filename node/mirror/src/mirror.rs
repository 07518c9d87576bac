//! The state of a copy, and the order in which it makes its decisions.

use std::collections::BTreeMap;

use rialto_data::base::codec;
use rialto_data::base::ids::PeerId;
use rialto_data::base::time::Now;
use rialto_data::model::copies::{CopyOrder, Intent, Role, Scrub};
use rialto_data::model::register::Register;
use serde::{Deserialize, Serialize};

use crate::checkpoints::Checkpoints;
use crate::flushes::Flushes;
use crate::follower::Following;
use crate::front::Front;
use crate::holes::HoleSearch;
use crate::links::Links;
use crate::register::RegisterClient;
use crate::repair::Repairs;
use crate::report::Reported;
use crate::requests::Requests;
use crate::roles::Primary;
use crate::store::{self, Disk, Error, Store};
use crate::{Failure, InjectedBug, Input, Output};

/// The most that one input advances the copy's clock. A copy that was itself paused does not blame the others.
const CLOCK_STEP_MAX_MS: u64 = 1_000;
const IDLE_TICK_MS: u64 = 250;
/// The interval of ticks during a resync, a scrub, a long discard or the deletion of a snapshot.
const BUSY_TICK_MS: u64 = 20;
/// How often a full copy looks for room, and how often a failed growth is repeated.
pub(crate) const RETRY_MS: u64 = 5_000;

/// One copy of a block volume.
pub struct Mirror<D> {
    pub(crate) me: PeerId,
    pub(crate) store: Store<D>,
    pub(crate) saved: Saved,
    pub(crate) order: CopyOrder,
    /// When the order's intent last changed, or `None` before the first order.
    pub(crate) ordered_at: Option<u64>,
    /// The copy's own clock, in ms.
    pub(crate) now: u64,
    pub(crate) time: Now,
    pub(crate) trouble: Option<Trouble>,
    pub(crate) primary: Option<Primary>,
    pub(crate) following: Option<Following>,
    /// `Stopped` or `Deleted`.
    pub(crate) ended: Option<Role>,
    pub(crate) links: Links,
    pub(crate) register: RegisterClient,
    pub(crate) requests: Requests,
    pub(crate) flushes: Flushes,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) repairs: Repairs,
    pub(crate) holes: HoleSearch,
    pub(crate) front: Front,
    pub(crate) reported: Reported,
    /// Whether the current input needs [`Mirror::decide`]. Reads, writes and flushes usually do not.
    pub(crate) must_decide: bool,
    pub(crate) out: Vec<Output<D>>,
    pub(crate) bug: Option<InjectedBug>,
}

/// The durable state of a copy, which the store keeps. Later fields need defaults.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    /// A random number. A copy that is created again has another one.
    pub id: u64,
    /// Whether the copy has formatted the volume or finished a resync. Until then its name in the register means nothing.
    pub is_whole: bool,
    /// Whether a resync has changed the copy while it was not in sync, and has not ended. It then mixes two states.
    pub is_inconsistent: bool,
    /// The newest register that the copy has seen. It follows no other primary.
    pub register: Option<Register>,
    /// The IDs of the copies that have taken part whenever this copy cleared marks. Two copies that are in each other's
    /// family differ only in regions that one of them has marked.
    pub family: BTreeMap<PeerId, u64>,
    /// The highest snapshot ID that a primary has named. It may belong to a snapshot that this copy never had.
    pub last_snapshot: u64,
    pub scrub: Scrub,
    /// The region at which an unfinished scrub continues.
    pub scrub_from: Option<u64>,
}

impl Saved {
    fn of<D: Disk>(store: &Store<D>) -> store::Result<Option<Self>> {
        match store.state() {
            [] => Ok(None),
            state => {
                codec::decode(state).map(Some).map_err(|error| Error::Failed(format!("the copy's state is {error}")))
            }
        }
    }

    /// Whether the copy holds a state that the volume once had.
    pub fn has_data(&self) -> bool {
        self.is_whole && !self.is_inconsistent
    }
}

/// What the files of a copy hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Content {
    /// The copy has never received the whole volume.
    Incomplete,
    /// A resync was interrupted, and has left a mixture of old and new blocks.
    Inconsistent,
    /// A state that the volume once had. It need not be the newest.
    Consistent,
}

impl Content {
    pub fn of<D: Disk>(store: &Store<D>) -> store::Result<Self> {
        Ok(match Saved::of(store)? {
            Some(saved) if saved.has_data() => Self::Consistent,
            Some(saved) if saved.is_whole => Self::Inconsistent,
            _ => Self::Incomplete,
        })
    }
}

/// Why the copy's disk cannot serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    Full {
        retry_at: u64,
    },
    /// A sync has not returned.
    Stalled,
    /// The store must not be used again.
    Failed(String),
}

impl<D: Disk> Mirror<D> {
    /// Starts a copy. A new store, whose state is empty, takes `random` as its identity.
    pub fn open(me: PeerId, store: Store<D>, random: u64, now: Now, bug: Option<InjectedBug>) -> store::Result<Self> {
        let saved = Saved::of(&store)?.unwrap_or(Saved { id: random, ..Saved::default() });
        let mut mirror = Self {
            me,
            trouble: (!store.has_reserve()?).then_some(Trouble::Full { retry_at: 0 }),
            store,
            saved,
            order: CopyOrder::default(),
            ordered_at: None,
            now: 0,
            time: now,
            primary: None,
            following: None,
            ended: None,
            links: Links::default(),
            register: RegisterClient::default(),
            requests: Requests::default(),
            flushes: Flushes::default(),
            checkpoints: Checkpoints::default(),
            repairs: Repairs::default(),
            holes: HoleSearch::default(),
            front: Front::default(),
            reported: Reported::default(),
            must_decide: false,
            out: Vec::new(),
            bug,
        };
        mirror.save()?;
        Ok(mirror)
    }

    pub fn store(&self) -> &Store<D> {
        &self.store
    }

    /// The time until the next [`Input::Tick`].
    pub fn tick_ms(&self) -> u64 {
        let is_working = self.is_resyncing() || self.is_scrubbing() || self.store.needs_tidying();
        if (is_working || self.requests.has_held()) && !self.has_failed() { BUSY_TICK_MS } else { IDLE_TICK_MS }
    }

    /// Handles one input, and appends the outputs to `out`.
    pub fn handle(&mut self, now: Now, input: Input, out: &mut Vec<Output<D>>) {
        if self.ended.is_some() {
            if let Input::Request { id, .. } = input {
                out.push(Output::Reply { id, result: Err(Failure::NotServing) });
            }
            return;
        }
        self.now += now.ms.saturating_sub(self.time.ms).min(CLOCK_STEP_MAX_MS);
        self.time = Now { ms: now.ms.max(self.time.ms), wall: now.wall };
        self.must_decide = !matches!(input, Input::Request { .. } | Input::Received { .. } | Input::Synced(_));
        let result = self.dispatch(input);
        self.check(result);
        self.advance_requests();
        if self.must_decide && self.ordered_at.is_some() {
            self.decide();
            self.advance_requests();
            self.report();
        }
        self.start_sync();
        out.append(&mut self.out);

        #[cfg(debug_assertions)]
        self.assert_state();
    }

    fn dispatch(&mut self, input: Input) -> store::Result<()> {
        match input {
            Input::Order(order) => {
                if self.ordered_at.is_none() || order.intent != self.order.intent {
                    self.ordered_at = Some(self.now);
                }
                self.order = order;
            }
            Input::Tick => {}
            Input::Request { id, request } => self.on_request(id, request),
            Input::LinkUp { link, peer } => self.on_link_up(link, peer),
            Input::LinkDown { link } => self.on_link_down(link),
            Input::Received { link, frame } => return self.on_frame(link, frame),
            Input::Register { id, reply } => return self.on_register_reply(id, reply),
            Input::Synced(result) => return self.on_synced(result),
            Input::Stepped(result) => return self.on_stepped(result),
            Input::Killed => self.on_killed(),
            Input::Remount => self.evict(),
        }
        Ok(())
    }

    /// Compares the state with the order, and does whatever is due.
    fn decide(&mut self) {
        self.drop_dead_links();
        self.watch_flushes();
        let tasks = [
            Self::find_room,
            Self::search_holes,
            Self::lead,
            Self::run_checkpoints,
            Self::repair,
            Self::scrub,
            Self::tidy,
        ];
        for task in tasks {
            if !self.has_failed() {
                let result = task(self);
                self.check(result);
            }
        }
        self.update_register();
        let result = self.drive_front().and_then(|()| self.end_if_ordered());
        self.check(result);
        self.keep_in_touch();
    }

    /// Reacts to an error of the store.
    pub(crate) fn check(&mut self, result: store::Result<()>) {
        let Err(error) = result else { return };
        self.must_decide = true;
        if self.has_failed() {
            return;
        }
        self.stop_following();
        if error == Error::Full {
            self.trouble = Some(Trouble::Full { retry_at: self.now + RETRY_MS });
        } else {
            self.trouble = Some(Trouble::Failed(error.to_string()));
            self.step_down();
        }
    }

    fn find_room(&mut self) -> store::Result<()> {
        // The tasks that filled the disk must be gone first, as they may still need the reserve.
        if matches!(self.trouble, Some(Trouble::Full { retry_at }) if self.now >= retry_at) && !self.front.is_attached()
        {
            let has_room = self.store.restore_reserve()?;
            self.trouble = (!has_room).then_some(Trouble::Full { retry_at: self.now + RETRY_MS });
        }
        Ok(())
    }

    fn end_if_ordered(&mut self) -> store::Result<()> {
        let role = match self.order.intent {
            Intent::Stop if !self.is_winding_down() => Role::Stopped,
            Intent::Delete { .. } if !self.must_delete_register() => Role::Deleted,
            _ => return Ok(()),
        };
        if self.front.is_attached() {
            return Ok(());
        }
        self.step_down();
        self.close_links(|_, _, _| true);
        self.ended = Some(role);
        if role == Role::Stopped && !self.has_failed() && self.trouble != Some(Trouble::Stalled) {
            self.save()?;
            self.store.settle()?;
        }
        Ok(())
    }

    /// Makes [`Mirror::saved`] durable.
    pub(crate) fn save(&mut self) -> store::Result<()> {
        if self.has_failed() { Ok(()) } else { self.store.set_state(&codec::encode(&self.saved)) }
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.trouble, Some(Trouble::Failed(_)))
    }

    pub(crate) fn is_leaving(&self) -> bool {
        matches!(self.order.intent, Intent::Stop | Intent::Delete { .. })
    }

    /// The time since the order's intent changed.
    pub(crate) fn order_age(&self) -> u64 {
        self.ordered_at.map_or(0, |at| self.now - at)
    }

    pub(crate) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.bug == Some(bug)
    }
}
