//! The control protocol between the daemon and the tunnel's process, over a Unix socket.
//!
//! A message is its length in four big-endian bytes, and then JSON. Descriptors travel with it as ancillary data. A process
//! outlives upgrades, so both sides skip the messages and fields that they do not know.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rialto_node_process::framing;
use rialto_paths::Learned;
use serde::{Deserialize, Serialize};

use crate::table::{Announcement, Counters, Mac, MachineId, Report, Table};

/// The newest version of this protocol.
pub(crate) const VERSION: u32 = 1;
/// The longest message, in bytes.
const MESSAGE_MAX: usize = 64 << 20;

pub(crate) type Inbox = framing::Inbox<MESSAGE_MAX>;

/// A message from the daemon.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    /// The first command to a new process, with the UDP socket and the device.
    Start {
        setup: Setup,
        table: Arc<Table>,
        legacy: Option<Box<Legacy>>,
    },
    Table(Arc<Table>),
    /// It has a device that replaces a deleted one.
    Device,
    /// It has an accepted TCP connection.
    Connection,
    Probe(Vec<MachineId>),
    /// Asks for [`Notice::Legacy`]. The process works on until it is killed.
    HandOver,
}

/// A message from the process.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Notice {
    /// The first message of a session. `setup` is absent before [`Command::Start`].
    Hello { version: u32, program: String, setup: Option<Setup> },
    /// The second message of a started process. It is repeated after each change.
    State(State),
    /// It comes at least every second, which shows that the process works.
    Report(Report),
    /// It has the UDP socket, and the device if that exists.
    Legacy(Box<Legacy>),
}

/// The settings for which the descriptors were created.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub device: String,
    pub mac: Mac,
    pub listen: SocketAddr,
    #[serde(default)]
    pub mtu: Option<u32>,
    #[serde(default)]
    pub no_offload: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    pub announcement: Announcement,
    pub has_device: bool,
}

/// What a process leaves to its successor. It exists only in memory.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Legacy {
    pub secret: [u8; 32],
    pub learned: Learned,
    /// The remote addresses that expect another local address than the kernel would choose.
    pub sources: Vec<(SocketAddr, IpAddr)>,
    pub counters: Counters,
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use serde_json::{Value, json};

    use super::*;

    /// Whether `new` has everything that `old` has.
    fn extends(new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Object(_), Value::Object(old)) => old.iter().all(|(name, old)| extends(&new[name], old)),
            (Value::Array(_), Value::Array(old)) => old.iter().enumerate().all(|(at, old)| extends(&new[at], old)),
            _ => new == old,
        }
    }

    #[test]
    fn the_messages_of_version_1_keep_their_text() {
        let (id, mac, at) = ([7; 32], [2; 6], "[fd00::1]:7400");
        let peer = json!({"id": id, "key": id, "mac": mac, "is_encrypted": true, "addresses": [at], "observed": [at],
            "relays": [id], "is_reachable": true, "is_relay": true, "is_public": true});
        let table = json!({"me": id, "addresses": [at], "is_relay": true, "task_ranges": [["10.208.0.0", 12]], "peers": [peer]});
        let commands = json!([{"table": table}, "device", "connection", {"probe": [id]}, "hand_over"]);
        let traffic = json!({"packets": 1, "bytes": 2});
        let counters = json!({"sent": traffic, "received": traffic, "relayed": traffic, "dropped": {"forged": 3}});
        let path =
            json!({"peer": id, "is_answering": true, "relay": id, "address": at, "is_tcp": true, "round_trip_us": 4});
        let learned = json!({"published": {"relays": [5], "observed": [at]}, "sessions": [[5, at]]});
        let notices = json!([
            {"hello": {"version": 1, "program": "1-2", "setup": {"device": "t", "mac": mac, "listen": at}}},
            {"state": {"announcement": {"key": id, "port": 7400, "observed": [at], "relays": [id]}, "has_device": true}},
            {"report": {"paths": [path], "counters": counters}},
            {"legacy": {"secret": id, "learned": learned, "sources": [[at, "fd00::2"]], "counters": counters}},
        ]);
        assert!(extends(&json!(Vec::<Command>::deserialize(&commands).unwrap()), &commands));
        assert!(extends(&json!(Vec::<Notice>::deserialize(&notices).unwrap()), &notices));
    }

    #[test]
    fn unknown_messages_and_fields_are_skipped_and_descriptors_stay_with_their_message() {
        let (mut one, other) = UnixStream::pair().unwrap();
        [&one, &other].map(|end| end.set_nonblocking(true)).into_iter().for_each(Result::unwrap);
        let descriptors = |count| (0..count).map(|_| other.try_clone().unwrap().into()).collect();
        let (mut outbox, mut inbox) = (framing::Outbox::default(), Inbox::default());
        outbox.push(&json!({"later": "x".repeat(1 << 20)}), descriptors(2));
        outbox.push(&json!({"table": {"is_relay": true, "later": 1}}), descriptors(1));
        let received = std::iter::repeat_n((), 1_000).find_map(|()| {
            let _ = outbox.flush(&one);
            inbox.pull_json(&other).ok()
        });
        assert!(
            matches!(received, Some((Command::Table(table), descriptors)) if table.is_relay && descriptors.len() == 1)
        );
        one.write_all(&[0xff; 4]).unwrap();
        assert!(inbox.pull_json::<Value>(&other).unwrap_err().to_string().contains("too long"));
    }
}
