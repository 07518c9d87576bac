//! Converts the values of a document to JSON.

use automerge::{ObjId, ObjType, ReadDoc, ScalarValueRef, ValueRef};
use serde_json::Value as Json;

/// Converts a value to JSON. `object` returns its ID if the value is an object.
pub(super) fn json_of<R: ReadDoc>(doc: &R, value: &ValueRef<'_>, object: impl FnOnce() -> ObjId) -> Json {
    match value {
        ValueRef::Object(shape) => to_json(doc, &object(), *shape),
        ValueRef::Scalar(ScalarValueRef::Boolean(value)) => Json::Bool(*value),
        ValueRef::Scalar(ScalarValueRef::Str(text)) => Json::from(text.as_ref()),
        ValueRef::Scalar(ScalarValueRef::Int(number)) => Json::from(*number),
        ValueRef::Scalar(ScalarValueRef::Uint(number)) => Json::from(*number),
        ValueRef::Scalar(ScalarValueRef::F64(number)) => Json::from(*number),
        ValueRef::Scalar(_) => Json::Null,
    }
}

pub(super) fn to_json<R: ReadDoc>(doc: &R, object: &ObjId, shape: ObjType) -> Json {
    if shape == ObjType::List {
        let items = doc.list_range(object, ..);
        return Json::Array(items.map(|item| json_of(doc, &item.value, || item.id())).collect());
    }
    // A null field is one that was removed.
    let fields = doc.map_range(object, ..).filter(|field| field.value != ValueRef::Scalar(ScalarValueRef::Null));
    Json::Object(fields.map(|field| (field.key.to_string(), json_of(doc, &field.value, || field.id()))).collect())
}
