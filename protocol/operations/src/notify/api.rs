//! The types of the routes under `/v1/notifications`.

use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::setting::{CLUSTER, Setting};
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::journal::Journal;
use super::{NotifyEvent, Target};

/// The kind of service that receives a target's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NotifyKind {
    Webhook,
    Slack,
    Discord,
    Ntfy,
    Smtp,
}

impl NotifyKind {
    pub fn word(self) -> &'static str {
        match self {
            Self::Webhook => "webhook",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Ntfy => "ntfy",
            Self::Smtp => "smtp",
        }
    }
}

/// A target to add. It is stored as a secret, and no response repeats its URL or its password.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct NotifyBody {
    pub name: String,
    pub kind: NotifyKind,
    /// For mail, `smtp://HOST[:PORT]` with STARTTLS, `smtps://…` with TLS, or `smtp+plain://…` without encryption.
    pub url: String,
    /// The user of the mail server, or of HTTP's basic authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Without a user, it is sent as a bearer token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The sender of a mail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The recipients of a mail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
    /// The host name in the greeting to a mail server. The default is the sender's domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub helo: Option<String>,
    /// Further certificate authorities to trust, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Makes a webhook a heartbeat: it gets a `GET` at this interval in ms, and no incidents. From 5 s to a day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
    /// Whether it may replace a target of the same name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
}

impl NotifyBody {
    pub fn new(name: impl Into<String>, kind: NotifyKind, url: impl Into<String>) -> Self {
        let (name, url) = (name.into(), url.into());
        Self {
            name,
            kind,
            url,
            user: None,
            password: None,
            from: None,
            to: Vec::new(),
            helo: None,
            ca: None,
            heartbeat_ms: None,
            replace: false,
        }
    }
}

/// The response of `GET /v1/notifications`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct NotifyTargets {
    pub targets: Vec<NotifyRow>,
}

/// A target of notifications, and the state of its deliveries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct NotifyRow {
    pub name: String,
    /// `null` for a target of the whole cluster.
    pub namespace: Option<String>,
    pub kind: NotifyKind,
    /// The server's host, and the recipients of a mail.
    pub destination: String,
    /// The interval of a heartbeat, in ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
    pub added_by: String,
    /// The machine that sends its messages now.
    pub sender: Option<String>,
    /// The time of the last attempt to deliver a message, in RFC 3339. Tests do not count.
    pub attempted_at: Option<String>,
    /// Why that attempt failed, or which recipients it missed.
    pub error: Option<String>,
    /// The number of events that wait for their delivery.
    pub waiting: u32,
    /// The latest event of each open incident.
    pub incidents: Vec<NotifyEvent>,
}

impl NotifyRow {
    /// The row of a target.
    pub fn of(view: &View<'_>, target: Setting<Target>) -> Self {
        let mut journal = Journal::new(&target.value.secret);
        view.reports_of::<Journal>(&target.scope, &target.name).iter().for_each(|one| journal.merge(&one.value));
        let open = journal.entries.iter().filter(|(_, entry)| entry.is_open);
        Self {
            namespace: Some(target.scope).filter(|scope| scope != CLUSTER),
            name: target.name,
            kind: target.value.kind,
            destination: target.value.destination,
            heartbeat_ms: target.value.heartbeat_ms,
            added_by: target.user,
            sender: view.worker_for(&journal.work()).map(|peer| view.name_of(&peer)),
            attempted_at: (journal.last.number > 0).then(|| rfc3339(journal.last.at)),
            error: journal.last.error.clone(),
            waiting: journal.entries.values().filter(|entry| !entry.is_sent).count() as u32,
            incidents: open.filter_map(|(key, entry)| journal.event(*key, entry)).collect(),
        }
    }
}

/// The targets of the scopes that `is_meant` selects. Those of the cluster come first.
pub fn rows(view: &View<'_>, is_meant: impl Fn(&str) -> bool) -> NotifyTargets {
    let mut targets = view.settings::<Target>();
    targets.retain(|target| is_meant(&target.scope));
    targets.sort_by(|one, other| (&one.scope, &one.name).cmp(&(&other.scope, &other.name)));
    NotifyTargets { targets: targets.into_iter().map(|target| NotifyRow::of(view, target)).collect() }
}
