//! Signs in at identity providers, and manages them and their rules.

use hyper::Method;
use rialto_operations::sign_in::{
    SignInCode, SignInExchange, SignInOptions, SignInStart, SignedIn, SsoProviderBody, SsoProviderRow, SsoProviders,
    SsoRemoval, SsoRuleBody, SsoRuleRow,
};
use rialto_protocol::api::Envelope;

use crate::calls::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the providers at which people sign in (`GET /v1/sso`). It needs no token.
    pub async fn sign_in_options(&self) -> Result<Envelope<SignInOptions>, Error> {
        self.call_json(Call::get("/v1/sso")).await
    }

    /// Returns the page at which a person signs in (`GET /v1/sso/begin`). It needs no token.
    pub async fn begin_sign_in(&self, provider: &str, redirect_uri: &str) -> Result<Envelope<SignInStart>, Error> {
        let mut query = Query::new("/v1/sso/begin");
        query.add("provider", Some(provider));
        query.add("redirect_uri", Some(redirect_uri));
        self.call_json(Call::get(query.0)).await
    }

    /// Exchanges the code from the provider's redirect for a token (`POST /v1/sso/finish`).
    pub async fn finish_sign_in(&self, code: &SignInCode) -> Result<Envelope<SignedIn>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/sso/finish", code)).await
    }

    /// Exchanges the identity token of a CI job for a token (`POST /v1/sso/exchange`).
    pub async fn exchange_identity(&self, body: &SignInExchange) -> Result<Envelope<SignedIn>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/sso/exchange", body)).await
    }

    /// Lists the providers and their rules (`GET /v1/sso/providers`).
    pub async fn sso_providers(&self) -> Result<Envelope<SsoProviders>, Error> {
        self.call_json(Call::get("/v1/sso/providers")).await
    }

    /// Adds or replaces a provider (`POST /v1/sso/providers`).
    pub async fn add_sso_provider(&self, body: &SsoProviderBody) -> Result<Envelope<SsoProviderRow>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/sso/providers", body)).await
    }

    /// Removes a provider and its rules, and revokes its tokens (`DELETE /v1/sso/providers/{name}`).
    pub async fn remove_sso_provider(&self, name: &str) -> Result<Envelope<SsoRemoval>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/sso/providers/{}", escaped(name)))).await
    }

    /// Adds a rule (`POST /v1/sso/providers/{name}/rules`).
    pub async fn add_sso_rule(&self, provider: &str, body: &SsoRuleBody) -> Result<Envelope<SsoRuleRow>, Error> {
        self.call_json(Call::with(Method::POST, format!("/v1/sso/providers/{}/rules", escaped(provider)), body)).await
    }

    /// Removes a rule, and revokes the tokens that it may have given (`DELETE /v1/sso/rules/{id}`).
    pub async fn remove_sso_rule(&self, id: &str) -> Result<Envelope<SsoRemoval>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/sso/rules/{}", escaped(id)))).await
    }
}
