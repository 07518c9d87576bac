//! An entry in the making.

use std::sync::{Arc, Mutex, PoisonError};

use rialto_node_base::sys::process::wall_ms;
use rialto_operations::audit::{AuditEntry, AuditResult, Class, Lane, Recording, Scope};
use rialto_protocol::api::TaskRow;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::token::Authority;
use uuid::Uuid;

use super::Audit;
use super::facts::clean;

/// No further fact is added to a detail of this length.
const DETAIL_BYTES_MAX: usize = 1_024;

/// The entry of a request or of the daemon's own action. The default belongs to no entry and ignores everything.
///
/// No text may contain a secret.
#[derive(Clone, Default)]
pub struct Trail(Option<Arc<Mutex<Draft>>>);

pub struct Draft {
    audit: Arc<Audit>,
    id: Uuid,
    pub entry: AuditEntry,
    scope: Scope,
    pub recording: Recording,
    /// The namespace that the request names.
    pub named: Option<String>,
    /// Where the earlier versions went.
    lane: Option<Lane>,
    /// Whether a session will tell the result.
    pub is_watched: bool,
}

impl Trail {
    pub fn new(audit: Arc<Audit>, action: String, address: String, recording: Recording) -> Self {
        let mut entry = AuditEntry::default();
        (entry.action, entry.address, entry.count) = (action, address, 1);
        let (id, scope) = (Uuid::now_v7(), Scope::default());
        let draft = Draft { audit, id, entry, scope, recording, named: None, lane: None, is_watched: false };
        Self(Some(Arc::new(Mutex::new(draft))))
    }

    /// The trail in a request's extensions.
    pub fn of(extensions: &axum::http::Extensions) -> Self {
        extensions.get::<Self>().cloned().unwrap_or_default()
    }

    /// Uses the draft, unless it is finished.
    pub fn with<T>(&self, work: impl FnOnce(&mut Draft) -> T) -> Option<T> {
        let mut draft = self.0.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner);
        (draft.entry.result == AuditResult::Started).then(|| work(&mut draft))
    }

    fn edit(&self, change: impl FnOnce(&mut Draft)) -> &Self {
        self.with(change);
        self
    }

    /// Names a user whom the handler has authenticated. The request is then recorded even if it only reads.
    pub fn user(&self, user: &str) -> &Self {
        self.edit(|draft| (draft.entry.user, draft.recording) = (Some(clean(user)), Recording::Each))
    }

    /// Selects the namespace whose administrators see the entry. An empty name stands for the cluster.
    pub fn namespace(&self, namespace: &str) -> &Self {
        self.edit(|draft| {
            if draft.scope.0.as_ref().is_none_or(|(name, _)| name != namespace) {
                draft.scope = draft.audit.scope(namespace);
            }
        })
    }

    pub fn app(&self, app: &str) -> &Self {
        self.edit(|draft| draft.entry.app = Some(clean(app)))
    }

    /// Names the object, and with it the app if the name contains one.
    pub fn target(&self, target: &str) -> &Self {
        self.edit(|Draft { entry, .. }| {
            entry.target = clean(target);
            let app = match entry.action.split('.').next() {
                Some("apps" | "runs" | "frameworks" | "sources" | "tasks") => entry.target.split(['.', ' ']).next(),
                Some("volumes" | "secrets") => entry.target.split_once('/').map(|(app, _)| app),
                _ => None,
            };
            entry.app = app.filter(|app| !app.is_empty()).map(Into::into).or(entry.app.take());
        })
    }

    /// Names the task that the target of a request about a task stands for.
    pub fn task(&self, row: &TaskRow) -> &Self {
        if self.with(|draft| draft.entry.action.starts_with("tasks.")) == Some(true) {
            self.target(&row.task).app(&row.app);
            if let Some(machine) = &row.machine {
                self.detail(&format!("on {machine}"));
            }
        }
        self
    }

    /// Adds a fact.
    pub fn detail(&self, fact: &str) -> &Self {
        self.edit(|Draft { entry, .. }| {
            if entry.detail.len() < DETAIL_BYTES_MAX {
                entry.detail += if entry.detail.is_empty() { "" } else { ", " };
                entry.detail += &clean(fact);
            }
        })
    }

    /// Names the holder of a genuine credential. A refusal belongs to the holder's own namespace, never to another.
    pub fn authenticate(&self, authority: &Authority) {
        self.edit(|draft| {
            draft.entry.user = Some(clean(authority.user()));
            match authority {
                Authority::Token(grant) => {
                    let own = |name: &str| grant.namespaces.get_key_value(name);
                    let selected = draft.named.as_deref().and_then(own).or(own(NAMESPACE));
                    let selected = selected.or(grant.namespaces.first_key_value());
                    draft.scope = Scope(selected.map(|(name, incarnation)| (name.clone(), *incarnation)));
                    draft.entry.token = Some(grant.id.hex());
                }
                Authority::Task(scope) => draft.scope = draft.audit.scope(&scope.namespace),
                _ => {}
            }
        });
    }

    /// Records that the action has started, so that a crash cannot hide it.
    pub fn save(&self) {
        self.edit(|draft| {
            if draft.recording == Recording::Each && draft.entry.user.is_some() {
                draft.record();
            }
        });
    }

    /// Records the result. The entry cannot change afterwards.
    pub fn finish(&self, is_ok: bool) {
        self.end(if is_ok { AuditResult::Ok } else { AuditResult::Failed });
    }

    pub fn end(&self, result: AuditResult) {
        self.edit(|draft| {
            draft.entry.result = result;
            if draft.recording != Recording::Never || result == AuditResult::Refused {
                draft.record();
            }
        });
    }
}

impl Draft {
    fn record(&mut self) {
        let (now, entry) = (wall_ms(), &mut self.entry);
        entry.version += 1;
        let namespace = self.scope.0.as_ref().map(|(name, _)| name.clone());
        if let Some(lane) = &mut self.lane {
            if namespace != entry.namespace {
                // The handler has learned the namespace only after the first version.
                (entry.namespace, lane.scope) = (namespace, self.scope.clone());
            }
            entry.until = (entry.result != AuditResult::Started).then(|| rfc3339(now));
            self.audit.journal().requeue(lane.clone(), entry.clone());
        } else {
            // The first 48 bits are the time.
            (entry.id, entry.at) = (self.id.simple().to_string(), rfc3339((self.id.as_u128() >> 80) as u64));
            entry.machine.clone_from(&self.audit.machine);
            entry.namespace = namespace;
            let is_routine = self.recording == Recording::Summary;
            self.lane = self.audit.journal().add(self.scope.clone(), entry.clone(), is_routine, now);
        }
        self.audit.recorded.notify_one();
        // The allowance of this class bounds the peer's log too.
        if entry.result != AuditResult::Started && self.lane.as_ref().is_some_and(|lane| lane.class == Class::Changes) {
            let AuditEntry { user, address, namespace, action, target: object, detail, result, .. } = &*entry;
            let (user, namespace, result) = (user.as_deref(), namespace.as_deref(), result.word());
            tracing::info!(user, address, namespace, action, object, result, detail, "audit");
        }
    }
}

/// Ends an entry as disconnected if it is dropped before the result is known.
#[doc(hidden)]
pub struct Unfinished(pub Trail);

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.0.end(AuditResult::Disconnected);
    }
}
