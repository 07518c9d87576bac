//! The control protocol between the daemon and a copy's process, over a Unix socket.
//!
//! A message is its length in four big-endian bytes, and then CBOR with named fields. Each connection begins with one
//! [`Request`].
//!
//! A process outlives upgrades, so a newer daemon talks to older processes. A process refuses a request that it does not
//! know and changes nothing. Both sides ignore unknown fields.

use std::io;

use rialto_data::base::codec;
use rialto_data::base::ids::PeerId;
use rialto_data::model::copies::{CopyOrder, CopyReport};
use rialto_data::model::register::{RegisterReply, RegisterRequest};
use rialto_node_process::framing;
use rialto_node_process::launch::Program;
use serde::{Deserialize, Serialize};

/// The newest version of this protocol.
pub(crate) const VERSION: u32 = 1;
/// The exit code of a process whose files are missing.
pub(crate) const EXIT_MISSING: i32 = 3;
/// The exit code of a process that has no space to create its files.
pub(crate) const EXIT_FULL: i32 = 4;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Replaces the daemon's session, which carries [`Command`]s and [`Notice`]s.
    Watch {
        version: u32,
    },
    /// Carries the socket of a connection from another copy as ancillary data. It gets no response.
    Link {
        from: PeerId,
    },
    /// Waits until the volume is mounted. A cgroup is that of a starting task.
    Attach {
        cgroup: Option<String>,
        /// The size in the daemon's last order, which this request can overtake.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        size: Option<u64>,
    },
    Snapshot {
        label: String,
    },
    DeleteSnapshot {
        id: u64,
    },
    /// The mount lasts until the connection closes.
    MountSnapshot {
        id: u64,
    },
    /// Gives the volume the content of a snapshot. It refuses while anything uses the volume.
    Revert {
        id: u64,
    },
    /// Ends the process. With `if_unused`, it refuses while anything uses the volume; otherwise it kills the tasks.
    Exit {
        if_unused: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Response {
    Done,
    Snapshot {
        id: u64,
    },
    /// `name` is that of the mount point in the copy's directory `mounts`.
    Mounted {
        name: String,
    },
    Refused {
        reason: String,
        is_busy: bool,
    },
}

impl Response {
    pub fn refusal(error: &io::Error) -> Self {
        Self::Refused { reason: error.to_string(), is_busy: error.kind() == io::ErrorKind::ResourceBusy }
    }

    pub fn into_result(self) -> io::Result<Self> {
        match self {
            Self::Refused { reason, is_busy: true } => Err(io::Error::new(io::ErrorKind::ResourceBusy, reason)),
            Self::Refused { reason, .. } => Err(io::Error::other(reason)),
            response => Ok(response),
        }
    }
}

/// A message from the daemon in a session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    Order(Box<CopyOrder>),
    /// Without a reply, the outcome is unknown.
    Register {
        id: u64,
        reply: Option<RegisterReply>,
    },
}

/// A message from the process in a session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Notice {
    /// The first message. Both sides use `version`, which is the lower of theirs.
    Hello {
        version: u32,
        program: Program,
    },
    /// The daemon adds the port to its contact.
    Report(Box<CopyReport>),
    Register {
        id: u64,
        request: RegisterRequest,
    },
    Log {
        is_warning: bool,
        text: String,
    },
    /// A task of the volume starts on the primary, so this is the time to replace an outdated process.
    TaskStarts,
}

pub(crate) type Inbox = framing::Inbox<{ codec::MESSAGE_BYTES_MAX }>;

pub(crate) fn encode(message: &impl Serialize) -> Vec<u8> {
    framing::frame(&codec::encode(message))
}

#[cfg(test)]
mod tests {
    use rialto_data::base::ids::VolumeId;
    use rialto_data::model::register::Operation;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn read<T: DeserializeOwned>(message: &impl Serialize) -> Option<T> {
        codec::decode(&encode(message)[framing::PREFIX..]).ok()
    }

    /// Running processes of released versions send and expect these messages.
    #[test]
    fn the_messages_of_version_1_keep_their_meaning() {
        let requests = [
            (json!({"watch": {"version": 1}}), Request::Watch { version: 1 }),
            (json!({"attach": {"cgroup": "a/b"}}), Request::Attach { cgroup: Some("a/b".into()), size: None }),
            (json!({"snapshot": {"label": "x"}}), Request::Snapshot { label: "x".into() }),
            (json!({"delete_snapshot": {"id": 2}}), Request::DeleteSnapshot { id: 2 }),
            (json!({"mount_snapshot": {"id": 2}}), Request::MountSnapshot { id: 2 }),
            (json!({"exit": {"if_unused": true}}), Request::Exit { if_unused: true }),
        ];
        for (value, request) in requests {
            assert_eq!(read::<Value>(&request), Some(value));
        }
        let hello = json!({"hello": {"version": 1, "program": {"device": 0, "inode": 0}, "later": 1}});
        let notices = [
            (hello, Notice::Hello { version: 1, program: Program::default() }),
            (json!({"report": {}}), Notice::Report(Box::default())),
            (json!({"log": {"is_warning": true, "text": "x"}}), Notice::Log { is_warning: true, text: "x".into() }),
            (json!("task_starts"), Notice::TaskStarts),
        ];
        for (value, notice) in notices {
            assert_eq!(read(&value), Some(notice));
        }
        assert_eq!(read::<Request>(&json!({"later": {}})), None);
        let register = Notice::Register { id: 1, request: RegisterRequest::new(VolumeId([0; 16]), Operation::Read) };
        assert_eq!(read(&register), Some(register));
    }
}
