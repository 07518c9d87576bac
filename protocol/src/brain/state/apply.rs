//! Applies records: decodes each kind, updates the index and the documents, and returns what changed.
//!
//! A value that cannot be decoded is reported, and the last good value stays in force.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::State;
use super::applied::Applied;
use crate::base::codec::decode;
use crate::base::ids::{AppId, KeyId, PeerId};
use crate::brain::context::Context;
use crate::effect::BadInput;
use crate::ledger::document::DocumentError;
use crate::ledger::index::namespaces::NamespaceRecord;
use crate::ledger::index::{DecodedValue, Stewardship};
use crate::ledger::record::{Kind, RecordKey, Stored};
use crate::ledger::verdict::VerdictRecord;
use crate::ledger::{ChangeValue, Document};
use crate::model::disk_use::DiskUse;
use crate::model::event_log::{EVENTS_MAX, LogName};
use crate::model::secret::{Seal, Secret};
use crate::wire::PROTOCOL_TRUST;

/// The settling period: how long a new steward waits if another may have placed the app, in ms. It is longer than a
/// reservation lasts.
pub(in crate::brain) const SETTLE_MS: u64 = 4_000;

/// The value of a record being applied: a deletion, bytes that this peer is about to write, or a stored record with its
/// cached decoding.
#[derive(Clone, Copy, Debug)]
pub(in crate::brain) enum Value<'a> {
    Gone,
    Own(&'a [u8]),
    Stored(&'a Stored),
}

impl<'a> Value<'a> {
    pub(super) fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Value::Gone => None,
            Value::Own(bytes) => Some(bytes),
            Value::Stored(stored) => stored.record.value.as_deref(),
        }
    }

    pub(super) fn reading(self, kind: Kind) -> DecodedValue {
        match self {
            Value::Gone => DecodedValue::Gone,
            Value::Own(bytes) => DecodedValue::of_value(kind, bytes),
            Value::Stored(stored) => stored.reading().clone(),
        }
    }

    /// The value of a record that this peer is about to write.
    pub fn own(value: &'a Option<Vec<u8>>) -> Self {
        value.as_deref().map_or(Value::Gone, Value::Own)
    }

    pub(super) fn stored(self) -> Option<&'a Stored> {
        if let Value::Stored(stored) = self { Some(stored) } else { None }
    }
}

/// The app that a change record's value belongs to.
pub(in crate::brain) fn app_of_change(value: &[u8]) -> Option<AppId> {
    decode::<ChangeValue>(value).ok().map(|change| change.app)
}

impl State {
    /// Whether a change obtained by anti-entropy is too recent to need a settling period. Any reaction to it by other
    /// peers is more recent still. The age is measured on the author's clock, because this peer's clock may be wrong.
    fn is_young(&self, cx: &Context, owner: &PeerId, value: Value<'_>) -> bool {
        let Value::Stored(stored) = value else { return false };
        let Some(clock_report) = self.index.vitals.get(owner) else { return false };
        clock_report.wall(cx.now().ms).saturating_sub(stored.record.stamp) < SETTLE_MS
    }

    /// Applies one record of an admitted owner. Returns `None` if nothing changed that anyone follows.
    pub(in crate::brain) fn apply(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &RecordKey,
        value: Value<'_>,
    ) -> Option<Applied> {
        let id = &*key.id;
        let bytes = value.bytes();

        match key.kind {
            Kind::MACHINE => self.read_machine(cx, owner, value),
            Kind::HARDWARE => Some(Applied::Hardware),
            Kind::LISTENERS => self.read_listeners(cx, owner, bytes),
            Kind::LACK => self.read_lack(cx, owner, id, bytes),
            Kind::PLACE => self.read_place(cx, owner, bytes),
            Kind::OVERFLOW => self.read_overflow(cx, owner, bytes),
            Kind::CLAIM => self.read_claim(cx, owner, id, value),
            Kind::BUNDLE => self.read_bundle(cx, owner, id, bytes),
            Kind::JOURNAL => self.read_segment(cx, owner, id, bytes),
            Kind::RECEIPT => self.read_receipt(cx, owner, id, bytes),
            Kind::VERDICT => read_verdict(cx, owner, bytes),
            Kind::FLOOR => self.read_floor(cx, owner, bytes),
            Kind::CONFINEMENT => self.read_confinement(cx, owner, bytes),
            Kind::CHANGE => self.read_change(cx, owner, key, value),
            Kind::EVICTION => self.read_eviction(cx, owner, id, bytes),
            Kind::STEWARDSHIP => self.read_stewardship(cx, owner, id, bytes),
            Kind::SLEEP => self.read_sleep(cx, owner, id, bytes),
            Kind::HOLD => self.read_hold(cx, owner, id, bytes),
            Kind::SUMMARY => self.read_summary(cx, owner, id, bytes),
            Kind::ADMISSION => self.read_admission(cx, owner, bytes),
            Kind::DEPARTURE => {
                self.read_kept_tokens(owner, id, bytes);
                self.read_departure(cx, owner, bytes)
            }
            Kind::INVITATION | Kind::REVOCATION | Kind::CUTOFF => self.read_invitation(cx, owner, key, bytes),
            Kind::NAMESPACE => self.read_namespace(cx, owner, id, bytes),
            Kind::TOKEN => self.read_token(cx, owner, id, bytes),
            Kind::TOKEN_REVOCATION => self.read_token_revocation(cx, owner, id, bytes),
            Kind::IMAGE => self.read_image(cx, owner, id, bytes),
            Kind::SHORTAGE => Some(Applied::Shortage { owner, namespace: id.into(), exists: bytes.is_some() }),
            Kind::DISK_USE => self.read_disk_use(cx, owner, id, bytes),
            Kind::FLOATING_ADDRESS | Kind::FLOATING_REPORT => self.read_floating(cx, owner, key, bytes),
            Kind::SETTING | Kind::REPORT => self.read_setting(cx, owner, key, bytes),
            Kind::POOL | Kind::POOL_REPORT => self.read_pool(cx, owner, key, bytes),
            Kind::VOLUME => self.read_volume(cx, owner, id, bytes),
            Kind::VOLUME_SIZE => self.read_volume_size(cx, owner, id, bytes),
            Kind::SNAPSHOTS => self.read_snapshots(cx, owner, id, bytes),
            Kind::MISSING_VOLUME => self.read_missing_volume(cx, owner, id, bytes.is_some()),
            Kind::STRAY_COPY => self.read_stray_copy(cx, owner, id, bytes.is_some()),
            Kind::ANONYMOUS_VOLUME => self.read_anonymous_volume(cx, owner, id, bytes.is_some()),
            Kind::COPY => self.read_copy(cx, owner, id, bytes),
            Kind::NO_COPIES => self.read_copy_support(cx, owner, bytes),
            Kind::LEFTOVER => self.read_leftover(cx, owner, id, bytes),
            Kind::CONVERSION => self.read_conversion(cx, owner, id, bytes),
            Kind::VOLUME_MOVE => self.read_move(cx, owner, id, bytes),
            Kind::ARRIVAL => self.read_arrival(cx, owner, id, bytes),
            Kind::RELEASE => self.read_release(cx, owner, id, bytes),
            Kind::AWAITED_VOLUME => self.read_awaited(cx, owner, id, bytes),
            Kind::BACKUP => self.read_backup(cx, owner, id, bytes),
            Kind::BACKUP_SETTING | Kind::BACKUP_RUN => self.read_cluster_backup(cx, owner, key, bytes),
            Kind::ROUTE_SETTINGS => self.read_route_settings(cx, owner, id, bytes),
            Kind::ACME_SETTING | Kind::CHALLENGE_TYPES | Kind::ORDER => self.read_certificates(cx, owner, key, bytes),
            Kind::SECRET => self.read_secret(cx, owner, id, bytes),
            Kind::SEAL => self.read_seal(cx, owner, id, bytes),
            Kind::EVENT => self.read_event(cx, owner, id, value),
            // Kinds from later versions are stored and forwarded, but not applied.
            _ => None,
        }
    }

    /// Raises the floor. It never falls, whatever the order in which its records arrive.
    fn read_floor(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        self.floor = self.floor.take().max(typed(cx, owner, value));

        // The worker of drills sleeps until the floor allows them.
        let allows_drills = self.floor.as_ref().is_some_and(|floor| floor.protocol >= PROTOCOL_TRUST);
        if allows_drills { Some(Applied::Setting) } else { None }
    }

    fn read_confinement(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        self.confined.announced_at = self.confined.announced_at.max(typed(cx, owner, value));
        None
    }

    fn read_disk_use(&mut self, cx: &mut Context, owner: PeerId, id: &str, value: Option<&[u8]>) -> Option<Applied> {
        let disk_use = checked(cx, owner, value, DiskUse::is_valid)?;
        self.index.disk_uses.take(owner, id, disk_use);
        Some(Applied::DiskUse)
    }

    fn read_copy_support(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        let reason = checked(cx, owner, value, |_: &String| true)?;
        self.index.volumes.copies.set_unsupported(owner, reason);
        Some(Applied::CopySupport)
    }

    fn read_namespace(&mut self, cx: &mut Context, owner: PeerId, name: &str, value: Option<&[u8]>) -> Option<Applied> {
        let is_valid = |record: &NamespaceRecord| record.namespace.name == name && record.namespace.fault().is_none();
        let record = checked(cx, owner, value, is_valid)?;
        Arc::make_mut(&mut self.index.namespaces).apply(owner, name, record);
        Some(Applied::Namespace { name: name.into() })
    }

    fn read_change(&mut self, cx: &mut Context, owner: PeerId, key: &RecordKey, value: Value<'_>) -> Option<Applied> {
        let is_old = self.syncing && !self.is_young(cx, &owner, value);
        let change: ChangeValue = typed(cx, owner, value.bytes())?;
        if change.app.is_framework() {
            return refused(cx, owner, BadInput::Inapplicable);
        }

        self.confined.touch(&change.app);
        if !self.record_change(&change.app, owner, key.clone()) {
            return None;
        }
        if self.is_evicted(&change.app) {
            self.truncate_document(&change.app);
            return Some(Applied::Evicted { runs: vec![change.app] });
        }

        match self.change_document(&change, value.stored()) {
            Ok(true) => Some(self.document_change(change.app, is_old)),
            Ok(false) => None,
            Err(DocumentError::Unreadable(_) | DocumentError::Inapplicable(_)) => {
                // An invalid change must not create an app.
                let empty = |document: &Arc<Document>| document.is_empty() && !document.has_waiting();
                if self.documents.get(&change.app).is_some_and(empty) {
                    self.remove_document(&change.app);
                }
                refused(cx, owner, BadInput::Inapplicable)
            }
        }
    }

    /// Describes a change that was made to an app's document.
    pub(in crate::brain) fn document_change(&self, app: AppId, is_old: bool) -> Applied {
        // A single run usually changes before its tasks start and after they have ended. No claim has to follow that.
        let concerns_claims = !app.is_drawn() || self.may_run(&app);
        Applied::Document { app, concerns_claims, is_old }
    }

    fn read_stewardship(&mut self, cx: &mut Context, owner: PeerId, id: &str, value: Option<&[u8]>) -> Option<Applied> {
        if value.is_none()
            && let Some(app) = AppId::from_text(id)
        {
            self.index.no_stewardship(owner, &app);
        }

        let (app, stewardship): (AppId, Stewardship) = typed(cx, owner, value)?;
        self.record_stewardship(owner, app.clone(), stewardship);
        Some(Applied::Status { app })
    }

    fn read_secret(&mut self, cx: &mut Context, owner: PeerId, name: &str, value: Option<&[u8]>) -> Option<Applied> {
        let secret = checked(cx, owner, value, |secret: &Secret| secret.name == name && secret.fault().is_none())?;
        self.index.secrets.take(owner, name, secret);
        Some(Applied::Secret)
    }

    fn read_seal(&mut self, cx: &mut Context, owner: PeerId, id: &str, value: Option<&[u8]>) -> Option<Applied> {
        let key = KeyId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let seal = checked(cx, owner, value, |seal: &Seal| seal.key == key && seal.fault().is_none())?;
        self.index.secrets.seal(owner, key, seal);
        Some(Applied::Seal)
    }

    fn read_event(&mut self, cx: &mut Context, owner: PeerId, id: &str, value: Value<'_>) -> Option<Applied> {
        let event = match value.reading(Kind::EVENT) {
            DecodedValue::Event(event) => Some(event),
            DecodedValue::Gone => None,
            _ => unreadable(cx, owner),
        };

        let (app, place) = id.rsplit_once('/')?;
        let place: u64 = place.parse().unwrap_or(0);
        let events = self.index.happenings.entry(app.to_string()).or_default();
        if let Some(event) = event
            && event.app == app
            && event.number % EVENTS_MAX == place
        {
            events.insert((owner, place), event);
        } else {
            events.remove(&(owner, place));
        }
        if events.is_empty() {
            self.index.happenings.remove(app);
        }

        let LogName { namespace, app, .. } = LogName::parse(app);
        Some(Applied::Status { app: self.generations_of(namespace, app).next_back()?.clone() })
    }
}

fn read_verdict(cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
    let VerdictRecord { subject, life, unreachable_at } = typed(cx, owner, value)?;
    Some(Applied::Suspicion { observer: owner, subject, life, unreachable_at })
}

/// Reports a record's owner, and returns `None`.
pub(super) fn refused<T>(cx: &mut Context, owner: PeerId, what: BadInput) -> Option<T> {
    cx.report(Some(owner), what);
    None
}

/// Reports the owner of a record that cannot be decoded, and returns `None`.
pub(super) fn unreadable<T>(cx: &mut Context, owner: PeerId) -> Option<T> {
    refused(cx, owner, BadInput::Unreadable)
}

/// Decodes a value. Returns `None` for a deletion, and for a value that cannot be decoded, which it reports.
pub(super) fn typed<T: DeserializeOwned>(cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<T> {
    decode(value?).ok().or_else(|| unreadable(cx, owner))
}

/// Decodes and validates a value. Returns `Some(None)` for a deletion, and `None` for a bad value, which it reports.
pub(super) fn checked<T: DeserializeOwned>(
    cx: &mut Context,
    owner: PeerId,
    value: Option<&[u8]>,
    is_valid: impl FnOnce(&T) -> bool,
) -> Option<Option<T>> {
    match value.map(decode::<T>) {
        None => Some(None),
        Some(Ok(value)) if is_valid(&value) => Some(Some(value)),
        Some(_) => unreadable(cx, owner),
    }
}
