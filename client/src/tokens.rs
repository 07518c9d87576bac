//! The calls that create, list and revoke users' tokens.

use hyper::Method;
use rialto_protocol::api::{Envelope, IssuedToken, RevokedToken, TokenBody, Tokens, WhoAmI};

use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Creates a token, which the responding peer signs (`POST /v1/tokens`).
    pub async fn create_token(&self, body: &TokenBody) -> Result<Envelope<IssuedToken>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/tokens", body)).await
    }

    /// Lists the valid tokens that the caller manages (`GET /v1/tokens`). `all` includes the invalid ones.
    pub async fn tokens(&self, all: bool) -> Result<Envelope<Tokens>, Error> {
        self.call_json(Call::get(if all { "/v1/tokens?all=true" } else { "/v1/tokens" })).await
    }

    /// Revokes a token by its ID, a prefix of that, or its text (`DELETE /v1/tokens/{token}`).
    pub async fn revoke_token(&self, token: &str) -> Result<Envelope<RevokedToken>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/tokens/{}", escaped(token)))).await
    }

    /// Describes the caller (`GET /v1/whoami`).
    pub async fn whoami(&self) -> Result<Envelope<WhoAmI>, Error> {
        self.call_json(Call::get("/v1/whoami")).await
    }
}
