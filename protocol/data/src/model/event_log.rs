//! The entries of the replicated event log of each app.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::namespace::{qualify, unqualify};
use crate::base::ids::PeerId;

/// The maximum number of events that one peer keeps for one app.
pub const EVENTS_MAX: u64 = 100;

/// The value of an `event` record. Its key is the app and the position in the owner's ring buffer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    /// The name of the log. In the default namespace it is the name of the app.
    pub app: String,
    /// The sequence number among this owner's events for the app, from 1.
    pub number: u64,
    /// The time according to the majority of the owner's neighbours, in ms since the Unix epoch.
    pub at: u64,
    pub what: String,
    pub subject: String,
    pub text: String,
}

/// The parts of the name of an app's log.
#[doc(hidden)]
pub struct LogName<'a> {
    pub namespace: &'a str,
    pub incarnation: u32,
    pub app: &'a str,
}

impl<'a> LogName<'a> {
    pub fn parse(name: &'a str) -> Self {
        let (source, app) = unqualify(name);
        let (namespace, incarnation) = source.split_once('#').unwrap_or((source, "0"));
        Self { namespace, incarnation: incarnation.parse().unwrap_or(0), app }
    }

    pub fn stored(&self) -> String {
        qualify(&source(self.namespace, self.incarnation), self.app)
    }
}

/// The qualifier of a namespace's events. It differs from that of an earlier namespace with the same name.
#[doc(hidden)]
pub fn source(namespace: &str, incarnation: u32) -> String {
    if incarnation == 0 { namespace.into() } else { format!("{namespace}#{incarnation}") }
}

/// All known events, by log name, then by owner and position in the owner's ring buffer.
pub(crate) type EventLogs = BTreeMap<String, BTreeMap<(PeerId, u64), Arc<EventRecord>>>;
