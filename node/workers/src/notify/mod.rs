//! Sends notifications.
//!
//! - `deferred` repeats a mail for the recipients that a server has put off.
//! - `facts` measures what only this machine knows.
//! - `work` drives the notifier and performs its deliveries.

mod deferred;
mod facts;
mod work;

use rialto_node_notify::{Missed, deliver_to_any};
use rialto_node_outbound::Error;
use rialto_operations::notify::{Delivery, NotifyBody, NotifyMessage};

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
    let target = read_target(context, secret).await?;
    rialto_node_notify::deliver(outbound::client(&context.handle, scope), &target, message).await
}

async fn read_target(context: &Context, secret: &str) -> Result<NotifyBody, Error> {
    let unreadable = || Error::Unreachable("this machine cannot read the target's secret yet".into());
    let value = context.secrets.read(secret.into()).await.ok().flatten().ok_or_else(unreadable)?;
    serde_json::from_slice(&value).map_err(|_| unreadable())
}

/// Delivers a message to some recipients of its target, or to all. It fails only if it reaches nobody.
async fn attempt(context: &Context, delivery: &Delivery, only: Option<&[String]>) -> Result<Option<Missed>, Error> {
    let mut target = read_target(context, &delivery.secret).await?;
    target.to.retain(|to| only.is_none_or(|only| only.contains(to)));
    deliver_to_any(outbound::client(&context.handle, &delivery.scope), &target, &delivery.message).await
}
