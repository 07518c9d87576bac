//! Lets a job keep its revision when only its limits change, so that its finished tasks stay finished.
//!
//! A revision is a hash that covers the limits, and the revisions of stored specs must not change. The peer that admits
//! such a change therefore notes the job's revision in its options, together with a hash of the job without its limits.
//!
//! # Invariants
//!
//! - The note counts only while that hash matches. Any other change, also a restart or a merge, gives a new revision.

use super::container::Tmpfs;
use super::{Resources, ServiceSpec};

impl ServiceSpec {
    /// The revision that the service has kept through a change of its limits.
    pub(super) fn kept_revision(&self) -> Option<u64> {
        let (revision, work) = self.options().kept_revision.as_deref()?.split_once('-')?;
        if u64::from_str_radix(work, 16).ok()? != self.work_hash() {
            return None;
        }
        u64::from_str_radix(revision, 16).ok()
    }

    /// Like [`ServiceSpec::revision`], without the limits. They decide whether a task can finish, but not what it does.
    fn work_hash(&self) -> u64 {
        let mut work = self.clone();
        work.limits = Resources::default();
        work.reservations = Resources::default();
        work.batch.deadline_ms = None;
        work.stop_grace_ms = None;
        work.container.shm_bytes = None;
        work.container.ulimits.clear();
        work.container.tmpfs.iter_mut().for_each(|tmpfs| tmpfs.bytes = None);
        work.computed_revision()
    }

    fn has_limits_of(&self, other: &ServiceSpec) -> bool {
        let size = |tmpfs: &Tmpfs| tmpfs.bytes;
        self.limits == other.limits
            && self.reservations == other.reservations
            && self.batch.deadline_ms == other.batch.deadline_ms
            && self.stop_grace_ms == other.stop_grace_ms
            && self.container.shm_bytes == other.container.shm_bytes
            && self.container.ulimits == other.container.ulimits
            && self.container.tmpfs.iter().map(size).eq(other.container.tmpfs.iter().map(size))
    }

    /// Whether the tasks of this spec differ from those of `earlier` in their limits, and in nothing else.
    #[doc(hidden)]
    pub fn changes_only_limits(&self, earlier: &ServiceSpec) -> bool {
        !self.has_limits_of(earlier) && self.work_hash() == earlier.work_hash()
    }

    /// Takes over the note of the `deployed` spec, unless the limits have changed. An app file does not contain it.
    #[doc(hidden)]
    pub fn inherit_revision(&mut self, deployed: Option<&ServiceSpec>) {
        let alike = deployed.filter(|deployed| self.has_limits_of(deployed));
        self.metadata.options.kept_revision = alike.and_then(|alike| alike.options().kept_revision.clone());
    }

    /// Gives this spec the revision of `earlier`, from which it [differs only in its limits](Self::changes_only_limits).
    #[doc(hidden)]
    pub fn keep_revision_of(&mut self, earlier: &ServiceSpec) {
        // The first limits get a note too, because a merge may combine them with those of a concurrent change.
        self.metadata.options.kept_revision = Some(format!("{:016x}-{:016x}", earlier.revision(), self.work_hash()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Restart;

    fn job() -> ServiceSpec {
        let mut job = ServiceSpec { image: "etl:1".into(), restart: Restart::No, ..ServiceSpec::default() };
        job.container.tmpfs.push(Tmpfs { path: "/tmp".into(), ..Tmpfs::default() });
        job
    }

    fn with_more_time(earlier: &ServiceSpec, deadline_ms: u64) -> ServiceSpec {
        let mut changed = job();
        changed.batch.deadline_ms = Some(deadline_ms);
        changed.keep_revision_of(earlier);
        changed
    }

    #[test]
    fn each_limit_can_change_without_a_new_revision() {
        let changes: [fn(&mut ServiceSpec); 6] = [
            |job| job.batch.deadline_ms = Some(1),
            |job| job.limits = Resources::of(500, 1 << 30),
            |job| job.reservations = Resources::of(500, 1 << 30),
            |job| job.stop_grace_ms = Some(1),
            |job| job.container.shm_bytes = Some(1 << 30),
            |job| job.container.tmpfs[0].bytes = Some(1 << 30),
        ];
        for change in changes {
            let mut changed = job();
            change(&mut changed);
            assert!(changed.changes_only_limits(&job()));
            assert_ne!(changed.revision(), job().revision(), "a stored spec keeps the revision that it has had");

            changed.keep_revision_of(&job());
            assert_eq!(changed.revision(), job().revision());
        }
    }

    #[test]
    fn a_revision_outlasts_further_limits_and_a_deploy_of_the_same_file() {
        let second = with_more_time(&with_more_time(&job(), 1), 2);
        assert_eq!(second.revision(), job().revision());

        let mut same_file = job();
        same_file.batch.deadline_ms = Some(2);
        same_file.inherit_revision(Some(&second));
        assert_eq!(same_file, second);
    }

    #[test]
    fn any_other_change_gives_a_new_revision() {
        let kept = with_more_time(&job(), 1);
        let restarted = ServiceSpec { restarts: 1, ..kept.clone() };
        let newer = ServiceSpec { image: "etl:2".into(), ..kept.clone() };

        assert!(!newer.changes_only_limits(&job()));
        assert_ne!(newer.revision(), kept.revision());
        assert_ne!(restarted.revision(), kept.revision());
        assert!(restarted.is_restart_of(kept.revision()));
    }
}
