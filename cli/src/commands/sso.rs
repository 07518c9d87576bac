//! `rialto sso`: manages the identity providers and their rules.

use rialto_client::{Client, Error};
use rialto_operations::sign_in::{SsoProviderBody, SsoProviderRow, SsoRuleBody, SsoRuleRow};
use serde::Serialize;

use super::context::argument_or_stdin;
use crate::args::{AddProvider, AddRule, Sso, SsoRule};
use crate::exit::{Exit, Failure, is_unknown_route};
use crate::output::{Output, report};
use crate::{human, peer, prompt, table};

/// One rule in the output of `rule ls`.
#[derive(Serialize)]
struct RuleRow<'a> {
    provider: &'a str,
    #[serde(flatten)]
    rule: &'a SsoRuleRow,
}

pub async fn sso(client: &Client, out: Output, command: Sso) -> Result<(), Failure> {
    match command {
        Sso::Create(options) | Sso::Add(options) => add(client, out, options).await,
        Sso::Ls => {
            let providers = client.sso_providers().await.map_err(failure)?.data.providers;
            if providers.is_empty() {
                report("no identity providers; add one with `rialto sso create`");
            }
            out.data(&providers, || provider_table(&providers))
        }
        Sso::Rm { name, yes } => {
            prompt::confirm(&format!("Remove provider {name} and its rules, and revoke its tokens?"), yes)?;
            let removal = client.remove_sso_provider(&name).await.map_err(failure)?.data;
            report(format!("removed provider {name} and revoked {}", human::count(removal.revoked, "token")));
            out.data(&removal, String::new)
        }
        Sso::Rule(SsoRule::Add(options)) => add_rule(client, out, options).await,
        Sso::Rule(SsoRule::Ls) => {
            let providers = client.sso_providers().await.map_err(failure)?.data.providers;
            let rules =
                providers.iter().flat_map(|row| row.rules.iter().map(|rule| RuleRow { provider: &row.name, rule }));
            let rules: Vec<RuleRow<'_>> = rules.collect();
            if rules.is_empty() {
                report("no rules; add one with `rialto sso rule create`");
            }
            rules.iter().for_each(|row| warn(row.rule));
            out.data(&rules, || rule_table(&rules))
        }
        Sso::Rule(SsoRule::Rm { id, yes }) => {
            prompt::confirm(&format!("Remove rule {id}, and revoke the tokens that it may have given?"), yes)?;
            let removal = client.remove_sso_rule(&id).await.map_err(failure)?.data;
            report(format!("removed rule {id} and revoked {}", human::count(removal.revoked, "token")));
            out.data(&removal, String::new)
        }
    }
}

async fn add(client: &Client, out: Output, options: AddProvider) -> Result<(), Failure> {
    let mut body = SsoProviderBody::default();
    (body.name, body.replace) = (options.name, options.replace);
    (body.spec.issuer, body.spec.ci, body.spec.scopes) = (options.issuer, options.audience.is_some(), options.scopes);
    body.spec.audience = options.audience.or(options.client_id).unwrap_or_default();
    body.spec.root = options.root.as_deref().map(peer::read_certificates).transpose()?;
    body.spec.ttl_seconds = options.ttl.map(|ttl| ttl.as_secs());
    (body.spec.trust_email, body.spec.redirect_localhost) = (options.trust_email, options.redirect_localhost);
    if options.client_secret_stdin {
        body.client_secret = Some(argument_or_stdin("-".into(), "Client secret: ")?.trim().into());
    }
    let row = client.add_sso_provider(&body).await.map_err(failure)?.data;
    let name = &row.name;
    report(match row.rules.is_empty() {
        true => format!("saved provider {name}; give its users access with `rialto sso rule create {name}`"),
        false => format!("saved provider {name}"),
    });
    out.data(&row, String::new)
}

async fn add_rule(client: &Client, out: Output, options: AddRule) -> Result<(), Failure> {
    let mut body = SsoRuleBody::default();
    (body.role, body.namespaces, body.cluster_admin) = (options.role, options.namespace, options.cluster_admin);
    for (name, value) in options.group.map(|group| ("groups".to_owned(), group)).into_iter().chain(options.claims) {
        if body.claims.insert(name.clone(), value).is_some() {
            return Err(Failure::usage(format!("the claim {name} is given twice")).hint("add one rule for each value"));
        }
    }
    let rule = client.add_sso_rule(&options.provider, &body).await.map_err(failure)?.data;
    report(format!("added rule {}: {rule}", rule.id));
    warn(&rule);
    out.data(&rule, String::new)
}

fn warn(rule: &SsoRuleRow) {
    if let Some(warning) = &rule.warning {
        report(format!("warning: rule {}: {warning}", rule.id));
    }
}

/// Converts an error. An older peer lacks these routes.
fn failure(error: Error) -> Failure {
    if is_unknown_route(&error) { unsupported() } else { error.into() }
}

pub(super) fn unsupported() -> Failure {
    Failure::new(Exit::Refused, "the peer does not support single sign-on").hint("upgrade rialtod on every machine")
}

fn provider_table(providers: &[SsoProviderRow]) -> String {
    if providers.is_empty() {
        return String::new();
    }
    let cells = |SsoProviderRow { name, spec, rules, .. }: &SsoProviderRow| {
        let (users, ttl) = (if spec.ci { "CI jobs" } else { "people" }, human::seconds(spec.ttl()));
        vec![name.clone(), users.into(), spec.issuer.clone(), spec.audience.clone(), ttl, rules.len().to_string()]
    };
    let header = ["NAME", "FOR", "ISSUER", "AUDIENCE", "TTL", "RULES"];
    table::table(&header, &[], &providers.iter().map(cells).collect::<Vec<_>>())
}

fn rule_table(rules: &[RuleRow<'_>]) -> String {
    if rules.is_empty() {
        return String::new();
    }
    let cells = |RuleRow { provider, rule }: &RuleRow<'_>| {
        let (role, namespaces) =
            super::token::access(rule.access.cluster_admin, rule.access.role, &rule.access.namespaces);
        vec![rule.id.clone(), provider.to_string(), rule.conditions(), role, namespaces]
    };
    let header = ["ID", "PROVIDER", "CLAIMS", "ROLE", "NAMESPACES"];
    table::table(&header, &[], &rules.iter().map(cells).collect::<Vec<_>>())
}
