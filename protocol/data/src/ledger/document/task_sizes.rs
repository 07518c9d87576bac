//! Stores the size of the tasks of a service with `resources: auto` as a steward's note.
//!
//! Like the size of an autoscaled service, it conflicts with no edit of a user, and no deploy or rollback writes it.

use automerge::transaction::Transactable;
use automerge::{AutomergeError, ROOT, ReadDoc};

use super::sizes::MAP;
use super::{Document, Edit, EditorId};
use crate::base::codec::is_default;
use crate::model::AppSpec;
use crate::model::auto_resources::AppliedSize;

/// The key of a note is the service's name, a slash and this word. Its value is JSON text.
pub(super) const KEY: &str = "resources";

impl Document {
    /// Sets the size of a service's tasks, and returns the bytes of the change.
    #[doc(hidden)]
    pub fn resize_tasks(&mut self, editor: EditorId, service: &str, applied: &AppliedSize) -> Option<Vec<u8>> {
        let text = serde_json::to_string(applied).ok()?;
        self.expand();
        self.transact(editor, false, |_, _, doc| match doc.get(ROOT, MAP)?.map(|(_, map)| map) {
            Some(map) => doc.put(&map, format!("{service}/{KEY}"), text),
            None => Ok(()),
        })
    }
}

/// Gives each service of a decoded spec the size in its note.
pub(super) fn apply<R: ReadDoc>(doc: &R, spec: &mut AppSpec) {
    let read = |service: &str| {
        let (_, map) = doc.get(ROOT, MAP).ok()??;
        let (value, _) = doc.get(&map, format!("{service}/{KEY}")).ok()??;
        serde_json::from_str::<AppliedSize>(value.as_str()?).ok()
    };
    for (name, service) in spec.services.iter_mut().filter(|(_, service)| service.auto_resources().is_some()) {
        service.set_applied_size(read(name).unwrap_or_default());
    }
}

/// Deletes the notes of the services that an edit removes, or takes `resources: auto` from.
pub(super) fn forget<T: Transactable>(doc: &mut T, edit: &Edit, before: &AppSpec) -> Result<(), AutomergeError> {
    for (name, was) in &before.services {
        let after = match edit {
            Edit::Spec(spec) | Edit::Again(spec) => spec.services.get(name),
            Edit::Back { service, spec, .. } if service == name => Some(&**spec),
            _ => continue,
        };
        if was.auto_resources().is_some_and(|auto| !is_default(&auto.applied))
            && after.is_none_or(|after| after.auto_resources().is_none())
            && let Some(map) = doc.get(ROOT, MAP)?.map(|(_, map)| map)
        {
            doc.delete(&map, format!("{name}/{KEY}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use automerge::ObjType;
    use serde_json::json;

    use super::*;
    use crate::base::ids::AppId;
    use crate::ledger::document::to_json;
    use crate::model::auto_resources::tests::auto_service;
    use crate::model::{Resources, ServiceSpec};

    fn deploy(web: ServiceSpec) -> Edit {
        Edit::Spec(AppSpec { services: [("web".into(), web)].into(), single_run: false })
    }

    /// A service whose spec claims a size, which a document must ignore.
    fn web(max_bytes: u64) -> ServiceSpec {
        auto_service(Resources::default(), Resources::of(0, max_bytes), Resources::of(1, 1))
    }

    fn resized(editor: u8) -> (Document, Vec<u8>) {
        let mut document = deployed();
        let applied = AppliedSize { size: Resources::of(70, 4_000), changed_at: 9, ..AppliedSize::default() };
        let change = document.resize_tasks(EditorId([editor; 16]), "web", &applied).unwrap();
        (document, change)
    }

    fn deployed() -> Document {
        let mut document = Document::new(AppId::default());
        document.edit(EditorId([9; 16]), &deploy(web(9_000))).unwrap();
        assert_eq!(document.spec.services["web"].need(), Resources::of(500, 1_000));
        document
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let stored = to_json(&resized(1).0.take_open(), &ROOT, ObjType::Map);
        let note = r#"{"size":{"cpu_millis":70,"memory_bytes":4000},"changed_at":9}"#;
        assert_eq!(stored["cursors"], json!({"web/resources": note}));
        let policy = json!({"mode": "auto", "max": {"cpu_millis": 0, "memory_bytes": 9_000}});
        assert_eq!(stored["services"]["web"]["metadata"]["options"]["resources"], policy);
    }

    #[test]
    fn a_size_conflicts_with_no_concurrent_edit() {
        let fixed = ServiceSpec { metadata: Default::default(), ..web(0) };
        for (service, expected) in [(web(2_000), Resources::of(70, 2_000)), (fixed, Resources::of(500, 1_000))] {
            for (one, other) in [(1, 2), (2, 1)] {
                let ((mut steward, change), mut user) = (resized(one), deployed());
                let edited = user.edit(EditorId([other; 16]), &deploy(service.clone())).unwrap();
                steward.apply(&edited).unwrap();
                user.close();
                user.apply(&change).unwrap();
                for document in [steward, user] {
                    assert_eq!(document.spec.services["web"].need(), expected);
                    assert!(document.conflicts.is_empty() && document.cursors.is_empty(), "{document:?}");
                }
            }
        }
    }

    #[test]
    fn a_service_that_gets_the_option_again_starts_from_its_file() {
        let (mut document, editor) = (resized(1).0, EditorId([1; 16]));
        document.edit(editor, &deploy(ServiceSpec { metadata: Default::default(), ..web(0) })).unwrap();
        document.edit(editor, &deploy(web(9_000))).unwrap();
        assert_eq!(document.spec.services["web"].need(), Resources::of(500, 1_000));
    }
}
