//! Records the incarnation of its namespace in each change.
//!
//! The history of a removed app outlives its namespace. A later namespace of the same name sees only its own changes.

use serde::Deserialize;

use crate::base::codec::decode;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::ledger::change::with_field;

/// The field of a change record that holds the incarnation. It is absent for the first one.
const FIELD: &str = "incarnation";

#[derive(Deserialize)]
struct Recorded {
    #[serde(default)]
    incarnation: u32,
}

/// Adds the incarnation of an app's namespace to the value of a change record.
pub(super) fn with_incarnation(env: &Env, app: &AppId, value: Vec<u8>) -> Vec<u8> {
    match env.state.incarnation(&app.namespace) {
        0 => value,
        incarnation => with_field(value, FIELD, &incarnation),
    }
}

/// Whether an app is a remnant of an earlier namespace with the same name. An app that exists or runs never is.
pub(crate) fn is_inherited(env: &Env, app: &AppId) -> bool {
    let incarnation = env.state.incarnation(&app.namespace);
    let exists = || env.state.documents().get(app).is_some_and(|document| !document.deleted);
    if incarnation == 0 || exists() || env.state.may_run(app) {
        return false;
    }
    let mut records = env.state.index().changes_of(app).filter_map(|(owner, key)| env.applied_record(owner, key));
    !records.any(|(_, value)| decode::<Recorded>(value).is_ok_and(|recorded| recorded.incarnation >= incarnation))
}
