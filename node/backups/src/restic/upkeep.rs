//! Checks a repository, and deletes backups.

use rialto_data::model::protection::Retention;

use super::process::Patience;
use super::{Backup, Cause, Error, HOST, Restic};

/// The number of IDs on one command line.
const IDS_MAX: usize = 256;

impl Restic {
    /// Checks that every backup has all its directories and data, and reads one of `parts` parts of that data. `part`
    /// counts from 1. It writes nothing to the target.
    ///
    /// # Errors
    ///
    /// Fails with [`Cause::Damaged`] if it finds damage.
    pub async fn check(&self, part: u64, parts: u64) -> Result<(), Error> {
        self.run(&["check", "--no-lock", &format!("--read-data-subset={part}/{parts}")], Patience::Long).await
    }

    /// Deletes backups, and then the data that no other backup needs.
    ///
    /// # Errors
    ///
    /// Fails if another process uses the repository, or if a backup remains.
    pub async fn delete(&self, backups: &[&Backup]) -> Result<(), Error> {
        if backups.is_empty() {
            return Ok(());
        }
        for some in backups.chunks(IDS_MAX) {
            let ids = some.iter().map(|backup| backup.id.as_str());
            self.run_alone(&["forget"].into_iter().chain(ids).collect::<Vec<_>>(), Patience::Long).await?;
        }
        // restic 0.18 reports success although it could not delete a backup.
        let left = self.inventory().await?.backups;
        if let Some(backup) = backups.iter().find(|backup| left.contains(backup)) {
            let repository = &self.context.repository;
            let id = backup.short_id();
            return Err(Error::other(format!("cannot delete backup {id}; check the permissions of {repository}")));
        }
        self.run_alone(&["prune"], Patience::Long).await
    }

    /// Deletes the backups that `keep` does not select, and their data, whichever cluster took them. An empty `keep`
    /// selects all.
    ///
    /// With `per_tag`, `keep` applies to the backups of each tag separately.
    ///
    /// # Errors
    ///
    /// Fails if another process uses the repository.
    pub async fn forget(&self, keep: &Retention, per_tag: bool) -> Result<(), Error> {
        let set = keep.counts().into_iter().filter(|(_, count)| *count > 0);
        let flags: Vec<String> = set.map(|(period, count)| format!("--keep-{period}={count}")).collect();
        if flags.is_empty() {
            return Ok(());
        }
        let groups = if per_tag { "--group-by=tags" } else { "--group-by=host" };
        let mut arguments = vec!["forget", "--prune", "--host", HOST, groups];
        arguments.extend(flags.iter().map(String::as_str));
        self.run_alone(&arguments, Patience::Long).await
    }

    /// Runs a command that needs a lock, even if a dead process has left one.
    pub(super) async fn run_alone(&self, arguments: &[&str], patience: Patience) -> Result<(), Error> {
        match self.run(arguments, patience).await {
            // The first removal takes a stale lock for a live one if a new process happens to have its process ID.
            Err(error) if error.cause == Cause::Locked => {
                self.open().await?;
                self.run(arguments, patience).await
            }
            result => result,
        }
    }
}
