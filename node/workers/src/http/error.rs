//! The API's error type and its conversion to an HTTP response.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use rialto_node_backups::restic::{self, Cause};
use rialto_protocol::api::{ErrorBody, ErrorCode};
use rialto_protocol::effect::RequestError;
use rialto_protocol::framework::Refusal;
use rialto_protocol::view::explain::NoVolume;
use rialto_protocol::view::{LookupError, TokenFault};

/// The maximum length of an error's message, hint and place, in characters. They may quote the request.
const TEXT_CHARS_MAX: usize = 4_096;

/// Removes the middle of a text that is too long.
fn shortened(text: String) -> String {
    if text.chars().nth(TEXT_CHARS_MAX).is_none() {
        return text;
    }
    let starts = || text.char_indices().map(|(at, _)| at);
    let (head, tail) = (starts().nth(TEXT_CHARS_MAX / 2), starts().nth_back(TEXT_CHARS_MAX / 2 - 2));
    format!("{}…{}", &text[..head.unwrap_or_default()], &text[tail.unwrap_or_default()..])
}

/// An API error: an [`ErrorBody`] with an HTTP status.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    body: Box<ErrorBody>,
    status: StatusCode,
    /// Whether the same peer will accept the request in a moment.
    is_brief: bool,
}

impl Problem {
    /// Creates an error with the default HTTP status of `code`.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        let status = StatusCode::from_u16(code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let body = Box::new(ErrorBody { code, message: shortened(message.into()), hint: None, place: None });
        Self { body, status, is_brief: false }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Invalid, message)
    }

    pub fn not_found(what: impl std::fmt::Display) -> Self {
        Self::new(ErrorCode::NotFound, format!("{what} not found"))
    }

    /// Creates the error for a machine that cannot be reached.
    pub fn unreachable(machine: &str, message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Unreachable, message).at(machine)
    }

    /// Creates the error for a request that arrives while the peer shuts down.
    pub fn going_down() -> Self {
        Self::new(ErrorCode::Busy, "this peer is shutting down").hint("try another peer")
    }

    /// Sets the suggested next step.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.body.hint = Some(shortened(hint.into()));
        self
    }

    /// Sets the field, line or machine that caused the error.
    pub fn at(mut self, place: impl Into<String>) -> Self {
        self.body.place = Some(shortened(place.into()));
        self
    }

    /// Overrides the default HTTP status.
    pub fn with_status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    pub fn status(&self) -> StatusCode {
        self.status
    }

    pub fn body(&self) -> &ErrorBody {
        &self.body
    }

    pub fn into_body(self) -> ErrorBody {
        *self.body
    }
}

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        let code = match error {
            RequestError::NotFound(_) => ErrorCode::NotFound,
            RequestError::Invalid(_) => ErrorCode::Invalid,
            RequestError::Denied(_) => ErrorCode::Denied,
            RequestError::Busy => {
                let problem = Problem::new(ErrorCode::Busy, error.to_string());
                return Self { is_brief: true, ..problem.hint("a peer limits how fast each namespace makes changes") };
            }
        };
        Problem::new(code, error.to_string())
    }
}

impl From<LookupError> for Problem {
    fn from(error: LookupError) -> Self {
        match &error {
            LookupError::Ambiguous { kind, .. } => {
                let next_step = format!("specify the {kind} by one of these ids");
                Problem::new(ErrorCode::Conflict, error.to_string()).at(*kind).hint(next_step)
            }
            LookupError::Missing { kind, .. } => Problem::new(ErrorCode::NotFound, error.to_string()).at(*kind),
            _ => Problem::invalid(error.to_string()),
        }
    }
}

impl From<TokenFault> for Problem {
    fn from(fault: TokenFault) -> Self {
        let hint = match fault {
            TokenFault::Invalid => "check that the token is complete and was created in this cluster",
            _ => "ask an administrator for a new token; with single sign-on, run `rialto context login`",
        };
        Problem::new(ErrorCode::Unauthorized, fault.to_string()).hint(hint)
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let problem = Problem::new(refusal.code(), refusal.to_string());
        match refusal {
            Refusal::StaleEpoch { .. } => problem.at("epoch"),
            Refusal::CursorTooOld | Refusal::CursorUnknown => problem.at("after"),
            _ => problem,
        }
    }
}

impl From<restic::Error> for Problem {
    fn from(error: restic::Error) -> Self {
        let code = match error.cause {
            Cause::NotInstalled => ErrorCode::NotSupported,
            Cause::InvalidSecret => ErrorCode::Invalid,
            Cause::WrongPassword | Cause::UnknownHostKey | Cause::Denied => ErrorCode::Denied,
            Cause::Unreachable => ErrorCode::Unreachable,
            Cause::NoRepository => ErrorCode::NotFound,
            Cause::Locked | Cause::Full => ErrorCode::Conflict,
            _ => ErrorCode::Internal,
        };
        Problem::new(code, error.message)
    }
}

impl From<NoVolume> for Problem {
    fn from(none: NoVolume) -> Self {
        let (message, next_step) = (none.to_string(), none.way_out());
        let problem = match none {
            NoVolume::Several { .. } => Problem::new(ErrorCode::Conflict, message),
            NoVolume::Missing(name) => Problem::not_found(format!("volume {name}")),
            NoVolume::GivenUp { .. } => Problem::new(ErrorCode::NotFound, message),
        };
        problem.at("volume").hint(next_step)
    }
}

impl From<ErrorBody> for Problem {
    fn from(body: ErrorBody) -> Self {
        let status = StatusCode::from_u16(body.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self { body: Box::new(body), status, is_brief: false }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(&*self.body)).into_response();
        if self.body.code == ErrorCode::Unauthorized {
            let challenge = axum::http::HeaderValue::from_static("Bearer");
            response.headers_mut().insert(axum::http::header::WWW_AUTHENTICATE, challenge);
        }
        if self.is_brief {
            response.headers_mut().insert(axum::http::header::RETRY_AFTER, axum::http::HeaderValue::from_static("1"));
        }
        // The audit log reads the reason for a refusal.
        response.extensions_mut().insert(self);
        response
    }
}

/// The message of an error with its hint.
pub fn sentence(problem: &Problem) -> String {
    let body = problem.body();
    body.hint.as_ref().map_or(body.message.clone(), |hint| format!("{}; {hint}", body.message))
}
