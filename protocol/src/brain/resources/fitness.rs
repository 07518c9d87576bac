//! Publishes the abilities that this machine lacks.

use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::model::fitness::Ability;
use crate::model::volume_move::bounded_reason;

/// Records why this machine lacks an ability, or deletes that record. An unchanged result writes nothing.
pub(in crate::brain) fn record_trial(env: &mut Env, ability: Ability, result: Result<(), String>) {
    let reason = result.err().map(|reason| bounded_reason(&reason));
    if env.state.lack(&env.cx.me(), ability) != reason.as_deref() {
        env.write_and_apply(Kind::LACK, ability.key(), reason.as_ref().map(encode), Urgency::Now);
    }
}
