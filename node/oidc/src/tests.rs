//! Tests against a scripted provider. The dashboard's tests use a real one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use openidconnect::core::{CoreEdDsaPrivateSigningKey, CoreHmacKey, CoreJwsSigningAlgorithm as Algorithm};
use openidconnect::url::Url;
use openidconnect::{JsonWebKeyId, PrivateSigningKey};
use rialto_node_outbound::{Client, Unrestricted};
use rialto_operations::sign_in::{GOOGLE, SignInCode, SsoProviderSpec};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::{Error, Issuer, is_addressed_to};

const SECONDS: u64 = 1_800_000_000;
const NOW: u64 = SECONDS * 1000;
const DISCOVERY: &str = "/.well-known/openid-configuration";

fn key(seed: u8) -> CoreEdDsaPrivateSigningKey {
    let header = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
    let der = STANDARD.encode([&header[..], &[seed; 32]].concat());
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{der}\n-----END PRIVATE KEY-----\n");
    CoreEdDsaPrivateSigningKey::from_ed25519_pem(&pem, Some(JsonWebKeyId::new(seed.to_string()))).unwrap()
}

fn jwt(header: Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let input = [&header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{input}.{}", URL_SAFE_NO_PAD.encode(sign(input.as_bytes())))
}

fn signed(seed: u8, id: &str, claims: &Value) -> String {
    jwt(json!({"alg": "EdDSA", "kid": id}), claims, |input| key(seed).sign(&Algorithm::EdDsa, input).unwrap())
}

/// A server with one document for each path. It records the paths that it is asked for.
#[derive(Clone)]
struct Server {
    url: String,
    documents: Arc<Mutex<BTreeMap<String, Value>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Like GitHub Actions, it has no authorization endpoint at first.
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = Self { url: url.clone(), documents: Arc::default(), requests: Arc::default() };
        server.set(DISCOVERY, json!({"issuer": url, "jwks_uri": format!("{url}/keys")}));
        server.publish_key(1);
        tokio::spawn(server.clone().serve(listener));
        server
    }

    async fn serve(self, listener: TcpListener) {
        loop {
            let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
            while !head.ends_with("\r\n\r\n") {
                assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await.unwrap();
            let path = head.split(' ').nth(1).unwrap();
            self.requests.lock().unwrap().push(path.into());
            let found = self.documents.lock().unwrap().get(path).map(Value::to_string);
            let (status, body) = found.map_or((503, String::new()), |body| (200, body));
            let response = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    fn set(&self, path: &str, document: Value) {
        self.documents.lock().unwrap().insert(path.into(), document);
    }

    fn publish_key(&self, seed: u8) {
        self.set("/keys", json!({"keys": [key(seed).as_verification_key()]}));
    }

    fn offer_sign_in(&self, authorization: &str) {
        let url = &self.url;
        let document = json!({
            "issuer": url, "jwks_uri": format!("{url}/keys"), "authorization_endpoint": authorization,
            "token_endpoint": format!("{url}/token"), "userinfo_endpoint": format!("{url}/me"),
        });
        self.set(DISCOVERY, document);
    }

    fn count(&self, path: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|one| *one == path).count()
    }

    fn claims(&self, changes: Value) -> Value {
        let mut claims = json!({"iss": self.url, "aud": "rialto", "sub": "7", "iat": SECONDS, "exp": SECONDS + 60});
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        claims
    }
}

fn issuer(url: &str) -> Result<Issuer, Error> {
    let mut spec = SsoProviderSpec::default();
    (spec.issuer, spec.audience) = (url.into(), "rialto".into());
    Issuer::new(spec, Client::new(Arc::new(Unrestricted)))
}

#[tokio::test]
async fn expired_foreign_and_unsigned_tokens_are_refused() {
    let server = Server::start().await;
    let issuer = issuer(&server.url).unwrap();
    let with = |changes| signed(1, "1", &server.claims(changes));
    let valid = with(json!({"aud": ["other", "rialto"], "nbf": SECONDS + 5, "repository": "acme/shop"}));
    assert!(is_addressed_to(&valid, issuer.spec()));
    assert_eq!(issuer.verify(&valid, NOW).await.unwrap()["repository"], "acme/shop");

    let plain = server.claims(json!({}));
    let public = CoreHmacKey::new(serde_json::to_vec(&key(1).as_verification_key()).unwrap());
    let with_mac = |input: &[u8]| public.sign(&Algorithm::HmacSha256, input).unwrap();
    let with_header = |header| jwt(header, &plain, |input| key(1).sign(&Algorithm::EdDsa, input).unwrap());
    issuer.verify(&with_header(json!({"alg": "EdDSA", "typ": "JWT"})), NOW).await.unwrap();
    for (token, reason) in [
        (with(json!({"exp": SECONDS})), "has expired"),
        (with(json!({"exp": null})), "is not a JWT"),
        (with(json!({"nbf": SECONDS + 600})), "is not valid yet"),
        (with(json!({"iss": "https://other.example"})), "another issuer"),
        (with(json!({"aud": "other"})), "another audience"),
        (signed(2, "1", &plain), "not signed by a key of the provider"),
        (signed(2, "2", &plain), "not signed by a key of the provider"),
        (jwt(json!({"alg": "EdDSA", "kid": "1"}), &plain, |_| Vec::new()), "not signed by a key of the provider"),
        (jwt(json!({"alg": "none"}), &plain, |_| Vec::new()), "is not signed"),
        (jwt(json!({"alg": "HS256", "kid": "1"}), &plain, with_mac), "public-key algorithm"),
        ("a.b".into(), "is not a JWT"),
        (with(json!({"exp": "inf"})), "claim exp"),
        (with(json!({"nbf": (SECONDS + 600).to_string()})), "claim nbf"),
        (with(json!({"sub": null})), "claim sub"),
        (with_header(json!({"alg": "EdDSA", "typ": "at+jwt"})), "header typ"),
        (with_header(json!({"alg": "EdDSA", "crit": ["b64"]})), "crit"),
        (with_header(json!({"alg": "RS256", "kid": "1"})), "not signed by a key of the provider"),
        (with_header(json!({"alg": "EdDSA", "kid": "2"})), "not signed by a key of the provider"),
    ] {
        let result = issuer.verify(&token, NOW).await;
        assert!(matches!(&result, Err(Error::Refused(why)) if why.contains(reason)), "{reason}: {result:?}");
    }
}

#[tokio::test]
async fn keys_are_cached_and_follow_a_rotation() {
    let server = Server::start().await;
    let issuer = issuer(&server.url).unwrap();
    let [old, new] = [1, 2].map(|seed| signed(seed, &seed.to_string(), &server.claims(json!({}))));
    issuer.verify(&old, NOW).await.unwrap();
    server.publish_key(2);
    // A loaded machine must not end the pause early.
    let mut cache = issuer.cache.lock().await;
    cache.pause_until = cache.usable_until;
    drop(cache);
    for _ in 0..3 {
        assert!(issuer.verify(&old, NOW).await.is_ok() && issuer.verify(&new, NOW).await.is_err());
    }
    assert_eq!(server.count("/keys"), 1);

    issuer.cache.lock().await.pause_until = None;
    assert!(issuer.verify(&new, NOW).await.is_ok() && issuer.verify(&old, NOW).await.is_err());

    server.documents.lock().unwrap().clear();
    let mut cache = issuer.cache.lock().await;
    (cache.pause_until, cache.fresh_until) = (None, None);
    drop(cache);
    issuer.verify(&new, NOW).await.expect("the keys outlast an outage");
    issuer.cache.lock().await.usable_until = None;
    assert!(matches!(issuer.verify(&new, NOW).await, Err(Error::Unavailable(_))));
}

#[tokio::test]
async fn another_peer_finishes_a_sign_in_only_for_the_client_that_began_it() {
    let server = Server::start().await;
    server.offer_sign_in(&format!("{}/auth", server.url));
    let mut code = SignInCode::default();
    code.redirect_uri = "http://127.0.0.1:1/callback".into();
    let start = issuer(&server.url).unwrap().begin(&code.redirect_uri).await.unwrap();
    let query: BTreeMap<String, String> = Url::parse(&start.url).unwrap().query_pairs().into_owned().collect();
    assert_eq!([&query["state"], &query["code_challenge_method"]], [&start.state, "S256"]);
    assert!(!start.url.contains(&start.verifier));

    let claims = server.claims(json!({"nonce": query["nonce"], "email": "chosen@example.org", "team": "a"}));
    server.set("/token", json!({"access_token": "x", "token_type": "Bearer", "id_token": signed(1, "1", &claims)}));
    server.set("/me", json!({"sub": "7", "groups": ["dev"], "team": "b", "email_verified": true}));
    let other = issuer(&server.url).unwrap();
    code.verifier = "v".repeat(43);
    assert!(other.finish(&code, None, NOW).await.unwrap_err().to_string().contains("another sign-in"));

    code.verifier = start.verifier;
    let claims = other.finish(&code, None, NOW).await.unwrap();
    assert_eq!((&claims["groups"], &claims["team"], claims.get("email")), (&json!(["dev"]), &json!("a"), None));
    server.set("/me", json!({"sub": "8", "groups": ["dev"]}));
    assert_eq!(other.finish(&code, None, NOW).await.unwrap().get("groups"), None);

    code.iss = Some("https://other.example".into());
    assert!(other.finish(&code, None, NOW).await.is_err());
    assert_eq!(server.count("/token"), 3);
}

#[tokio::test]
async fn unusable_providers_are_reported() {
    for url in ["id.example", "http://id.example", "https://id.example/?a", "https://ada:x@id.example"] {
        assert!(matches!(issuer(url), Err(Error::Invalid(_))), "{url}");
    }
    let server = Server::start().await;
    let failure = async |url: &str| issuer(url).unwrap().check().await.unwrap_err().to_string();
    assert!(failure(&server.url).await.contains("no sign-in for people"));
    assert!(failure(&format!("{}/", server.url)).await.contains("calls itself"));
    server.offer_sign_in("javascript:alert(1)");
    assert!(failure(&server.url).await.contains("without https://"));
}

#[tokio::test]
async fn the_type_of_a_claim_that_is_not_needed_fails_no_sign_in() {
    let server = Server::start().await;
    server.offer_sign_in(&format!("{}/auth", server.url));
    let issuer = issuer(&server.url).unwrap();
    let mut code = SignInCode::default();
    code.redirect_uri = "http://localhost:1/callback".into();
    let start = issuer.begin(&code.redirect_uri).await.unwrap();
    let query: BTreeMap<String, String> = Url::parse(&start.url).unwrap().query_pairs().into_owned().collect();
    code.verifier = start.verifier;
    let names = "iat auth_time acr amr azp at_hash name picture email email_verified address updated_at locale groups";
    for value in [json!("2025-12-23T10:59:07.841Z"), json!(1.5), json!([1]), json!({"a": 1}), json!(true), json!(null)]
    {
        let mut claims = server.claims(json!({"sub": 7, "nonce": query["nonce"]}));
        names.split(' ').for_each(|name| claims[name] = value.clone());
        server.set("/token", json!({"access_token": "x", "expires_in": value, "id_token": signed(1, "1", &claims)}));
        server.set("/me", json!({"sub": 7, "team": "a", "updated_at": value}));
        let found = issuer.finish(&code, None, NOW).await.unwrap();
        assert_eq!((&found["sub"], &found["team"]), (&json!("7"), &json!("a")), "{value}");
    }
    server.set("/token", json!({"error": "invalid_grant", "error_description": "used"}));
    let refusal = Error::Refused("the provider refused the code: invalid_grant: used".into());
    assert_eq!(issuer.finish(&code, None, NOW).await, Err(refusal));
}

#[test]
fn an_address_counts_if_the_provider_or_the_administrator_vouches_for_it() {
    let mut issuer = issuer("https://id.example").unwrap();
    for (mut claims, is_trusted, counts) in [
        (json!({"email_verified": true}), false, true),
        (json!({"email_verified": "true"}), false, true),
        (json!({"xms_edov": true}), false, true),
        (json!({"xms_edov": "1"}), false, true),
        (json!({"xms_edov": false}), false, false),
        (json!({"email_verified": false, "xms_edov": true}), false, false),
        (json!({"email_verified": "false"}), false, false),
        (json!({}), false, false),
        (json!({}), true, true),
        (json!({"email_verified": false}), true, true),
    ] {
        claims["email"] = json!("ada@example.org");
        issuer.spec.trust_email = is_trusted;
        assert_eq!(issuer.usable(claims.as_object().unwrap().clone()).contains_key("email"), counts, "{claims}");
    }
}

#[test]
fn only_google_may_omit_the_scheme_of_its_issuer() {
    for (url, expected) in [(GOOGLE, true), ("https://id.example", false)] {
        let token = signed(1, "1", &json!({"iss": url.strip_prefix("https://"), "aud": "rialto"}));
        assert_eq!(is_addressed_to(&token, issuer(url).unwrap().spec()), expected);
    }
}
