//! Stores the size of an autoscaled service as a steward's note instead of in the service.
//!
//! The service's own `replicas` field is then 1, or 0 if it is stopped. A steward never writes that field. So an
//! autoscaling step conflicts with no edit of a user, cannot undo a concurrent stop, and is not an earlier state to
//! which a rollout could return.

use automerge::transaction::Transactable;
use automerge::{AutomergeError, ObjId, Patch, PatchAction, ROOT, ReadDoc, Value};

use super::task_sizes;
use crate::model::AppSpec;

/// The map of the notes. It is shared with the schedule cursors, because every document has the same fixed maps.
pub(super) const MAP: &str = "cursors";
/// The key of a size is the service's name, a slash and this word. A cursor has a steward's ID in its place.
const KEY: &str = "size";

fn read<R: ReadDoc>(doc: &R, service: &str) -> Option<u32> {
    let (_, map) = doc.get(ROOT, MAP).ok()??;
    let (value, _) = doc.get(&map, format!("{service}/{KEY}")).ok()??;
    u32::try_from(value.as_u64()?).ok()
}

/// Sets the size of an autoscaled service.
pub(super) fn write<T: Transactable>(doc: &mut T, service: &str, replicas: u32) -> Result<(), AutomergeError> {
    match doc.get(ROOT, MAP)?.map(|(_, map)| map) {
        Some(map) if read(doc, service) != Some(replicas) => {
            doc.put(&map, format!("{service}/{KEY}"), u64::from(replicas))
        }
        _ => Ok(()),
    }
}

/// Stores a replica count that a user set. Returns the value for the service's own field.
pub(super) fn store<T: Transactable>(
    doc: &mut T,
    service: &str,
    autoscales: bool,
    replicas: u32,
) -> Result<u32, AutomergeError> {
    if autoscales && replicas > 0 { write(doc, service, replicas).map(|()| 1) } else { Ok(replicas) }
}

/// Whether the map of a service has an autoscaling policy.
pub(super) fn autoscales<R: ReadDoc>(doc: &R, service: &ObjId) -> bool {
    matches!(doc.get(service, "autoscale"), Ok(Some((Value::Object(_), _))))
}

/// Gives each autoscaled service of a decoded spec its size. The size is always within the bounds, even if they were
/// changed concurrently. Each sidecar gets the size of its owner.
pub(super) fn apply<R: ReadDoc>(doc: &R, mut spec: AppSpec) -> AppSpec {
    for (name, service) in spec.services.iter_mut().filter(|(_, service)| service.replicas > 0) {
        if let Some(policy) = service.autoscale {
            service.replicas = policy.bound(read(doc, name).unwrap_or(service.replicas));
        }
    }
    task_sizes::apply(doc, &mut spec);
    spec.size_sidecars();
    spec
}

/// Whether a note with this word after the service's name holds a size, of the service or of its tasks.
pub(super) fn is_key(word: &str) -> bool {
    word == KEY || word == task_sizes::KEY
}

/// Whether a patch of the notes sets a size.
pub(super) fn is_set_by(patch: &Patch) -> bool {
    let PatchAction::PutMap { key, .. } = &patch.action else { return false };
    key.split_once('/').is_some_and(|(_, rest)| is_key(rest))
}

#[cfg(test)]
mod tests {
    use automerge::{ObjType, ROOT};
    use serde_json::json;

    use crate::base::ids::AppId;
    use crate::ledger::document::{Document, Edit, EditorId, to_json};
    use crate::model::autoscale::Autoscale;
    use crate::model::{AppSpec, ServiceSpec};

    fn deploy(image: &str, replicas: u32, max: Option<u32>) -> Edit {
        let autoscale = max.map(|max| Autoscale::new(2, max, 70));
        let web = ServiceSpec { image: image.into(), replicas, autoscale, ..ServiceSpec::default() };
        Edit::Spec(AppSpec { services: [("web".into(), web)].into(), single_run: false })
    }

    fn step(replicas: u32) -> Edit {
        Edit::Autoscale { service: "web".into(), replicas, detail: String::new() }
    }

    fn deployed() -> Document {
        let mut document = Document::new(AppId::default());
        document.edit(EditorId([9; 16]), &deploy("web:1", 3, Some(9))).unwrap();
        document
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let stored = to_json(&deployed().take_open(), &ROOT, ObjType::Map);
        assert_eq!(stored["cursors"], json!({"web/size": 3}));
        assert_eq!(stored["services"]["web"]["replicas"], 1);
        assert_eq!(stored["services"]["web"]["autoscale"], json!({"min": 2, "max": 9, "cpu_percent": 70}));
    }

    #[test]
    fn a_step_conflicts_with_no_concurrent_edit() {
        let stop = Edit::Replicas { service: None, replicas: 0, at: 0 };
        for (edit, expected) in [
            (deploy("web:2", 3, Some(9)), 7),
            (deploy("web:1", 3, Some(5)), 5),
            (deploy("web:1", 1, None), 1),
            (stop, 0),
        ] {
            for (one, other) in [(1, 2), (2, 1)] {
                let (mut steward, mut user) = (deployed(), deployed());
                let stepped = steward.edit(EditorId([one; 16]), &step(7)).unwrap();
                let edited = user.edit(EditorId([other; 16]), &edit).unwrap();
                steward.apply(&edited).unwrap();
                user.apply(&stepped).unwrap();
                for document in [steward, user] {
                    assert_eq!(document.spec.services["web"].replicas, expected, "{edit:?}");
                    assert!(document.conflicts.is_empty() && document.cursors.is_empty(), "{document:?}");
                }
            }
        }
    }

    #[test]
    fn steps_neither_hide_the_previous_revision_nor_make_a_redeploy_a_change() {
        let (mut document, editor) = (deployed(), EditorId([1; 16]));
        let first = document.revisions["web"];
        document.edit(editor, &deploy("web:2", 3, Some(9))).unwrap();
        for number in 0..=250 {
            let change = document.edit(editor, &step(4 + number % 2)).unwrap();
            assert!(change.len() < 150, "a step takes {} bytes", change.len());
        }
        assert_eq!(document.revision_before("web", document.revisions["web"]), Some(first));
        assert_eq!(document.edit(editor, &deploy("web:2", 4, Some(9))), None);
        assert_eq!(document.edit(editor, &Edit::Replicas { service: None, replicas: 4, at: 0 }), None);
    }
}
