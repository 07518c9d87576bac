//! Stores the classification and other facts about a change in its record, in fields that release 0a461c7 ignores.

use serde::{Deserialize, Serialize};

use super::record::{RecordKey, VALUE_BYTES_MAX};
use super::{ChangeValue, Edit};
use crate::base::codec::{decode, encode};
use crate::base::ids::AppId;
use crate::model::change::{ChangeClass, ChangeKind, classify_legacy_change};

/// In the key of a restored change, separates the change ID from a number that makes the key unique.
pub const DUPLICATE_MARK: char = '~';
/// The CBOR header of a map with up to 23 fields is this value plus their number (RFC 8949, section 3).
const SMALL_MAP: u8 = 0xa0;
const SMALL_MAP_FIELDS_MAX: u8 = 23;
/// The space that added fields leave for the key and the other parts of a record, in bytes.
const RESERVED_BYTES: usize = 256;

/// The ID that the client chose for the change with this key.
pub fn change_id(key: &RecordKey) -> &str {
    key.id.split_once(DUPLICATE_MARK).map_or(&key.id, |(id, _)| id)
}

/// Appends a field to the value of a change record, and keeps the fields that this version does not know. Returns the
/// value unchanged if the field does not fit.
pub fn with_field(mut value: Vec<u8>, name: &str, field: &impl Serialize) -> Vec<u8> {
    let encoded = [encode(&name), encode(field)].concat();
    let fits = value.len() + encoded.len() + RESERVED_BYTES <= VALUE_BYTES_MAX;
    let is_small_map = |head: &&mut u8| (SMALL_MAP..SMALL_MAP + SMALL_MAP_FIELDS_MAX).contains(&**head);
    if let Some(head) = value.first_mut().filter(|head| fits && is_small_map(head)) {
        *head += 1;
        value.extend(encoded);
    }
    value
}

/// The name of the machine that first wrote a change, if the change was restored from a backup.
pub fn origin(value: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Stored {
        origin: String,
    }
    decode::<Stored>(value).ok().map(|stored| stored.origin)
}

/// Records the machine that wrote a change, unless an earlier backup has.
pub fn with_origin(value: Vec<u8>, machine: &str) -> Vec<u8> {
    if origin(&value).is_some() { value } else { with_field(value, "origin", &machine) }
}

/// The value of a `change` record, with its classification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassifiedChange {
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
    #[doc(hidden)]
    pub fn kind(&self) -> ChangeKind {
        match self {
            Edit::Spec(_) => ChangeKind::Deploy,
            Edit::Again(_) => ChangeKind::Rollback,
            Edit::Back { .. } => ChangeKind::ServiceRollback,
            Edit::Replicas { .. } => ChangeKind::Scale,
            Edit::Autoscale { .. } => ChangeKind::Autoscale,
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
    fn the_first_origin_is_kept_and_the_release_ignores_it() {
        let change = value("ada", "deploy");
        assert_eq!(origin(&encode(&change)), None);
        let restored_twice = with_origin(with_origin(encode(&change), "m1"), "m2");
        assert_eq!(origin(&restored_twice).as_deref(), Some("m1"));
        assert_eq!(decode::<ChangeValue>(&restored_twice).unwrap(), change);
        let largest = encode(&ChangeValue { bytes: vec![0; VALUE_BYTES_MAX - RESERVED_BYTES], ..change });
        assert_eq!(with_origin(largest.clone(), "m1"), largest);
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
