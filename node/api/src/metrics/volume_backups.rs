//! Collects the metrics of the backups of volumes.

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::http::error::Problem;

/// Adds the metrics of the namespace `only`, or of all.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api, only: Option<String>) -> Result<(), Problem> {
    let is_meant = move |name: &str| only.as_deref().is_none_or(|only| only == name);
    let backups = api.read_unconfined(move |view| view.monitored_backups(is_meant));
    for backup in backups.await? {
        let labels = [backup.namespace.as_str(), backup.volume.as_str()];
        if let Some(age_ms) = backup.age_ms {
            scrape.add(&metric::VOLUME_BACKUP_AGE, &labels, age_ms as f64 / 1_000.0);
        }
        scrape.add_flag(&metric::VOLUME_BACKUP_FAILED, &labels, backup.failed);
        scrape.add_flag(&metric::VOLUME_BACKUP_OVERDUE, &labels, backup.overdue);
    }
    Ok(())
}
