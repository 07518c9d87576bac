//! Versions of a service. A restart gives a service a new revision, which replaces its tasks, but no new version.

use super::{AppSpec, ServiceSpec};

/// The number of restarts across which a revision is recognized. Each costs one hash of the spec.
const RESTARTS_MAX: usize = 16;

impl ServiceSpec {
    /// Like [`ServiceSpec::revision`], but a restart does not change it.
    #[doc(hidden)]
    pub fn version(&self) -> u64 {
        ServiceSpec { restarts: 0, ..self.clone() }.revision()
    }

    /// The revisions that this version had before its latest restarts, newest first.
    #[doc(hidden)]
    pub fn revisions_before_restarts(&self) -> impl Iterator<Item = u64> {
        let counters = (0..self.restarts).rev().take(RESTARTS_MAX);
        counters.map(move |restarts| ServiceSpec { restarts, ..self.clone() }.revision())
    }

    /// Whether only restarts set this spec apart from an earlier revision.
    #[doc(hidden)]
    pub fn is_restart_of(&self, revision: u64) -> bool {
        self.revisions_before_restarts().any(|earlier| earlier == revision)
    }
}

impl AppSpec {
    /// Whether this spec restarts some services of `before`, and is otherwise the same.
    #[doc(hidden)]
    pub fn only_restarts(&self, before: &AppSpec) -> bool {
        let pairs = || self.services.iter().zip(&before.services);
        self.services.len() == before.services.len()
            && pairs().any(|((_, new), (_, old))| new.restarts > old.restarts)
            && pairs().all(|((name, new), (old_name, old))| {
                name == old_name && ServiceSpec { restarts: old.restarts, ..new.clone() } == *old
            })
    }

    /// Each service that depends on a missing one, with that dependency. A service's rollback or a merge can leave one.
    #[doc(hidden)]
    pub fn missing_dependencies(&self) -> Vec<(&str, &str)> {
        let mut missing = Vec::new();
        for (name, service) in &self.services {
            let others = service.depends_on.keys().filter(|other| !self.services.contains_key(*other));
            missing.extend(others.map(|other| (name.as_str(), other.as_str())));
        }
        missing
    }

    /// One warning for each of the [`AppSpec::missing_dependencies`].
    #[doc(hidden)]
    pub fn dependency_warnings(&self, app: &str) -> Vec<String> {
        let missing = self.missing_dependencies().into_iter();
        let warnings = missing.map(|(name, other)| {
            format!("{app}.{name} depends on {other}, which no longer exists, so it runs without waiting for it")
        });
        warnings.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(image: &str, restarts: u32) -> ServiceSpec {
        ServiceSpec { image: image.into(), restarts, ..ServiceSpec::default() }
    }

    fn app(web: ServiceSpec) -> AppSpec {
        AppSpec { services: [("web".to_string(), web)].into(), single_run: false }
    }

    #[test]
    fn a_restart_changes_the_revision_and_keeps_the_version() {
        let restarted = web("web:1", 3);
        assert_eq!(restarted.version(), web("web:1", 0).revision());
        assert_ne!(restarted.version(), web("web:2", 3).version());

        assert!(restarted.is_restart_of(web("web:1", 1).revision()));
        assert!(!restarted.is_restart_of(restarted.revision()));
        assert!(!restarted.is_restart_of(web("web:2", 1).revision()));
    }

    #[test]
    fn a_change_with_a_new_version_is_more_than_a_restart() {
        let before = app(web("web:1", 0));
        assert!(app(web("web:1", 1)).only_restarts(&before));
        assert!(!app(web("web:2", 1)).only_restarts(&before));
        assert!(!before.only_restarts(&before));
    }
}
