//! The entries of the replicated event log of each app.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::ids::PeerId;

/// The most events of one app that one peer keeps.
pub const EVENTS_MAX: u64 = 100;

/// The value of an `event` record; its key is the app and the place in the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Happening {
    pub app: String,
    /// Counts this owner's events of the app, from 1.
    pub number: u64,
    /// The time by the clocks of most of the owner's neighbours, ms.
    pub at: u64,
    pub what: String,
    pub subject: String,
    pub text: String,
}

/// By app, everything that is known to have happened to it: by owner and place in its ring.
pub(crate) type Happenings = BTreeMap<String, BTreeMap<(PeerId, u64), Arc<Happening>>>;
