//! The providers `corp` for people and `ci` for jobs, their rules, and the scripted issuer behind both.

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ed25519_dalek::{Signer, SigningKey};
use rialto_chaos::netns::Machine;
use serde_json::{Value, json};

use super::endpoint::URL;
use crate::cluster::{API, retry};
use crate::http::{Request, get, text};

/// The path that begins a sign-in at `corp`.
pub(crate) const BEGIN: &str = "/v1/sso/begin?provider=corp&redirect_uri=http://127.0.0.1:7419/callback";
/// The repository whose jobs have a rule.
pub(crate) const REPOSITORY: &str = "acme/shop";
const CLIENT_SECRET: &str = "secret-of-the-client";
const KEY_SEED: [u8; 32] = [1; 32];

pub(crate) fn create(machine: &Machine) -> Result<()> {
    let post = |path: &str, body: Value| Request::new(&format!("POST /v1/sso/{path}")).json(body).fetch(machine);
    let people = json!({"issuer": URL, "audience": "people", "scopes": ["groups"], "ttl_seconds": 7200});
    post("providers", json!({"name": "corp", "spec": people, "client_secret": CLIENT_SECRET}))?;
    post("providers", json!({"name": "ci", "spec": {"issuer": URL, "audience": "jobs", "ci": true}}))?;
    let auditors = json!({"claims": {"groups": "auditors"}, "namespaces": ["vault"], "role": "viewer"});
    post("providers/corp/rules", auditors)?;
    let jobs = json!({"claims": {"repository": "acme/*"}, "namespaces": ["default"], "role": "deployer"});
    post("providers/ci/rules", jobs)?;
    Ok(())
}

/// Checks that a person and a job get the access of their rules, and that a job without a rule gets none.
pub fn check(machine: &Machine, time: i64) -> Result<()> {
    let person = retry("a sign-in", || finish(&get(machine, BEGIN)?, time)?.fetch(machine))?;
    expect_access(machine, &person, "viewer", "vault")?;
    let job = retry("an exchange", || exchange(REPOSITORY, time).fetch(machine))?;
    expect_access(machine, &job, "deployer", "default")?;
    let status = exchange("other/shop", time).send(machine)?.status;
    ensure!(status == 403, "a job without a rule got the status {status}");
    Ok(())
}

fn expect_access(machine: &Machine, signed_in: &Value, role: &str, namespace: &str) -> Result<()> {
    let token = text(&signed_in["issued"]["token"]);
    let caller = Request::new("GET /v1/whoami").bearer(token).over_tcp(API).fetch(machine)?;
    ensure!(caller["role"] == role && caller["namespaces"] == json!([namespace]), "{caller}");
    Ok(())
}

/// Returns the request that ends a sign-in. Its code is the identity token that the issuer will return.
pub(crate) fn finish(begun: &Value, time: i64) -> Result<Request> {
    let nonce = parameter(text(&begun["url"]), "nonce").context("no nonce")?;
    let code = identity_token(json!({"aud": "people", "groups": ["auditors"], "nonce": nonce}), time);
    let redirect = parameter(BEGIN, "redirect_uri");
    let body = json!({"provider": "corp", "code": code, "verifier": begun["verifier"], "redirect_uri": redirect});
    Ok(Request::new("POST /v1/sso/finish").json(body).over_tcp(API))
}

/// Returns the request with which a job of `repository` signs in.
pub(crate) fn exchange(repository: &str, time: i64) -> Request {
    let token = identity_token(json!({"aud": "jobs", "repository": repository}), time);
    Request::new("POST /v1/sso/exchange").json(json!({"identity_token": token})).over_tcp(API)
}

/// Returns the issuer's response to a request, if it has one. It redeems a code only with the client's secret.
pub(super) fn answer(head: &str, body: &str) -> Option<Value> {
    match head.split(' ').nth(1)? {
        "/.well-known/openid-configuration" => Some(json!({
            "issuer": URL, "jwks_uri": format!("{URL}/keys"),
            "authorization_endpoint": format!("{URL}/authorize"), "token_endpoint": format!("{URL}/token"),
        })),
        "/keys" => {
            let key = URL_SAFE_NO_PAD.encode(SigningKey::from_bytes(&KEY_SEED).verifying_key());
            Some(json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "use": "sig", "kid": "1", "x": key}]}))
        }
        "/token" if head.contains(&STANDARD.encode(format!("people:{CLIENT_SECRET}"))) => {
            Some(json!({"access_token": "unused", "token_type": "bearer", "id_token": parameter(body, "code")?}))
        }
        _ => None,
    }
}

/// Signs a token that is valid for an hour from `time`.
fn identity_token(mut claims: Value, time: i64) -> String {
    claims["iss"] = URL.into();
    claims["sub"] = "ada".into();
    claims["iat"] = time.into();
    claims["exp"] = (time + 3600).into();
    let header = json!({"alg": "EdDSA", "kid": "1"});
    let input = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = SigningKey::from_bytes(&KEY_SEED).sign(input.as_bytes());
    format!("{input}.{}", URL_SAFE_NO_PAD.encode(signature.to_bytes()))
}

fn parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split(['?', '&']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}
