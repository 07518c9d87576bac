//! A backup taken at any member restores the apps and their history, whatever faults came before.

use rialto_protocol::backup::Founding;
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::ledger::record::Signature;
use rialto_protocol::{Brain, Config, FORGET_AFTER_MS, Now, Restored};

use super::settles;
use crate::World;

/// Restores a backup of the last honest member, and describes the first difference from that member's view.
pub fn difference(world: &World) -> Option<String> {
    let at = settles::honest(world).last()?;
    let before = settles::look(world, at)?;
    let (me, nonce, now) = (PeerId([1; 32]), [2; 16], Now { ms: 0, wall: world.wall_ms() });
    let mut founding = Founding::new(me, nonce, now.wall);
    if let Err(error) = founding.add_backup(&before.backup()) {
        return Some(format!("the backup of m{at} cannot be restored: {error}"));
    }
    let records = founding.into_drafts().into_iter().flat_map(|draft| draft.seal(Signature([0; 64])).1).collect();
    let config = Config {
        me,
        cluster: ClusterId::of_founder(&me, &nonce),
        founding: Some(nonce),
        chain: Vec::new(),
        seed: 0,
        minority_hold_ms: None,
        forget_after_ms: FORGET_AFTER_MS,
    };
    let (brain, _) = Brain::new(config, Restored { records, ..Restored::default() }, now);
    let after = brain.view(now);
    let (expected, found) = (settles::wanted(&before), settles::wanted(&after));
    if expected != found {
        let extra = || found.iter().find(|app| !expected.contains(app));
        let differs = expected.iter().find(|app| !found.contains(app)).or_else(extra).map(|app| &app.app);
        return Some(format!("the backup of m{at} restores other apps, starting with {differs:?}"));
    }
    // A history lists a change only once it is durable, so the restored one can be longer.
    let is_kept = |name: &str| {
        let [old, new] = [&before, &after].map(|view| view.history(name, false).map(|history| history.revisions));
        let (old, mut new) = (old.unwrap_or_default(), new.unwrap_or_default());
        new.retain(|row| old.contains(row));
        old == new
    };
    let differs = expected.iter().find(|app| !is_kept(&app.app))?;
    Some(format!("the backup of m{at} restores another history of {}", differs.app))
}
