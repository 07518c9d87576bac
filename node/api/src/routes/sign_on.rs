//! The part of the route table that concerns single sign-on.

use super::route::{Section, delete, get, post};
use super::table::CLUSTER;
use crate::http::authorize::Access::Public;
use crate::sign_on::{providers, sign_in};

pub fn section() -> Section {
    let introduction = "Tokens for the users of OpenID Connect providers. See [Single sign-on](teams/sign-on.md).";
    let routes = vec![
        get("/v1/sso", Public, sign_in::options).for_peers().about("List the providers at which people sign in."),
        get("/v1/sso/begin", Public, sign_in::begin)
            .for_peers()
            .about("Begin a sign-in. The peer stores nothing, so any peer can finish it."),
        post("/v1/sso/finish", Public, sign_in::finish)
            .for_peers()
            .about("Exchange the code from the provider's redirect for a token."),
        post("/v1/sso/exchange", Public, sign_in::exchange)
            .for_peers()
            .about("Exchange the identity token of a CI job for a token."),
        get("/v1/sso/providers", CLUSTER, providers::list).about("List the providers and their rules."),
        post("/v1/sso/providers", CLUSTER, providers::add).about("Add or replace a provider. It must be reachable."),
        delete("/v1/sso/providers/{name}", CLUSTER, providers::remove)
            .about("Remove a provider. That also removes its rules and revokes its tokens."),
        post("/v1/sso/providers/{name}/rules", CLUSTER, providers::add_rule)
            .about("Add a rule. Adding the same rule again changes nothing."),
        delete("/v1/sso/rules/{id}", CLUSTER, providers::remove_rule)
            .about("Remove a rule. That also revokes the tokens that it may have given."),
    ];
    Section { name: "Single sign-on", introduction, routes }
}
