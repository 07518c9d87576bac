//! The errors of API calls.

use std::fmt;

use rialto_protocol::api::{ErrorBody, ErrorCode};

/// A failed attempt to connect to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tried {
    pub endpoint: String,
    pub why: String,
    /// Whether the connection failed for lack of permission. Over SSH, any cause that only the user can remove counts.
    pub forbidden: bool,
}

impl fmt::Display for Tried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.why)
    }
}

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// No peer accepted a connection, so nothing was changed.
    #[error("no peer is reachable{}", list_attempts(.0))]
    NoPeer(Vec<Tried>),
    /// A peer returned an error response.
    #[error("{}", .0.message)]
    Refused(ErrorBody),
    /// The connection closed before the response was complete. The change may have been applied.
    #[error("lost the connection to {peer}: {why}")]
    BrokeOff { peer: String, why: String },
    /// The peer did not respond in time. The change may have been applied.
    #[error("{peer} did not respond within {seconds} s")]
    Silent { peer: String, seconds: u64 },
    /// The response could not be parsed. The server is not a peer, or runs an incompatible version.
    #[error("cannot parse the response from {peer}: {why}")]
    Unreadable { peer: String, why: String },
    /// The request could not be built or its body could not be read locally.
    #[error("cannot send the request: {0}")]
    Source(String),
}

impl Error {
    /// Returns the API error code if a peer returned an error response.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Error::Refused(body) => Some(body.code),
            _ => None,
        }
    }

    /// Returns whether the peer is too old to have the route.
    pub fn is_unknown_route(&self) -> bool {
        matches!(self, Error::Refused(body) if body.code == ErrorCode::NotFound && body.place.as_deref() == Some("path"))
    }
}

fn list_attempts(tried: &[Tried]) -> String {
    match tried {
        [] => String::new(),
        [one] => format!(": {one}"),
        many => many.iter().map(|tried| format!("\n  {tried}")).collect(),
    }
}
