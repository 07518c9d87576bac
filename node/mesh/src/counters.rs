//! The mesh's counters, and rate limits that keep a misbehaving peer from flooding the log.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use rialto_data::wire::Message;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The mesh's counters since it started.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct MeshCounters { $($(#[$doc])* pub $name: u64,)* }

        #[derive(Default)]
        pub(super) struct Counters { $(pub(super) $name: Counter,)* }

        impl Counters {
            pub(super) fn read(&self) -> MeshCounters {
                MeshCounters { $($name: self.$name.0.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Non-members that connected without presenting an invitation.
    strangers,
    /// Invitations that were presented and rejected.
    hello_refused,
    /// Machines that were admitted.
    hello_admitted,
    /// Messages that could not be decoded or were too long.
    malformed,
    /// Messages from a newer protocol version, which were ignored.
    unknown,
    /// Messages dropped because a queue was full or the receiver was unreachable.
    dropped,
    /// Connections whose handshake failed, for example other protocols or port scans.
    handshakes_failed,
    /// Streams rejected because too many were open.
    streams_refused,
    /// Attempts in which a peer did not accept this version of a protocol.
    unsupported,
    /// Messages written to a stream.
    sent,
    /// Messages read from a stream.
    received,
}

impl MeshCounters {
    /// Returns the non-zero error counters by name, for status reports.
    pub fn refused(&self) -> BTreeMap<String, u64> {
        let named = [
            ("mesh_strangers", self.strangers),
            ("mesh_hello_refused", self.hello_refused),
            ("mesh_malformed", self.malformed),
            ("mesh_unknown", self.unknown),
            ("mesh_dropped", self.dropped),
            ("mesh_handshakes_failed", self.handshakes_failed),
            ("mesh_streams_refused", self.streams_refused),
            ("mesh_unsupported", self.unsupported),
        ];
        named.into_iter().filter(|(_, count)| *count > 0).map(|(name, count)| (name.to_string(), count)).collect()
    }
}

/// The link traffic of one message kind in one direction. Bytes include the length prefixes and are counted before
/// encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    pub kind: &'static str,
    pub messages: u64,
    pub bytes: u64,
}

/// Counts the messages and bytes in one direction, by kind. It starts with the kinds of [`Message`].
pub(super) struct Traffic(Mutex<Vec<Flow>>);

impl Default for Traffic {
    fn default() -> Self {
        Self(Mutex::new(Message::KINDS.map(|kind| Flow { kind, messages: 0, bytes: 0 }).into()))
    }
}

impl Traffic {
    pub(super) fn add(&self, kind: &'static str, bytes: usize) {
        let (mut flows, bytes) = (self.0.lock().expect("the lock is not poisoned"), bytes as u64);
        match flows.iter_mut().find(|flow| flow.kind == kind) {
            Some(flow) => (flow.messages, flow.bytes) = (flow.messages + 1, flow.bytes + bytes),
            None => flows.push(Flow { kind, messages: 1, bytes }),
        }
    }

    pub(super) fn read(&self) -> Vec<Flow> {
        self.0.lock().expect("the lock is not poisoned").clone()
    }
}

#[derive(Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }
}

/// Allows one log line per second, so that remote peers cannot fill the disk.
#[derive(Default)]
pub(super) struct LogLimit {
    /// The time of the last line, in Unix seconds.
    last: AtomicU64,
}

impl LogLimit {
    pub(super) fn allows(&self) -> bool {
        let second = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        self.last.swap(second, Ordering::Relaxed) != second
    }
}

/// One limit per kind of line, so that one kind cannot suppress another.
#[derive(Default)]
pub(super) struct LogLimits {
    pub(super) stranger: LogLimit,
    pub(super) hello: LogLimit,
    pub(super) malformed: LogLimit,
    pub(super) unknown: LogLimit,
    pub(super) handshake: LogLimit,
    pub(super) streams: LogLimit,
}
