//! Selects the objects that a query covers: those of the view's namespace, or those of the whole cluster.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use crate::base::ids::AppId;
use crate::brain::edits;
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::namespace::unqualify;
use crate::view::View;

/// The namespaces that a query covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only the view's namespace.
    Namespace,
    Cluster,
}

impl<'a> View<'a> {
    /// One view for each namespace that has apps or claims.
    pub fn everywhere(&self) -> impl Iterator<Item = View<'a>> + use<'a> {
        let view = *self;
        let apps = view.brain.documents().keys().chain(view.brain.index().apps_with_claims());
        let namespaces: BTreeSet<&'a str> = apps.map(|app| app.namespace.as_str()).collect();
        namespaces.into_iter().map(move |namespace| view.in_namespace(namespace))
    }
}

impl View<'_> {
    /// The only namespace within `reach`, or `None` for all.
    pub(super) fn only(&self, reach: Reach) -> Option<&str> {
        (reach == Reach::Namespace).then_some(self.namespace)
    }

    /// The existing apps.
    pub(super) fn apps_within(&self, reach: Reach) -> impl Iterator<Item = (&AppId, &Arc<Document>)> {
        let documents = within(self.only(reach), |first| self.brain.documents().range(first..));
        documents.filter(|(_, document)| !document.deleted && !document.is_empty())
    }

    /// The services of the existing apps, and the templates of the open frameworks.
    pub(super) fn services_within(&self, reach: Reach) -> impl Iterator<Item = (&Arc<Document>, &String)> {
        let documents = self.apps_within(reach).map(|(_, document)| document).chain(self.frameworks_within(reach));
        documents.flat_map(|document| document.spec.services.keys().map(move |name| (document, name)))
    }

    /// The claims, except those from before a namespace was removed.
    pub(super) fn claims_within(&self, reach: Reach) -> impl Iterator<Item = &ClaimEntry> {
        let first = |namespace: String| AppId { namespace, ..AppId::default() };
        let apps = self.only(reach).map_or((Bound::Unbounded, Bound::Unbounded), |namespace| {
            (Bound::Included(first(namespace.into())), Bound::Excluded(first(format!("{namespace}\0"))))
        });
        self.brain.index().claims_in(apps).filter(|entry| !edits::is_inherited(&self.brain.env, &entry.claim.task.app))
    }

    /// The name that users know for a stored name, if it belongs to this view's namespace.
    pub(super) fn local_name<'n>(&self, stored: &'n str) -> Option<&'n str> {
        let (namespace, name) = unqualify(stored);
        (namespace == self.namespace).then_some(name)
    }

    /// A name for a message, followed by its namespace unless that is the view's.
    pub(super) fn titled(&self, namespace: &str, name: String) -> String {
        if namespace == self.namespace { name } else { format!("{name} in namespace {namespace}") }
    }
}

/// The entries of one namespace, or all, in a table of apps. `from` returns the entries from a key on.
fn within<'t, V: 't, I: Iterator<Item = (&'t AppId, &'t V)>>(
    only: Option<&'t str>,
    from: impl FnOnce(AppId) -> I,
) -> impl Iterator<Item = (&'t AppId, &'t V)> {
    let first = AppId { namespace: only.unwrap_or_default().into(), ..AppId::default() };
    from(first).take_while(move |(app, _)| only.is_none_or(|only| app.namespace == only))
}
