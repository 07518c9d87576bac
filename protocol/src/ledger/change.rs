//! Stores the classification of a change in its record, in fields that release 0.1.0 ignores.

use serde::{Deserialize, Serialize};

use super::{ChangeValue, Edit};
use crate::base::codec::{decode, encode};
use crate::base::ids::AppId;
use crate::model::change::{ChangeClass, ChangeKind, classify_legacy_change};

/// The value of a `change` record, with its classification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClassifiedChange {
    pub value: ChangeValue,
    pub class: ChangeClass,
}

/// The stored form: the fields of [`ChangeValue`], followed by those of [`StoredClass`].
#[derive(Serialize)]
struct StoredChange<'a> {
    app: &'a AppId,
    bytes: &'a serde_bytes::Bytes,
    author: &'a str,
    summary: &'a str,
    kind: ChangeKind,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    by_steward: bool,
}

#[derive(Deserialize)]
struct StoredClass {
    kind: ChangeKind,
    #[serde(default)]
    by_steward: bool,
}

impl ClassifiedChange {
    pub fn encode(&self) -> Vec<u8> {
        let ChangeValue { app, bytes, author, summary } = &self.value;
        let ChangeClass { kind, by_steward } = self.class;
        encode(&StoredChange { app, bytes: serde_bytes::Bytes::new(bytes), author, summary, kind, by_steward })
    }

    /// Decodes a record's value. The class is decoded separately, so a missing or malformed one never hides a change
    /// that peers apply.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let value: ChangeValue = decode(bytes).ok()?;
        let class = match decode(bytes) {
            Ok(StoredClass { kind, by_steward }) => ChangeClass { kind, by_steward },
            Err(_) => classify_legacy_change(&value.author, &value.summary),
        };
        Some(Self { value, class })
    }
}

impl Edit {
    /// Returns the kind of change that this edit produces.
    pub(crate) fn kind(&self) -> ChangeKind {
        match self {
            Edit::Spec(_) => ChangeKind::Deploy,
            Edit::Again(_) => ChangeKind::Rollback,
            Edit::Back { .. } => ChangeKind::ServiceRollback,
            Edit::Replicas { .. } => ChangeKind::Scale,
            Edit::Delete => ChangeKind::Remove,
            Edit::Restart { .. } => ChangeKind::Restart,
            Edit::Run { .. } => ChangeKind::Dispatch,
            Edit::Order { .. } => ChangeKind::RolloutControl,
            Edit::Outcomes { .. } => ChangeKind::Progress,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::app::STEWARD;

    fn value(author: &str, summary: &str) -> ChangeValue {
        let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 1 };
        ChangeValue { app, bytes: vec![0, 1, 255], author: author.into(), summary: summary.into() }
    }

    fn class_of(bytes: &[u8]) -> (ChangeKind, bool) {
        let class = ClassifiedChange::decode(bytes).unwrap().class;
        (class.kind, class.by_steward)
    }

    /// Encodes a user's restart with an arbitrary `kind` field.
    fn restart_with_kind(kind: impl Serialize) -> Vec<u8> {
        #[derive(Serialize)]
        struct Stored<K> {
            #[serde(flatten)]
            value: ChangeValue,
            kind: K,
        }
        encode(&Stored { value: value("ada", "restart"), kind })
    }

    #[test]
    fn the_stored_class_wins_over_the_text_and_the_release_ignores_it() {
        for (author, by_steward) in [(STEWARD, false), ("ada", true)] {
            let class = ChangeClass { kind: ChangeKind::Deploy, by_steward };
            let change = ClassifiedChange { value: value(author, "roll web back"), class };
            assert_eq!(ClassifiedChange::decode(&change.encode()), Some(change.clone()));
            // The release decodes the record as a `ChangeValue`.
            assert_eq!(decode::<ChangeValue>(&change.encode()).unwrap(), change.value);
        }
    }

    #[test]
    fn a_record_of_the_release_is_classified_by_its_text() {
        assert_eq!(class_of(&encode(&value(STEWARD, "roll web back"))), (ChangeKind::ServiceRollback, true));
        assert_eq!(class_of(&encode(&value("ada", "restart web"))), (ChangeKind::Restart, false));
    }

    #[test]
    fn an_unknown_or_malformed_kind_does_not_hide_the_change() {
        assert_eq!(class_of(&restart_with_kind("from_a_later_version")), (ChangeKind::Unknown, false));
        assert_eq!(class_of(&restart_with_kind([1.5, 2.5])), (ChangeKind::Restart, false));
    }
}
