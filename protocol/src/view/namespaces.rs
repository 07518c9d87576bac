//! Queries about namespaces, and the namespace in which a view looks up names.

use super::View;
use crate::effect::RequestError;
use crate::model::AppSpec;
use crate::model::namespace::Namespace;

impl<'a> View<'a> {
    /// This view with another namespace for lookups by name.
    pub fn in_namespace<'b>(self, namespace: &'b str) -> View<'b>
    where
        'a: 'b,
    {
        View { namespace, ..self }
    }

    /// The namespace in which this view looks up names.
    pub fn current_namespace(&self) -> &'a str {
        self.namespace
    }

    /// A namespace that exists.
    pub fn namespace(&self, name: &str) -> Option<&'a Namespace> {
        self.brain.index().namespaces.get(name)
    }

    /// The namespaces that exist: the default one, then the others by name.
    pub fn namespaces(&self) -> impl Iterator<Item = &'a Namespace> + use<'a> {
        self.brain.index().namespaces.iter()
    }

    /// Checks an app against the policy of this view's namespace.
    ///
    /// # Errors
    ///
    /// Fails if the policy forbids one of its services.
    pub fn check_policy(&self, spec: &AppSpec) -> Result<(), RequestError> {
        let namespace = self.namespace(self.namespace);
        let refusal = spec.services.iter().find_map(|(name, service)| namespace?.refusal(name, service));
        refusal.map_or(Ok(()), |message| Err(RequestError::Denied(message)))
    }

    /// The incarnation that a name has now, or will have when it is created. Lower incarnations have been removed.
    pub fn incarnation_of(&self, name: &str) -> u32 {
        self.brain.index().namespaces.record(name).map_or(0, |record| record.namespace.incarnation)
    }

    /// The names that have been removed at least once, each with its [`View::incarnation_of`].
    pub fn removed_namespaces(&self) -> impl Iterator<Item = (&'a str, u32)> + use<'a> {
        let all = self.brain.index().namespaces.records().map(|record| &record.namespace);
        all.filter(|namespace| namespace.incarnation > 0)
            .map(|namespace| (namespace.name.as_str(), namespace.incarnation))
    }
}
