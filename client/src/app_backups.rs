//! Backs up, restores and drills whole apps.

use hyper::Method;
use rialto_protocol::api::Envelope;
use rialto_recovery::api::{AppBackups, AppRestoreBody, BackupPlace, CancelRestoreBody, DrillBody, RecoveryLine};

use crate::calls::{Query, escaped};
use crate::session::REPOSITORY_TIME;
use crate::transport::Call;
use crate::{Client, Error, Lines};

impl Client {
    /// Backs up an app's revision, secrets and volumes (`POST /v1/apps/{app}/backups`).
    ///
    /// The last line is [`RecoveryLine::Saved`] or [`RecoveryLine::Failed`].
    pub async fn back_up_app(&self, app: &str) -> Result<Lines<RecoveryLine>, Error> {
        self.follow(Call::bare(Method::POST, path(app, "backups"))).await
    }

    /// Lists the backups of an app, oldest first (`GET /v1/apps/{app}/backups`).
    pub async fn app_backups(&self, app: &str, place: &BackupPlace) -> Result<Envelope<AppBackups>, Error> {
        let mut query = Query::new(path(app, "backups"));
        query.add("target", place.target.as_deref());
        query.add("secret", place.secret.as_deref());
        self.call_json(Call::get(query.0).waiting(2 * REPOSITORY_TIME)).await
    }

    /// Restores an app (`POST /v1/apps/{app}/restore`). Dropping the stream does not end the restore.
    ///
    /// The last line is [`RecoveryLine::Restored`], [`RecoveryLine::Planned`] or [`RecoveryLine::Failed`].
    pub async fn restore_app(&self, app: &str, body: &AppRestoreBody) -> Result<Lines<RecoveryLine>, Error> {
        self.follow(Call::with(Method::POST, path(app, "restore"), body)).await
    }

    /// Follows the restore with this ID, or else the app's last one (`GET /v1/apps/{app}/restore`).
    ///
    /// The first line is [`RecoveryLine::Accepted`], and the last is [`RecoveryLine::Restored`] or [`RecoveryLine::Failed`].
    pub async fn follow_restore(&self, app: &str, id: Option<&str>) -> Result<Lines<RecoveryLine>, Error> {
        let mut query = Query::new(path(app, "restore"));
        query.add("id", id);
        self.follow(Call::get(query.0)).await
    }

    /// Cancels an app's restore (`POST /v1/apps/{app}/restore/cancel`).
    ///
    /// The last line is [`RecoveryLine::Cancelled`] or [`RecoveryLine::Failed`].
    pub async fn cancel_restore(&self, app: &str, body: &CancelRestoreBody) -> Result<Lines<RecoveryLine>, Error> {
        self.follow(Call::with(Method::POST, path(app, "restore/cancel"), body)).await
    }

    /// Runs a drill (`POST /v1/apps/{app}/drill`). Dropping the stream abandons it.
    ///
    /// The last line is [`RecoveryLine::Passed`] or [`RecoveryLine::Failed`].
    pub async fn drill(&self, app: &str, body: &DrillBody) -> Result<Lines<RecoveryLine>, Error> {
        self.follow(Call::with(Method::POST, path(app, "drill"), body)).await
    }
}

fn path(app: &str, action: &str) -> String {
    format!("/v1/apps/{}/{action}", escaped(app))
}
