//! The crate's error: a kind that decides about the next attempt, and a message for the operator.

use std::fmt::Display;
use std::time::Duration;

/// The longest message, in characters. An authority's message can quote a response of the host that it validated.
const MESSAGE_MAX: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The authority did not respond, or reported a fault of its own. Another machine may succeed.
    Unreachable,
    /// The authority enforces a rate limit. See [`Error::retry_after`].
    RateLimited,
    /// The authority could not validate the host. It counts such failures against the account.
    Validation,
    /// The authority refuses the account or the host, or its response is not valid ACME.
    Refused,
    /// The challenge could not be published, so the authority has not tried to validate it.
    Publication,
    /// A host, certificate, key or setting is invalid.
    Invalid,
    /// The authority does not know the account. See [`Account::replacement`](crate::Account::replacement).
    UnknownAccount,
    /// The order will never yield a certificate.
    Abandoned,
}

/// The message is one line of bounded length, and never quotes a key.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Error {
    pub kind: ErrorKind,
    /// How long the authority wants the client to wait, at most a week.
    pub retry_after: Option<Duration>,
    message: String,
    is_passing: bool,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Display) -> Self {
        let printable = |character: char| if character.is_control() { ' ' } else { character };
        Self {
            kind,
            retry_after: None,
            message: message.to_string().chars().take(MESSAGE_MAX).map(printable).collect(),
            is_passing: matches!(kind, ErrorKind::Unreachable | ErrorKind::UnknownAccount),
        }
    }

    /// Whether the fault may be the authority's, so that the same request can succeed later.
    pub fn is_passing(&self) -> bool {
        self.is_passing
    }

    pub(crate) fn passing(self) -> Self {
        Self { is_passing: true, ..self }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn refused(message: impl Display) -> Self {
        Self::new(ErrorKind::Refused, message)
    }

    pub(crate) fn publication(message: impl Display) -> Self {
        Self::new(ErrorKind::Publication, message)
    }
}
