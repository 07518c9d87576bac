//! Publishes this machine's listeners.

use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::listeners::Listeners;

/// Writes this machine's record if it has changed.
pub(in crate::brain) fn set_listeners(env: &mut Env, request: u64, listeners: Listeners) -> Result<(), RequestError> {
    let listeners = listeners.bounded();
    if env.state.index().listeners.get(&env.cx.me()) != Some(&listeners) {
        env.write_and_apply(Kind::LISTENERS, "", Some(encode(&listeners)), Urgency::Now);
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}
