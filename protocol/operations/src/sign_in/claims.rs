//! Compares an identity's claims with those of a rule, and explains why no rule matches.

use std::cmp::Reverse;

use rialto_protocol::api::listed;
use serde_json::Value;

use super::{Claims, SsoRuleRow};

/// The most claims that a refusal describes, and the most characters of each value.
const DESCRIBED_MAX: usize = 6;
const VALUE_CHARS_MAX: usize = 120;

/// Whether a claim has a value that matches a pattern. The case of an address does not matter.
pub(super) fn has(claims: &Claims, name: &str, pattern: &str) -> bool {
    values(claims, name).iter().any(|value| match name {
        // Unicode's rules would turn other characters into ASCII letters.
        "email" => matches(&pattern.to_ascii_lowercase(), &value.to_ascii_lowercase()),
        _ => matches(pattern, value),
    })
}

/// The values of a claim as text. A name that is no claim's is a path with dots, such as `realm_access.roles`.
fn values(claims: &Claims, name: &str) -> Vec<String> {
    let nested = || {
        let (first, rest) = name.split_once('.')?;
        rest.split('.').try_fold(claims.get(first)?, |value, key| value.get(key))
    };
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    };
    match claims.get(name).or_else(nested) {
        Some(Value::Array(items)) => items.iter().filter_map(text).collect(),
        value => value.and_then(text).into_iter().collect(),
    }
}

/// Whether a whole text matches a pattern in which `*` stands for any text.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(between) = text.strip_prefix(first).and_then(|text| text.strip_suffix(last)) else { return false };
    middle.split('*').try_fold(between, |text, part| Some(text.split_once(part)?.1)).is_some()
}

/// The message for an identity to which the rules give nothing. It describes the claims that have failed, those of the
/// closest rule first. A stranger can get it, so it shows only the identity's values and never those of a rule.
pub(super) fn refusal(rules: &[SsoRuleRow], claims: &Claims) -> String {
    let mut compared: Vec<(Vec<&str>, Vec<&str>)> = Vec::new();
    for rule in rules {
        compared.push(rule.claims.keys().map(String::as_str).partition(|name| has(claims, name, &rule.claims[*name])));
    }
    compared.sort_by_key(|(met, unmet)| (!unmet.is_empty(), Reverse(met.len())));
    let met = match compared.first() {
        None => return "no rule matches this identity, because its provider has no rules".into(),
        Some((_, unmet)) if unmet.is_empty() => {
            return "no rule matches this identity, except for namespaces that were removed".into();
        }
        Some((met, _)) => met,
    };
    let mut failed: Vec<&str> = Vec::new();
    for name in compared.iter().flat_map(|(_, unmet)| unmet) {
        if failed.len() < DESCRIBED_MAX && !met.contains(name) && !failed.contains(name) {
            failed.push(name);
        }
    }
    let described: Vec<String> = failed.into_iter().map(|name| describe(claims, name)).collect();
    format!("no rule matches this identity, which has {}", described.join(", and "))
}

/// Completes the sentence "the identity has …".
fn describe(claims: &Claims, name: &str) -> String {
    let shown = |name: &str| {
        let short = |value: String| value.chars().filter(|c| !c.is_control()).take(VALUE_CHARS_MAX).collect::<String>();
        let found = values(claims, name);
        (!found.is_empty()).then(|| listed(found.into_iter().map(short)))
    };
    let is_elsewhere = claims.get("_claim_names").is_some_and(|names| names.get(name).is_some());
    match (name, shown(name)) {
        ("groups", Some(groups)) => format!("the groups {groups}"),
        (_, Some(value)) => format!("{name}={value}"),
        ("groups", None) if is_elsewhere || claims.contains_key("hasgroups") => {
            "too many groups, so the provider has left out the claim groups (let it send only the groups that are \
             assigned to the client)"
                .into()
        }
        (_, None) if is_elsewhere => format!("only a reference to the claim {name}, in _claim_names"),
        ("email", None) => {
            let flag = shown("email_verified").unwrap_or_else(|| "missing".into());
            format!("no verified claim email (email_verified is {flag}; see `rialto sso create --trust-email`)")
        }
        ("groups", None) => "no groups (the claim groups is missing or empty)".into(),
        (_, None) if claims.contains_key(name) => format!("no text in the claim {name}"),
        (_, None) => format!("no claim {name}"),
    }
}
