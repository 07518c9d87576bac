//! Holds back the tasks of a restored cluster until their volumes have come back.
//!
//! A backup lists volumes without their contents. Without this hold, a database would start on an empty volume.

use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::ledger::index::awaited::AwaitedVolume;
use crate::ledger::record::Kind;

/// Lets the tasks of an awaited volume start. Returns `false` if the volume is not awaited.
pub(super) fn settle_awaited(env: &mut Env, name: &str) -> bool {
    let Some(awaited) = env.state.index().volumes.awaited.get(name) else { return false };
    let value = encode(&AwaitedVolume { settled: true, ..awaited.clone() });
    env.write_and_apply(Kind::AWAITED_VOLUME, name, Some(value), Urgency::Now);
    let by = env.cx.by_user();
    volumes::note_volume(env, name, &format!("no longer awaits its data from before the restore, as requested{by}"));
    true
}
