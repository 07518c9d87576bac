//! Sends notifications.
//!
//! - `facts` measures what only this machine knows.
//! - `work` drives the notifier and performs its deliveries.

mod facts;
mod work;

use rialto_node_outbound::Error;
use rialto_operations::notify::{NotifyBody, NotifyMessage};

pub use self::facts::MOUNT_POINTS;
pub(crate) use self::work::start;
use crate::{Context, outbound};

pub async fn delete_secret(context: &Context, secret: String) {
    if let Err(error) = context.secrets.put(secret, None).await {
        tracing::warn!(%error, "cannot delete the secret of a notification target");
    }
}

/// Sends a message to the target whose settings are in `secret`.
pub async fn deliver(context: &Context, scope: &str, secret: &str, message: &NotifyMessage) -> Result<(), Error> {
    let unreadable = || Error::Unreachable("this machine cannot read the target's secret yet".into());
    let value = context.secrets.read(secret.into()).await.ok().flatten().ok_or_else(unreadable)?;
    let target: NotifyBody = serde_json::from_slice(&value).map_err(|_| unreadable())?;
    rialto_node_notify::deliver(outbound::client(&context.handle, scope), &target, message).await
}
