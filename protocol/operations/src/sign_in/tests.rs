//! Tests of the rules and of the validation of settings.

use rialto_protocol::model::access::Role::{self, Admin, Deployer, Viewer};
use serde_json::{Value, from_value, json};

use super::claims::matches;
use super::rules::warning;
use super::*;

fn access(role: Role, namespaces: &[&str]) -> SsoAccess {
    let namespaces: Vec<String> = namespaces.iter().map(ToString::to_string).collect();
    SsoAccess { role, cluster_admin: namespaces.is_empty(), namespaces }
}

fn rule(claims: Value, role: Role, namespaces: &[&str]) -> SsoRuleRow {
    SsoRuleRow {
        id: String::new(),
        claims: from_value(claims).unwrap(),
        access: access(role, namespaces),
        warning: None,
    }
}

fn claims(value: Value) -> Claims {
    from_value(value).unwrap()
}

#[test]
fn a_pattern_matches_the_whole_text() {
    for (pattern, text, expected) in [
        ("ops", "ops", true),
        ("ops", "devops", false),
        ("ops", "Ops", false),
        ("*@example.org", "ada@example.org", true),
        ("*@example.org", "ada@example.org.test", false),
        ("acme/*", "acme/shop", true),
        ("acme/*", "acme2/shop", false),
        ("a*a", "a", false),
        ("a*b*c", "abc", true),
        ("a*b*b*c", "a-b-c", false),
        ("é*ü*", "é-ü-", true),
    ] {
        assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
    }
}

#[test]
fn every_claim_of_a_rule_must_match() {
    let identity = claims(json!({
        "groups": ["dev", "ops"], "protected": true, "id": 7, "realm": {"roles": ["x"]}, "https://a.example/team": "y",
    }));
    for (conditions, expected) in [
        (json!({"groups": "ops", "protected": "true", "id": "7"}), true),
        (json!({"groups": "ops", "protected": "false"}), false),
        (json!({"realm.roles": "x", "https://a.example/team": "y"}), true),
        (json!({"realm": "*"}), false),
        (json!({"groups": "dev", "missing": "*"}), false),
    ] {
        let decided = decide(&[rule(conditions.clone(), Viewer, &["shop"])], &identity, None);
        assert_eq!(decided.is_ok(), expected, "{conditions}");
    }
}

#[test]
fn a_token_never_has_a_role_in_a_namespace_where_no_rule_gives_it() {
    let rules = [
        rule(json!({"groups": "dev"}), Deployer, &["shop"]),
        rule(json!({"groups": "dev"}), Viewer, &["billing"]),
        rule(json!({"groups": "leads"}), Admin, &["shop"]),
        rule(json!({"groups": "ops"}), Admin, &[]),
    ];
    let of = |groups: &[&str], wanted| decide(&rules, &claims(json!({"groups": groups})), wanted);
    let reader = access(Viewer, &["billing", "shop"]);
    assert_eq!(of(&["dev"], None), Ok((access(Deployer, &["shop"]), vec![reader.clone()])));
    assert_eq!(of(&["dev"], Some(Viewer)), Ok((reader.clone(), vec![])));
    assert_eq!(of(&["dev", "leads"], None), Ok((access(Admin, &["shop"]), vec![reader.clone()])));
    assert_eq!(of(&["leads"], Some(Deployer)), Ok((access(Deployer, &["shop"]), vec![])));
    assert_eq!(of(&["dev", "ops"], None), Ok((access(Admin, &[]), vec![])));
    assert_eq!(of(&["dev", "ops"], Some(Viewer)), Ok((reader, vec![])));
    assert!(of(&["dev"], Some(Admin)).unwrap_err().ends_with("is deployer in shop"));
    assert!(of(&["sales"], None).unwrap_err().ends_with("the groups sales"));
}

#[test]
fn a_rule_whose_namespaces_were_removed_gives_nothing() {
    let mut emptied = rule(json!({"groups": "dev"}), Admin, &["shop"]);
    emptied.access.namespaces.clear();
    assert!(decide(&[emptied], &claims(json!({"groups": "dev"})), None).is_err());
}

#[test]
fn the_removal_of_a_rule_concerns_the_tokens_that_it_could_give() {
    let removed = access(Deployer, &["shop"]);
    for (token, expected) in [
        (access(Deployer, &["shop"]), true),
        (access(Viewer, &["billing", "shop"]), true),
        (access(Admin, &["shop"]), false),
        (access(Deployer, &["billing"]), false),
        (access(Admin, &[]), false),
    ] {
        assert_eq!(removed.may_have_given(&token), expected, "{token}");
        assert_eq!(access(Admin, &[]).may_have_given(&token), token.cluster_admin, "{token}");
    }
}

#[test]
fn a_rule_that_admits_everyone_is_refused() {
    let github = "https://token.actions.githubusercontent.com";
    for (issuer, conditions, is_valid) in [
        ("https://ci.example", json!({}), false),
        ("https://ci.example", json!({"sub": "*", "aud": "rialto"}), false),
        ("https://ci.example", json!({"ref": "main"}), true),
        (github, json!({"ref": "refs/heads/main"}), false),
        (github, json!({"repository": "acme*"}), false),
        (github, json!({"sub": "repo:*/shop:*"}), false),
        (github, json!({"repository": "acme/*"}), true),
        (github, json!({"repository_owner_id": "17"}), true),
    ] {
        let spec = SsoProviderSpec { issuer: issuer.into(), ci: true, ..Default::default() };
        let body = json!({"claims": conditions, "role": "viewer", "namespaces": ["shop"]});
        assert_eq!(from_value::<SsoRuleBody>(body).unwrap().fault(&spec).is_none(), is_valid, "{issuer} {conditions}");
    }
}

#[test]
fn invalid_settings_name_their_field() {
    let valid =
        SsoProviderSpec { issuer: "https://id.example".into(), audience: "rialto".into(), ..Default::default() };
    assert_eq!(valid.fault(), None);
    for (spec, field) in [
        (SsoProviderSpec { audience: String::new(), ..valid.clone() }, "audience"),
        (SsoProviderSpec { scopes: vec!["a b".into()], ..valid.clone() }, "scopes"),
        (SsoProviderSpec { ttl_seconds: Some(86_401), ..valid.clone() }, "ttl_seconds"),
    ] {
        assert_eq!(spec.fault().unwrap().0, field);
    }
}

#[test]
fn a_chosen_name_cannot_imitate_another_user() {
    for (identity, name) in [
        (json!({"sub": "1", "email": "ada@example.org", "preferred_username": "ada"}), "ada@example.org"),
        (json!({"sub": "1", "email": "root"}), "1@corp"),
        (json!({"sub": "1", "preferred_username": "root"}), "root@corp"),
        (json!({"sub": "1", "preferred_username": "ada@example.org"}), "ada@example.org@corp"),
        (json!({"sub": "auth0|1", "preferred_username": "李"}), "auth0-1@corp"),
        (json!({"sub": "repo:acme/shop:ref:main", "repository": "acme/shop"}), "acme-shop@corp"),
        (json!({"sub": "x".repeat(99)}), format!("{}@corp", "x".repeat(59)).as_str()),
    ] {
        assert_eq!(user_name("corp", &claims(identity)), name);
    }
}

#[test]
fn only_an_address_matches_in_either_case() {
    for (name, pattern, value, expected) in [
        ("email", "*@example.org", "Ada@Example.org", true),
        ("email", "Ada@example.org", "ada@EXAMPLE.org", true),
        ("email", "kim@example.org", "\u{212a}im@example.org", false),
        ("groups", "ops", "Ops", false),
    ] {
        let decided = decide(&[rule(json!({name: pattern}), Viewer, &["shop"])], &claims(json!({name: value})), None);
        assert_eq!(decided.is_ok(), expected, "{value}");
    }
}

#[test]
fn a_refusal_names_the_claims_that_failed_and_no_value_of_a_rule() {
    let people = [json!({"email": "*@hidden.org"}), json!({"groups": "hidden"}), json!({"hd": "hidden.org"})];
    let jobs = [json!({"repository": "hidden/blog"}), json!({"repository": "acme/shop", "ref": "refs/heads/hidden"})];
    for (rules, identity, cause) in [
        (&people[..], json!({}), "no verified claim email (email_verified is missing"),
        (&people[..], json!({"email_verified": false}), "email_verified is false"),
        (&people[..], json!({"email": "ada@example.org"}), "email=ada@example.org, and no groups"),
        (&people[..], json!({"_claim_names": {"groups": "src1"}}), "too many groups"),
        (&people[..], json!({"hasgroups": true}), "too many groups"),
        (&people[..], json!({"groups": ["a", "b"]}), "the groups a, b, and no claim hd"),
        (&people[..], json!({"hd": {}}), "no text in the claim hd"),
        (&jobs[..], json!({"repository": "acme/shop", "ref": "refs/heads/x"}), "which has ref=refs/heads/x"),
        (&jobs[..0], json!({}), "has no rules"),
    ] {
        let rules: Vec<SsoRuleRow> = rules.iter().map(|one| rule(one.clone(), Viewer, &["shop"])).collect();
        let message = decide(&rules, &claims(identity), None).unwrap_err();
        assert!(message.contains(cause) && !message.contains("hidden") && !message.contains("repository"), "{message}");
    }
}

#[test]
fn a_rule_that_admits_more_than_it_seems_to_has_a_warning() {
    let other = "https://git.example";
    for (issuer, ci, conditions, cure) in [
        (other, true, json!({"project_path": "acme/shop", "ref": "main"}), Some("ref_path=refs/heads/main")),
        (other, true, json!({"ref": "main", "ref_type": "*", "ref_protected": "false"}), Some("ref_path")),
        (other, true, json!({"ref": "main", "ref_type": "branch"}), None),
        (other, true, json!({"ref": "refs/heads/main"}), None),
        (GOOGLE, false, json!({"email": "*@example.org"}), Some("hd=example.org")),
        (GOOGLE, false, json!({"email": "*@example.org", "hd": "example.org"}), None),
        (GOOGLE, false, json!({"email": "ada@gmail.com"}), None),
        (other, false, json!({"email": "*@example.org"}), None),
    ] {
        match (warning(issuer, ci, &from_value(conditions.clone()).unwrap()), cure) {
            (Some(text), Some(cure)) => assert!(text.contains(cure), "{text}"),
            (found, cure) => assert_eq!(found.as_deref(), cure, "{conditions}"),
        }
    }
}
