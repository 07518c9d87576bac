//! Applies the records about users' tokens.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::{checked, unreadable};
use crate::base::codec::decode;
use crate::base::ids::{PeerId, TokenId};
use crate::brain::context::Context;
use crate::ledger::index::set_by_owner;
use crate::ledger::index::tokens::{KeepingDeparture, TokenRecord, TokenRevocation};

impl State {
    pub(super) fn read_token(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = TokenId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let record = checked(cx, owner, value, |one: &TokenRecord| one.grant.id == id)?;
        let tokens = &mut self.index.tokens;
        let (issued, adopted) = match record {
            Some(record) if record.grant.issuer != owner => (None, Some(record)),
            record => (record, None),
        };
        tokens.issued.set(id, owner, issued);
        if adopted.is_some() || tokens.adopted.contains(&id) {
            Arc::make_mut(&mut tokens.adopted).set(id, owner, adopted);
        }
        None
    }

    /// Indexes the tokens that a `departure` record keeps. Most such records keep none.
    pub(super) fn read_kept_tokens(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let Some(peer) = PeerId::from_hex(id) else { return };
        let departure = value.and_then(|value| decode::<KeepingDeparture>(value).ok());
        let kept = departure.filter(|departure| departure.peer == peer).map(|departure| departure.kept_tokens);
        set_by_owner(Arc::make_mut(&mut self.index.tokens.kept), peer, owner, kept);
    }

    pub(super) fn read_token_revocation(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        id: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let id = TokenId::from_hex(id).or_else(|| unreadable(cx, owner))?;
        let revocation = checked::<TokenRevocation>(cx, owner, value, |_| true)?;
        let revoked = Arc::make_mut(&mut self.index.tokens.revoked);
        let lost = revoked.get(&id).map(|(_, held)| held.expires).max().filter(|_| revocation.is_none());
        revoked.set(id, owner, revocation);
        lost.map(|expires| Applied::TokenRevocationLost { id, expires })
    }
}
