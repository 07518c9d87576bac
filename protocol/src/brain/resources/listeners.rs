//! Publishes this machine's listeners.

use crate::base::codec::encode;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::listeners::Listeners;

impl Brain {
    /// Writes this machine's record if it has changed.
    pub(in crate::brain) fn set_listeners(&mut self, request: u64, listeners: Listeners) -> Result<(), RequestError> {
        let listeners = listeners.bounded();
        if self.state.index().listeners.get(&self.cx.me()) != Some(&listeners) {
            self.write_and_read(Kind::LISTENERS, "", Some(encode(&listeners)), Urgency::Now);
        }
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }
}
