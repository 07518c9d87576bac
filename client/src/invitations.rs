//! The calls that create, list and revoke invitations.

use std::time::Duration;

use hyper::Method;
use rialto_protocol::api::{Envelope, Invitations, IssuedInvitation, RevokedInvitation};
use serde_json::json;

use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Like [`Client::invite`], and also returns the invitation's ID. Without `uses`, the invitation is reusable.
    pub async fn create_invitation(
        &self,
        ttl: Duration,
        uses: Option<u32>,
    ) -> Result<Envelope<IssuedInvitation>, Error> {
        let body = match uses {
            Some(uses) => json!({ "ttl_seconds": ttl.as_secs(), "uses": uses }),
            // A peer of protocol 2 rejects this body, because it has no count.
            None => json!({ "ttl_seconds": ttl.as_secs(), "reusable": true }),
        };
        self.call_json(Call::with(Method::POST, "/v1/invitations", &body)).await
    }

    /// Lists the open invitations of all members (`GET /v1/invitations`).
    pub async fn invitations(&self) -> Result<Envelope<Invitations>, Error> {
        self.call_json(Call::get("/v1/invitations")).await
    }

    /// Revokes an invitation by its ID, a prefix of that, or its token (`DELETE /v1/invitations/{invitation}`).
    pub async fn revoke_invitation(&self, invitation: &str) -> Result<Envelope<RevokedInvitation>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/invitations/{}", escaped(invitation)))).await
    }
}
