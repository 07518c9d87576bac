//! The request and response types of the HTTP API under `/v1/`. Field names are a stable contract.
//!
//! [`plan`] compares two app specs, and [`credentials`] masks passwords in the result. [`session`] defines the frames of
//! `exec`, `attach` and `cp`.

mod advice;
mod apps;
mod backup;
mod certificates;
pub mod credentials;
mod dependents;
mod deploys;
mod drains;
mod drills;
mod files;
pub mod findings;
mod floating;
mod frameworks;
mod images;
mod invitations;
mod locks;
mod machine_pools;
mod machines;
mod mirrors;
mod namespaces;
mod overview;
mod paths;
pub mod plan;
mod probe;
mod results;
mod retry;
mod rights;
mod route_list;
mod runs;
mod schedules;
pub mod session;
pub mod spec_check;
mod tasks;
mod tls;
mod tokens;
mod typed;
mod usage;
mod volume_backups;
mod volume_moves;
mod volume_snapshots;
mod volumes;

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

pub use advice::*;
pub use apps::*;
pub use backup::*;
pub use certificates::*;
pub use dependents::*;
pub use deploys::*;
pub use drains::*;
pub use drills::*;
pub use files::*;
pub use floating::*;
pub use frameworks::*;
pub use images::*;
pub use invitations::*;
pub use locks::*;
pub use machine_pools::*;
pub use machines::*;
pub use mirrors::*;
pub use namespaces::*;
pub use overview::*;
pub use paths::*;
pub use probe::*;
pub use results::*;
pub use retry::*;
pub use rights::*;
pub use route_list::*;
pub use runs::*;
pub use schedules::*;
pub use tasks::*;
pub use tls::TlsInfo;
pub use tokens::*;
#[doc(hidden)]
pub use typed::HOLD_PREFIX;
pub use typed::{HoldWarning, TypedHistory, TypedRevision, TypedStatus};
pub use usage::*;
pub use volume_backups::*;
pub use volume_moves::*;
pub use volume_snapshots::*;
pub use volumes::*;

pub use crate::model::outcome::{ChangeState, ErrorCode};

/// The maximum number of objects that one message names.
const LISTED_MAX: usize = 20;

/// Joins names into a list for a message. A long list ends with the number of omitted names.
pub fn listed(names: impl IntoIterator<Item = String>) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(LISTED_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// The envelope of every response, which shows how current the data is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope<T> {
    /// The responding peer's wall clock, in ms since the Unix epoch.
    pub as_of: u64,
    /// The number of machines that the responding peer considers alive, including itself.
    pub members_seen: u32,
    #[serde(flatten)]
    pub data: T,
}

/// The schema refers to that of the data, so that each type is described once.
impl<T: JsonSchema> JsonSchema for Envelope<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("Envelope_{}", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let freshness = generator.subschema_for::<Freshness>();
        if T::schema_id() == <()>::schema_id() {
            return freshness;
        }
        json_schema!({ "allOf": [generator.subschema_for::<T>(), freshness] })
    }
}

/// The fields that show how current a response is.
#[derive(JsonSchema)]
#[allow(dead_code, reason = "it only describes the fields of an envelope")]
struct Freshness {
    /// The responding peer's wall clock, in ms since the Unix epoch.
    as_of: u64,
    /// The number of machines that the responding peer considers alive, including itself.
    members_seen: u32,
}

/// The body of every error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    pub code: ErrorCode,
    pub message: String,
    /// A suggested next step.
    #[serde(default)]
    pub hint: Option<String>,
    /// The location of the error: `file:line:column`, a field or a machine.
    #[serde(default, rename = "where")]
    pub place: Option<String>,
}

impl ErrorCode {
    /// The HTTP status code.
    pub fn status(self) -> u16 {
        match self {
            ErrorCode::Invalid => 400,
            ErrorCode::Unauthorized => 401,
            ErrorCode::Denied => 403,
            ErrorCode::NotFound => 404,
            ErrorCode::Conflict => 409,
            ErrorCode::Unplaceable => 422,
            ErrorCode::Busy => 429,
            ErrorCode::Internal => 500,
            ErrorCode::NotSupported => 501,
            ErrorCode::Unreachable => 502,
            ErrorCode::TimedOut => 504,
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use {
    BlobDownloader as BlobTurn, Envelope as Answer, ImageConfig as ImageSays, LockEntry as LockPlace,
    LockEntryBody as LockPlaceBody,
};
