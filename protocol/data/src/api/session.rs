//! The framing of container sessions (`exec`, `attach` and `cp`), between a client and a process on the container's
//! machine.
//!
//! An HTTP request upgrades the connection to [`UPGRADE`]. Peers in between only forward bytes. The first frame is the
//! client's [`Frame::Open`], and the last is [`Frame::Ended`] or [`Frame::Failed`]. A frame consists of its kind (one
//! byte), its payload length (four bytes, little-endian) and its payload.

use serde::{Deserialize, Serialize};

use crate::api::ErrorCode;

/// The protocol name in the HTTP `Upgrade` header.
pub const UPGRADE: &str = "rialto-session";
/// The maximum payload size of a frame.
pub const FRAME_BYTES_MAX: usize = 64 << 10;
const HEAD: usize = 5;

/// A message of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The client's request. It is the first frame.
    Open(Open),
    /// Standard input or archive data.
    Input(Vec<u8>),
    /// The end of the input.
    InputEnd,
    /// The terminal was resized.
    Resize(Size),
    /// A signal number for the process.
    Signal(u8),
    /// Standard output, archive data, or all output of a terminal.
    Output(Vec<u8>),
    /// Standard error.
    ErrorOutput(Vec<u8>),
    /// The exit code, or 128 + n after signal n. A copy ends with 0.
    Ended(i32),
    /// The request failed.
    Failed(Failed),
}

/// The purpose of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Open {
    /// Run another process in the container.
    Exec(Exec),
    /// Attach to the streams of the container's main process.
    Attach {
        /// Whether to forward input too.
        input: bool,
        #[serde(default)]
        size: Option<Size>,
    },
    /// Read a path as a tar archive.
    Read { path: String },
    /// Extract a tar archive into the directory at a path.
    Write {
        path: String,
        /// Keep the archive's owners and times instead of creating the files as root.
        #[serde(default)]
        kept: bool,
    },
}

/// A process to run in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Exec {
    pub command: Vec<String>,
    /// Variables as `NAME=VALUE`, in addition to the container's.
    pub environment: Vec<String>,
    /// Overrides the container's user.
    pub user: Option<String>,
    /// Overrides the container's working directory.
    pub working_dir: Option<String>,
    /// Allocate a terminal of this size.
    pub terminal: Option<Size>,
    /// Whether the client sends input.
    pub input: bool,
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub columns: u16,
    pub rows: u16,
}

/// The reason why a session failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    pub code: ErrorCode,
    pub message: String,
}

impl Frame {
    /// Encodes the frame. A payload above [`FRAME_BYTES_MAX`] is truncated, so callers must split their data.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, payload): (u8, Vec<u8>) = match self {
            Frame::Open(open) => (1, json(open)),
            Frame::Input(bytes) => (2, bytes.clone()),
            Frame::InputEnd => (3, Vec::new()),
            Frame::Resize(size) => (4, [size.columns.to_le_bytes(), size.rows.to_le_bytes()].concat()),
            Frame::Signal(number) => (5, vec![*number]),
            Frame::Output(bytes) => (6, bytes.clone()),
            Frame::ErrorOutput(bytes) => (7, bytes.clone()),
            Frame::Ended(code) => (8, code.to_le_bytes().to_vec()),
            Frame::Failed(failed) => (9, json(failed)),
        };
        let payload = &payload[..payload.len().min(FRAME_BYTES_MAX)];
        let mut bytes = Vec::with_capacity(HEAD + payload.len());
        bytes.push(kind);
        bytes.extend((payload.len() as u32).to_le_bytes());
        bytes.extend(payload);
        bytes
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    // These types contain only strings, numbers and lists, so encoding cannot fail.
    serde_json::to_vec(value).unwrap_or_default()
}

/// An error in decoding a frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("a frame of {0} bytes is too long")]
    TooLong(usize),
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    #[error("cannot parse a frame of kind {0}")]
    Unreadable(u8),
}

/// An incremental frame decoder.
#[derive(Debug, Default)]
pub struct Decoder {
    bytes: Vec<u8>,
    at: usize,
}

impl Decoder {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.drain(..self.at);
        self.at = 0;
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next complete frame, if there is one.
    ///
    /// # Errors
    ///
    /// Fails on an invalid frame. The stream cannot be decoded any further.
    pub fn pull(&mut self) -> Result<Option<Frame>, SessionError> {
        let rest = &self.bytes[self.at..];
        let Some((head, rest)) = rest.split_first_chunk::<HEAD>() else { return Ok(None) };
        let (kind, length) = (head[0], u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize);
        if length > FRAME_BYTES_MAX {
            return Err(SessionError::TooLong(length));
        }
        let Some(payload) = rest.get(..length) else { return Ok(None) };
        let unreadable = SessionError::Unreadable(kind);
        let frame = match (kind, payload) {
            (1, json) => Frame::Open(serde_json::from_slice(json).map_err(|_| unreadable)?),
            (2, bytes) => Frame::Input(bytes.to_vec()),
            (3, _) => Frame::InputEnd,
            (4, &[a, b, c, d]) => {
                Frame::Resize(Size { columns: u16::from_le_bytes([a, b]), rows: u16::from_le_bytes([c, d]) })
            }
            (5, &[number]) => Frame::Signal(number),
            (6, bytes) => Frame::Output(bytes.to_vec()),
            (7, bytes) => Frame::ErrorOutput(bytes.to_vec()),
            (8, &[a, b, c, d]) => Frame::Ended(i32::from_le_bytes([a, b, c, d])),
            (9, json) => Frame::Failed(serde_json::from_slice(json).map_err(|_| unreadable)?),
            (4 | 5 | 8, _) => return Err(unreadable),
            (other, _) => return Err(SessionError::UnknownKind(other)),
        };
        self.at += HEAD + length;
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_for_any_chunk_size() {
        let exec =
            Exec { command: vec!["sh".into()], terminal: Some(Size { columns: 80, rows: 24 }), ..Exec::default() };
        let frames = [
            Frame::Open(Open::Exec(exec)),
            Frame::Open(Open::Attach { input: true, size: None }),
            Frame::Input(b"ls\n".to_vec()),
            Frame::InputEnd,
            Frame::Resize(Size { columns: 300, rows: 1 }),
            Frame::Signal(2),
            Frame::Output(vec![0; FRAME_BYTES_MAX]),
            Frame::ErrorOutput(Vec::new()),
            Frame::Failed(Failed { code: ErrorCode::NotFound, message: "é".into() }),
            Frame::Ended(-1),
        ];
        let bytes: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
        for step in [1, 7, 4096, bytes.len()] {
            let mut decoder = Decoder::default();
            let mut read = Vec::new();
            for piece in bytes.chunks(step) {
                decoder.push(piece);
                while let Some(frame) = decoder.pull().unwrap() {
                    read.push(frame);
                }
            }
            assert_eq!(read, frames, "{step}");
        }
    }

    #[test]
    fn invalid_frames_are_rejected() {
        for bytes in [&[99, 0, 0, 0, 0][..], &[2, 0, 0, 0, 9], &[4, 1, 0, 0, 0, 1], &[1, 1, 0, 0, 0, b'{']] {
            let mut decoder = Decoder::default();
            decoder.push(bytes);
            assert!(decoder.pull().is_err(), "{bytes:?}");
        }
    }
}
