//! Repeats a mail for the recipients that a server has put off, as it does for a full mailbox or for greylisting.
//!
//! The others have the mail, so the journal counts it as sent. Only this process knows of the remaining recipients.

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_operations::notify::Delivery;
use rialto_primitives::Backoff;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::attempt;
use crate::Context;

const RETRY: Backoff = Backoff::from_ms(5_000, 300_000);
/// The attempts last about an hour.
const ATTEMPTS_MAX: u32 = 17;
/// The mails that wait for one target. A further one replaces the oldest.
const MAILS_MAX: usize = 16;

/// The mails that wait, by their target's secret.
#[derive(Default)]
pub struct Deferred(BTreeMap<String, Vec<AbortOnDropHandle<()>>>);

impl Deferred {
    pub fn add(&mut self, context: &Arc<Context>, delivery: Delivery, recipients: Vec<String>) {
        self.0.retain(|_, mails| {
            mails.retain(|mail| !mail.is_finished());
            !mails.is_empty()
        });
        if recipients.is_empty() {
            return;
        }
        let mails = self.0.entry(delivery.secret.clone()).or_default();
        if mails.len() >= MAILS_MAX {
            drop(mails.remove(0));
        }
        let task = rialto_node_base::background::spawn(repeat(context.clone(), delivery, recipients));
        mails.push(AbortOnDropHandle::new(task));
    }
}

async fn repeat(context: Arc<Context>, delivery: Delivery, mut recipients: Vec<String>) {
    for earlier in 0..ATTEMPTS_MAX {
        sleep(RETRY.delay(earlier)).await;
        if let Ok(missed) = attempt(&context, &delivery, Some(&recipients)).await {
            recipients = missed.map(|missed| missed.deferred).unwrap_or_default();
        }
        if recipients.is_empty() {
            return;
        }
    }
    let Delivery { scope, message, .. } = &delivery;
    tracing::warn!(scope, name = message.target, id = message.id, "gave up on some recipients of a notification");
}
