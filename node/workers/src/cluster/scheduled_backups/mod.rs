//! Takes this machine's turns at the cluster's scheduled backups (`run`), and at the volumes of a restored cluster
//! (`recovery`).

mod recovery;
mod run;

use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::restic::{Credentials, OnHost, Restic, Target};
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::cluster_backup::{BackupChange, SECRET};
use rialto_protocol::view::View;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::Context;
use crate::http::error::{Problem, sentence};

/// The longest sleep before a scheduled time. A timer notices neither a suspension nor a step of the clock.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// The value of the backups' secret, as JSON. It has no `Debug`, which keeps it out of logs.
#[derive(Serialize, Deserialize)]
pub struct Keys {
    passphrase: String,
    credentials: String,
}

impl Keys {
    pub fn new(passphrase: String, credentials: String) -> Self {
        Self { passphrase, credentials }
    }

    /// Reads the keys that `rialto backups enable` has stored.
    pub async fn stored(context: &Context) -> Result<Self, Problem> {
        let json = context.secrets.read(SECRET.into()).await?;
        let keys = json.and_then(|json| serde_json::from_slice(&json).ok());
        keys.ok_or_else(|| Problem::invalid("the passphrase is missing").hint("run `rialto backups enable` again"))
    }

    /// The cluster's repository at a target.
    pub async fn open(&self, target: &Target) -> Result<Restic, Problem> {
        let credentials = Credentials::parse(self.credentials.as_bytes())?.with_password(&self.passphrase);
        Ok(Restic::new(Arc::new(OnHost::default()), &target.of_cluster(), &credentials).await?)
    }
}

pub(crate) fn start(context: &Arc<Context>) {
    supervise(Name::ClusterBackups, &context.closing, context.clone(), |context| Box::pin(serve(context)));
}

/// Both kinds of work share a worker, because one record ends what its earlier run has left of either.
async fn serve(context: &Arc<Context>) -> Result<(), Failure> {
    if context.read(|view| view.has_backup_work()).await? {
        report(context, BackupChange::Restarted).await?;
    }
    tokio::try_join!(run::serve(context), recovery::serve(context)).map(drop)
}

/// Waits until `turn` gives this machine work without a delay, which is in ms. Without work, it sets no timer.
async fn next_turn<T: Send + 'static>(context: &Context, turn: fn(View<'_>) -> Option<(u64, T)>) -> Result<T, Failure> {
    loop {
        let changed = context.handle.cluster_change();
        let next = context.read(turn).await?;
        succeeded();
        match next {
            Some((0, work)) => return Ok(work),
            Some((delay_ms, _)) => _ = timeout(Duration::from_millis(delay_ms).min(SLEEP_MAX), changed).await,
            None => _ = changed.await,
        }
    }
}

pub async fn record(context: &Context, change: BackupChange) -> Result<(), Problem> {
    let at = context.read(|view| view.cluster_time()).await.map_err(|_| Problem::going_down())?;
    context.handle.submit(ClientRequest::ClusterBackup { at, change }).await?;
    Ok(())
}

/// Like [`record`], for a change without which the worker cannot continue.
async fn report(context: &Context, change: BackupChange) -> Result<(), Failure> {
    record(context, change).await.map_err(|problem| sentence(&problem).into())
}
