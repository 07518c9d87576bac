//! P4: a machine ends a claim only for a peer that, in its current view, may be the app's steward.

use rialto_protocol::base::ids::{ClaimId, PeerId};
use rialto_protocol::view::View;
use rialto_protocol::wire::Message;
use rialto_protocol::{Brain, Now};

/// A claim that a peer tries to stop without authority.
#[derive(Clone, Debug)]
pub struct UnauthorizedStop {
    claim: ClaimId,
    app: String,
}

impl UnauthorizedStop {
    /// Inspects a message from a hostile peer before `brain` handles it. Returns the claim if the message is an
    /// unauthorized stop of a live claim.
    pub fn by(brain: &Brain, now: Now, from: &PeerId, message: &Message) -> Option<Self> {
        let Message::Stop { claim, app, .. } = message else { return None };
        let unauthorized = Self { claim: *claim, app: app.name.clone() };
        let goes_on = unauthorized.state(brain.view(now)).is_some_and(|state| state != "stopping");
        (goes_on && !brain.may_steward(app, from)).then_some(unauthorized)
    }

    fn state(&self, view: View<'_>) -> Option<String> {
        let claims = view.claims(&self.app).into_iter();
        claims.filter(|one| one.claim == self.claim).map(|one| one.row.state).next()
    }

    /// Checks that the brain ignored the message.
    pub fn judge(&self, machine: usize, brain: &Brain, now: Now) -> Result<(), String> {
        match self.state(brain.view(now)) {
            Some(state) if state == "stopping" => {
                Err(format!("m{machine} stopped a claim of {} for a peer that is not its steward", self.app))
            }
            _ => Ok(()),
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use UnauthorizedStop as Usurped;
