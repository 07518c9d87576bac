//! Converts an app's first specification to the Automerge operations that create it, and back.

use automerge::legacy::{ElementId, Key, ObjectId, Op, OpId, OpType, SortedVec};
use automerge::{ExpandedChange, ObjType, ScalarValue};
use serde_json::{Map, Value as Json};

use super::edit::{fields, to_scalar};
use super::is_bounded;
use crate::model::AppSpec;

/// The maximum nesting of the values that [`read_spec`] accepts.
pub(super) const DEPTH_MAX: usize = 32;

/// The operation that sets a key which has no value yet.
pub(super) fn put(map: ObjectId, key: &str, value: ScalarValue) -> Op {
    Op { action: OpType::Put(value), obj: map, key: Key::Map(key.into()), pred: SortedVec::new(), insert: false }
}

/// The operations that write a specification into an empty document. `first` is the ID of the first one.
pub(super) fn write_spec(spec: &AppSpec, services: OpId, first: OpId) -> Vec<Op> {
    let mut ops = Vec::new();
    for (name, service) in &spec.services {
        write(&mut ops, &first, &services, Key::Map(name.into()), &fields(service));
    }
    ops.push(put(ObjectId::Root, "single_run", spec.single_run.into()));
    ops
}

/// Appends the operations of a value, each object directly before its contents. Returns the value's ID.
fn write(ops: &mut Vec<Op>, first: &OpId, parent: &OpId, key: Key, value: &Json) -> OpId {
    let id = first.increment_by(ops.len() as u64);
    let action = match value {
        Json::Object(_) => OpType::Make(ObjType::Map),
        Json::Array(_) => OpType::Make(ObjType::List),
        scalar => OpType::Put(to_scalar(scalar)),
    };
    ops.push(Op { action, obj: ObjectId::Id(parent.clone()), insert: !key.is_map_key(), key, pred: SortedVec::new() });
    for (key, field) in value.as_object().into_iter().flatten() {
        write(ops, first, &id, Key::Map(key.into()), field);
    }
    let mut previous = ElementId::Head;
    for item in value.as_array().into_iter().flatten() {
        previous = ElementId::Id(write(ops, first, &id, Key::Seq(previous), item));
    }
    id
}

/// Decodes a change of the form that [`write_spec`] produces. `None` if it has another form, if the specification is
/// invalid, or if it needs a note to be complete.
pub(super) fn read_spec(change: &ExpandedChange, services: &OpId) -> Option<AppSpec> {
    let (last, rest) = change.operations.split_last()?;
    let single_run = [false, true].into_iter().find(|is| *last == put(ObjectId::Root, "single_run", (*is).into()))?;
    let mut reader = Reader { rest, next: OpId::new(change.start_op.get(), &change.actor_id) };
    let services = serde_json::from_value(reader.map(services, 0).filter(|_| reader.rest.is_empty())?).ok()?;
    let mut spec = AppSpec { services, single_run };
    spec.size_sidecars();
    let has_notes = spec.services.values().any(|one| one.autoscale.is_some() || one.auto_resources().is_some());
    (is_bounded(&spec) && !has_notes).then_some(spec)
}

/// The operations that have not been read yet.
struct Reader<'a> {
    rest: &'a [Op],
    /// The ID of the first of them.
    next: OpId,
}

impl<'a> Reader<'a> {
    /// Takes the next operation and its ID, if it adds a value to `object`.
    fn take(&mut self, object: &OpId) -> Option<(&'a Op, OpId)> {
        let (op, rest) = self.rest.split_first()?;
        if !matches!(&op.obj, ObjectId::Id(id) if id == object) || !op.pred.is_empty() {
            return None;
        }
        let id = self.next.clone();
        (self.rest, self.next.0) = (rest, id.0 + 1);
        Some((op, id))
    }

    fn map(&mut self, map: &OpId, depth: usize) -> Option<Json> {
        let mut fields = Map::new();
        while let Some((op, id)) = self.take(map) {
            let (Key::Map(key), false) = (&op.key, op.insert) else { return None };
            if fields.insert(key.to_string(), self.value(op, &id, depth)?).is_some() {
                return None;
            }
        }
        Some(Json::Object(fields))
    }

    fn list(&mut self, list: &OpId, depth: usize) -> Option<Json> {
        let (mut items, mut previous) = (Vec::new(), Key::head());
        while let Some((op, id)) = self.take(list) {
            if !op.insert || op.key != previous {
                return None;
            }
            items.push(self.value(op, &id, depth)?);
            previous = Key::Seq(ElementId::Id(id));
        }
        Some(Json::Array(items))
    }

    fn value(&mut self, op: &Op, id: &OpId, depth: usize) -> Option<Json> {
        match &op.action {
            OpType::Make(ObjType::Map) if depth < DEPTH_MAX => self.map(id, depth + 1),
            OpType::Make(ObjType::List) if depth < DEPTH_MAX => self.list(id, depth + 1),
            OpType::Put(ScalarValue::Boolean(value)) => Some(Json::Bool(*value)),
            OpType::Put(ScalarValue::Str(text)) => Some(Json::from(text.as_str())),
            OpType::Put(ScalarValue::Int(number)) => Some(Json::from(*number)),
            OpType::Put(ScalarValue::Uint(number)) => Some(Json::from(*number)),
            _ => None,
        }
    }
}
