//! The entries of the replicated event log of each app.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::ids::PeerId;

/// The maximum number of events that one peer keeps for one app.
pub const EVENTS_MAX: u64 = 100;

/// The value of an `event` record. Its key is the app and the position in the owner's ring buffer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    pub app: String,
    /// The sequence number among this owner's events for the app, from 1.
    pub number: u64,
    /// The time according to the majority of the owner's neighbours, in ms since the Unix epoch.
    pub at: u64,
    pub what: String,
    pub subject: String,
    pub text: String,
}

/// All known events, by app name, then by owner and position in the owner's ring buffer.
pub(crate) type EventLogs = BTreeMap<String, BTreeMap<(PeerId, u64), Arc<EventRecord>>>;
