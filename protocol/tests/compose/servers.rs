//! The options that a server can have under every restart policy, and that a job cannot have.

use rialto_protocol::api::spec_check::check;
use rialto_protocol::compose::parse;
use rialto_protocol::wire::features::required_protocol;

/// For each option: its name in messages, its keys in the `x-rialto` of `web`, and another service that it needs.
const OPTIONS: [(&str, &str, &str); 3] = [
    ("autoscaling", "autoscale: {max: 3}", ""),
    ("ordered", "ordered: true", ""),
    ("a sidecar's owner", "priority: 0", "  agent: {image: a, x-rialto: {sidecar_of: web}}\n"),
];

#[test]
fn a_server_that_may_end_has_them_once_all_peers_have_protocol_6() {
    for (feature, keys, other) in OPTIONS {
        for restart in ["on-failure", "no"] {
            for serves in ["health: 'tcp://:80'", "routes: [{host: shop.example.com, port: 80}]"] {
                let web = format!("{{image: a, restart: '{restart}', x-rialto: {{{keys}, {serves}}}}}");
                let text = format!("services:\n  web: {web}\n{other}");
                let app = parse(&text, "compose.yaml").unwrap_or_else(|problems| panic!("{text}: {problems:?}"));
                assert_eq!(check(&app.spec), Ok(()), "{text}");
                assert!(app.spec.possible_jobs().is_empty(), "{text}");

                // The fallback for servers would make it a job, which older peers reject with these options.
                let required = required_protocol("shop", &app.spec.with_servers_marked()).unwrap();
                assert!(required.protocol == 6 && required.fallback.is_none(), "{text}: {required:?}");
                assert!(required.feature.starts_with(feature), "{text}: {required:?}");
            }
        }
    }
}

#[test]
fn a_job_with_a_port_does_not_have_them() {
    let waiting = "  next: {image: a, depends_on: {web: {condition: service_completed_successfully}}}\n";
    for (_, keys, other) in OPTIONS {
        let web = format!("{{image: a, restart: on-failure, expose: ['80'], x-rialto: {{{keys}}}}}");
        let text = format!("services:\n  web: {web}\n{other}{waiting}");
        let message = match parse(&text, "compose.yaml") {
            Ok(app) => check(&app.spec).expect_err(&text).message,
            Err(problems) => problems[0].message.clone(),
        };
        assert!(message.contains("a job"), "{text}: {message}");
    }
}
