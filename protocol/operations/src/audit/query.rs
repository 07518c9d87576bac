//! Filters entries, and merges those of several files and machines.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;

use super::{AuditEntry, AuditResult};

const LIMIT_DEFAULT: usize = 100;
/// The maximum number of entries in a response.
pub const LIMIT_MAX: usize = 1_000;
/// What precedes the ID in a stored line.
const LINE_START: &str = "{\"id\":\"";

/// The query of `GET /v1/audit`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AuditQuery {
    /// Only entries that began at or after this time, in ms since the Unix epoch.
    pub since: Option<u64>,
    /// Only entries that began before this time, in ms since the Unix epoch.
    pub until: Option<u64>,
    /// Only entries before the one with this ID. The first entry of a response leads to the page before it.
    pub before: Option<String>,
    pub user: Option<String>,
    pub app: Option<String>,
    /// An action, or some of its words, such as `exec` or `volumes.backups`.
    pub action: Option<String>,
    /// Any result but `started`.
    pub result: Option<AuditResult>,
    /// The number of entries: 100 by default, and at most 1,000.
    pub limit: Option<usize>,
    /// Gives a cluster administrator the entries of all namespaces and of the cluster, although `namespace` is set.
    pub all: bool,
}

impl AuditQuery {
    /// Returns the invalid parameter and an error message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        if self.limit.is_some_and(|limit| !(1..=LIMIT_MAX).contains(&limit)) {
            return Some(("limit", format!("the limit must be between 1 and {LIMIT_MAX}")));
        }
        // An outdated copy of any long request would match.
        (self.result == Some(AuditResult::Started)).then(|| ("result", "`started` is not a final result".into()))
    }

    /// The parameters of a request.
    pub fn pairs(&self) -> Vec<(&'static str, String)> {
        let pairs = [
            ("since", self.since.map(|ms| ms.to_string())),
            ("until", self.until.map(|ms| ms.to_string())),
            ("before", self.before.clone()),
            ("user", self.user.clone()),
            ("app", self.app.clone()),
            ("action", self.action.clone()),
            ("result", self.result.map(|result| result.word().into())),
            ("limit", self.limit.map(|limit| limit.to_string())),
            ("all", self.all.then(|| "true".into())),
        ];
        pairs.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

/// The text that separates the IDs before a time from the others. An ID is a UUID of version 7.
fn first_id(ms: u64) -> String {
    format!("{:012x}", ms.min((1 << 48) - 1))
}

/// Collects the newest entries that match a query, each in its newest version.
pub struct Selection {
    query: AuditQuery,
    /// The least ID that can still be selected, and the first that is too new.
    ids: (String, String),
    /// Text that the line of a matching entry contains.
    needles: Vec<String>,
    entries: BTreeMap<String, AuditEntry>,
}

impl Selection {
    /// Entries before `horizon` have expired.
    pub fn new(query: AuditQuery, horizon: u64) -> Self {
        let until = first_id(query.until.unwrap_or(u64::MAX));
        let end = query.before.clone().filter(|before| *before < until).unwrap_or(until);
        let ids = (first_id(query.since.unwrap_or(0).max(horizon)), end);
        let texts =
            [query.user.as_deref(), query.app.as_deref(), query.action.as_deref(), query.result.map(AuditResult::word)];
        let needles = texts.into_iter().flatten().filter(|text| !text.contains(['"', '\\'])).map(Into::into).collect();
        Self { query, ids, needles, entries: BTreeMap::new() }
    }

    /// Whether entries up to this time can still change the selection.
    pub fn wants(&self, newest: u64) -> bool {
        first_id(newest.saturating_add(1)) > self.ids.0
    }

    fn covers(&self, id: &str) -> bool {
        (self.ids.0.as_str()..self.ids.1.as_str()).contains(&id)
    }

    /// Offers a line of a file. It skips a damaged one, and parses only those that may match.
    pub fn offer_line(&mut self, line: &str) {
        let id = line.strip_prefix(LINE_START).and_then(|rest| rest.split_once('"')).map(|(id, _)| id);
        if id.is_some_and(|id| self.covers(id))
            && self.needles.iter().all(|needle| line.contains(needle.as_str()))
            && let Ok(entry) = serde_json::from_str(line)
        {
            self.offer(&entry);
        }
    }

    pub fn offer(&mut self, entry: &AuditEntry) {
        let AuditQuery { user, app, action, result, limit, .. } = &self.query;
        let is_match = self.covers(&entry.id)
            && (user.is_none() || *user == entry.user)
            && (app.is_none() || *app == entry.app)
            && action.as_ref().is_none_or(|words| format!(".{}.", entry.action).contains(&format!(".{words}.")))
            && result.is_none_or(|result| result == entry.result);
        if !is_match || self.entries.get(&entry.id).is_some_and(|known| known.version >= entry.version) {
            return;
        }
        self.entries.insert(entry.id.clone(), entry.clone());
        let limit = limit.unwrap_or(LIMIT_DEFAULT);
        if self.entries.len() > limit {
            self.entries.pop_first();
        }
        if let Some((oldest, _)) = self.entries.first_key_value().filter(|_| self.entries.len() == limit) {
            self.ids.0.clone_from(oldest);
        }
    }

    /// The selected entries, oldest first.
    pub fn into_entries(self) -> Vec<AuditEntry> {
        self.entries.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(ms: u64, user: &str, action: &str, version: u64) -> AuditEntry {
        let (id, user, action) = (format!("{}7000", first_id(ms)), Some(user.into()), action.into());
        AuditEntry { id, at: ms.to_string(), user, action, version, ..AuditEntry::default() }
    }

    fn select(query: AuditQuery, horizon: u64) -> Vec<String> {
        let mut selection = Selection::new(query, horizon);
        selection.offer_line("{\"id\":\"00000000001e7000\",\"at");
        for entry in [
            entry(30, "ada", "tasks.exec", 2),
            entry(20, "adam", "apps.scale", 1),
            entry(30, "ada", "tasks.exec", 1),
            entry(40, "bob", "tasks.execute", 1),
            entry(10, "ada", "apps.deploy", 1),
            entry(30, "ada", "tasks.exec", 3),
        ] {
            selection.offer_line(&serde_json::to_string(&entry).unwrap());
        }
        selection.into_entries().iter().map(|entry| format!("{}v{}", entry.at, entry.version)).collect()
    }

    #[test]
    fn the_newest_version_of_the_newest_matching_entries_is_selected() {
        let all = AuditQuery::default;
        assert_eq!(select(all(), 0), ["10v1", "20v1", "30v3", "40v1"]);
        assert_eq!(select(all(), 21), ["30v3", "40v1"]);
        assert_eq!(select(AuditQuery { limit: Some(2), ..all() }, 0), ["30v3", "40v1"]);
        assert_eq!(select(AuditQuery { since: Some(20), until: Some(40), ..all() }, 0), ["20v1", "30v3"]);
        assert_eq!(select(AuditQuery { before: Some(entry(30, "", "", 1).id), ..all() }, 0), ["10v1", "20v1"]);
        assert_eq!(select(AuditQuery { user: Some("ada".into()), ..all() }, 0), ["10v1", "30v3"]);
        assert_eq!(select(AuditQuery { action: Some("exec".into()), ..all() }, 0), ["30v3"]);
        assert!(select(AuditQuery { since: Some(u64::MAX), ..all() }, 0).is_empty());
    }

    #[test]
    fn a_full_selection_wants_no_older_files() {
        let mut selection = Selection::new(AuditQuery { limit: Some(1), ..AuditQuery::default() }, 0);
        selection.offer(&entry(30, "ada", "apps.scale", 1));
        assert_eq!([29, 30].map(|newest| selection.wants(newest)), [false, true]);
    }
}
