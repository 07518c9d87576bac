//! The key `x-rialto.secret_env`.

use rialto_protocol::api::findings::{Finding, Knowledge, advice};
use rialto_protocol::api::spec_check;
use rialto_protocol::compose::{self, AppFile};
use rialto_protocol::model::volume::Named;
use rialto_protocol::wire::features::required_protocol;
use serde_json::json;

fn parse(keys: &str, variables: &str) -> Result<AppFile, String> {
    let text = format!(
        "services:\n  web: {{image: web, x-rialto: {{secret_env: {{{variables}}}}}, {keys}}}
secrets: {{key: {{file: key.txt}}, mail: {{external: true}}, vault: {{driver: vault}}}}"
    );
    compose::parse(&text, "f").map_err(|problems| problems.iter().map(|one| format!("{one}\n")).collect())
}

#[test]
fn a_variable_uses_the_mount_of_its_secret_or_adds_one() {
    let app = parse("secrets: [{source: mail, target: /mail}]", "A: key, B: key, C: mail").unwrap();
    let container = &app.spec.services["web"].container;

    let expected = json!({"A": "/run/secrets/key", "B": "/run/secrets/key", "C": "/mail"});
    assert_eq!((json!(container.options().secret_env), container.mounts.files.len()), (expected, 2));
    assert_eq!(Vec::from_iter(app.secrets.keys()), [&Named::Own("key".into())]);
    assert_eq!(spec_check::check(&app.spec), Ok(()));

    let required = required_protocol("shop", &app.spec).unwrap();
    assert_eq!((required.protocol, required.feature.as_str()), (6, "x-rialto.secret_env"));
    assert!(required.fallback.is_none());
}

#[test]
fn a_plain_value_gives_way_to_the_secret_and_ends_its_finding() {
    let environment = "environment: {DB_PASSWORD: hunter2, LEVEL: debug}";
    let finding = |app: &AppFile| {
        let all = advice("shop", &app.spec, &Knowledge::default());
        all.into_iter().find(|finding| finding.kind == Finding::PLAIN_PASSWORD).map(|finding| finding.text)
    };
    let plain = parse(environment, "").unwrap();
    assert_eq!(finding(&plain).unwrap(), "every viewer can read DB_PASSWORD in the environment of web");

    let mut app = parse(environment, "DB_PASSWORD: key").unwrap();
    assert_eq!((json!(app.spec.services["web"].environment), finding(&app)), (json!({"LEVEL": "debug"}), None));

    // The API has no such rule, because the plain value would be stored.
    app.spec.services.get_mut("web").unwrap().environment.insert("DB_PASSWORD".into(), "hunter2".into());
    assert!(spec_check::check(&app.spec).unwrap_err().message.contains("comes from a secret"));
}

#[test]
fn invalid_variables_are_refused() {
    for (keys, variables, message) in [
        ("", "A: hunter2", "expected the name of an entry in the top-level secrets"),
        ("", "'A=B': key", "a variable's name must be"),
        ("", "PORT: key", "PORT is reserved"),
        ("", "RIALTO_TASK: key", "RIALTO_TASK is reserved"),
        ("", "A: vault", "secrets.vault.driver"),
        ("secrets: [{source: mail, target: key}]", "A: key", "something else is mounted at /run/secrets/key"),
    ] {
        let errors = parse(keys, variables).unwrap_err();
        assert!(errors.contains(message) && !errors.contains("hunter2"), "{variables}: {errors}");
    }

    let mut spec = parse("", "A: key").unwrap().spec;
    spec.services.get_mut("web").unwrap().container.mounts.files.clear();
    assert!(spec_check::check(&spec).unwrap_err().message.contains("no secret is mounted"));
}
