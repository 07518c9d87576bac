//! Applies the records about users' tokens.

use std::sync::Arc;

use super::invitations::decoded;
use crate::base::ids::{PeerId, TokenId};
use crate::brain::Brain;
use crate::effect::BadInput;
use crate::ledger::index::tokens::{TokenRecord, TokenRevocation};

impl Brain {
    /// Applies a `token` record.
    pub(super) fn read_token(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        match decoded::<_, TokenRecord>(TokenId::from_hex(id), value) {
            Some((id, record)) if record.as_ref().is_none_or(|one| one.grant.id == id && one.grant.issuer == owner) => {
                self.state.index.tokens.issued.set(id, owner, record);
            }
            _ => self.cx.report(Some(owner), BadInput::Unreadable),
        }
    }

    /// Applies a `token revocation` record.
    pub(super) fn read_token_revocation(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let Some((id, revocation)) = decoded::<_, TokenRevocation>(TokenId::from_hex(id), value) else {
            return self.cx.report(Some(owner), BadInput::Unreadable);
        };
        let revoked = Arc::make_mut(&mut self.state.index.tokens.revoked);
        let lost = revoked.get(&id).map(|(_, held)| held.expires).max().filter(|_| revocation.is_none());
        revoked.set(id, owner, revocation);
        if let Some(expires) = lost {
            self.token_revocation_lost(id, expires);
        }
    }
}
