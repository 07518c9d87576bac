//! Definitions state what is deployed, and their edits change nothing else.

use std::path::Path;
use std::sync::Arc;

use rialto_protocol::compose::local_paths;
use rialto_protocol::model::container::Seccomp;

use super::update::{Update, keep_shipped};
use super::*;

const EVERYTHING: &str = include_str!("everything.yaml");

fn parse(text: &str) -> AppSpec {
    compose::parse(text, FILE).unwrap_or_else(|errors| panic!("{errors:#?}\n{text}")).spec
}

/// The spec as a client and a peer complete it.
fn deploy(mut spec: AppSpec) -> AppSpec {
    let inspect = |source: &str| (format!("/{}", source.trim_start_matches(['.', '/'])), source.ends_with(".conf"));
    for source in local_paths::resolve(&mut spec, &inspect, &BTreeSet::new()).keys() {
        local_paths::set_digest(&mut spec, source, &"a".repeat(64));
    }
    for service in spec.services.values_mut() {
        (service.image_digest, service.restarts) = (Some("sha256:built".into()), 2);
        service.address = Some([10, 0, 0, 1].into());
    }
    spec
}

/// Replaces a text in the definition of `opened`, and applies that edit to `deployed`.
fn edit(opened: &AppSpec, deployed: &AppSpec, from: &str, to: &str) -> AppSpec {
    let base = definition("shop", opened).unwrap();
    assert!(base.contains(from), "{base}");
    let mut edited = parse(&base.replacen(from, to, 1));
    keep_shipped(&mut edited, deployed, &|_| false);
    Update::new(Arc::new(deployed.clone()), &base).unwrap().apply(&edited, false).unwrap()
}

fn assert_stated(spec: &AppSpec) {
    let text = definition("shop", spec).unwrap();
    assert_eq!(unstated(spec, parse(&text)), [""; 0], "{text}");
    assert_eq!(edit(spec, spec, "", ""), *spec);
}

#[test]
fn a_definition_states_every_kind_of_setting() {
    let mut spec = deploy(parse(EVERYTHING));
    assert_stated(&spec);
    spec.services.values_mut().for_each(|service| service.replicas = 0);
    assert_stated(&spec);
}

#[test]
fn a_definition_states_what_protects_its_volumes() {
    let spec = deploy(parse(
        "services: {db: {image: db, volumes: ['data:/data', 'logs:/logs', 'cache:/cache']}}
secrets: {key: {environment: KEY}}
volumes:
  cache: {x-rialto: {backup: false}}
  logs: {x-rialto: {snapshots: {}, backup: {}}}
  data:
    x-rialto:
      {copies: 3, min_copies: 2, sync: always, snapshots: {schedule: '@hourly', keep: 3},
       backup: {to: /backups, secret: key, schedule: '0 3 * * *', keep: {last: 1, daily: 2}, dump: 'dump $$DB'}}",
    ));
    assert_stated(&spec);
    assert_eq!(parse(&definition("shop", &spec).unwrap()).services["db"].options(), spec.services["db"].options());
    let updated = edit(&spec, &spec, " copies: 3", " copies: 2");
    assert_eq!(updated.services["db"].options().volume("/data").copies, 2);
}

#[test]
fn a_definition_states_its_routes() {
    let spec = deploy(parse(
        "secrets: {users: {environment: USERS}, pem: {external: true}}
services:
  web:
    image: web
    expose: [80]
    x-rialto:
      routes:
        - auto
        - '*.a.test'
        - {host: c.test, passthrough: {port: 443, proxy_protocol: true}}
        - {host: d.test, protocol: https, sticky: true, compress: true, request_headers: {A: b}, response_headers: {Server: ''},
           forward_auth: {app: sso, service: server, port: 9000, path: /verify, headers: [Remote-User]}}
        - {host: www.b.test, redirect: 'https://b.test'}
        - {host: b.test, path: /api, port: 81, protocol: h2c, strip_prefix: true, plain_http: true, max_body: 1m,
           response_timeout: 0s, idle_timeout: 90s, allow: ['::1', 10.0.0.0/8], basic_auth: users, certificate: pem}",
    ));
    assert_stated(&spec);
    assert_eq!(edit(&spec, &spec, "port: 81", "port: 82").services["web"].options().routes[5].port, Some(82));
}

#[test]
fn the_definitions_of_the_examples_state_everything() {
    let examples = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples")).unwrap();
    let texts = examples.filter_map(|entry| std::fs::read_to_string(entry.unwrap().path().join(FILE)).ok());
    let specs: Vec<_> = texts.filter_map(|text| compose::parse(&text, FILE).ok()).map(|file| file.spec).collect();
    assert!(specs.len() >= 10, "{}", specs.len());
    specs.into_iter().for_each(|spec| assert_stated(&deploy(spec)));
}

#[test]
fn any_text_survives_as_a_value() {
    let pieces = [
        "",
        " ",
        "\n",
        "\t",
        "\r",
        "a",
        "No",
        "1e3",
        "0x1f",
        "10s",
        "$",
        "${A}",
        "#",
        ": ",
        "- ",
        "\"",
        "'",
        "\\",
        "|",
        "---",
        "é",
        "\u{85}",
        "\u{a0}",
        "\u{2028}",
        "\u{feff}",
        "😀",
        "a\n b\n\n\tc",
        "x\n \ny",
    ];
    for first in pieces {
        let mut spec = parse("services: {web: {image: web}}");
        let values = pieces.iter().flat_map(|second| ["", "\n", "z"].map(|last| format!("{first}{second}{last}")));
        let web = spec.services.get_mut("web").unwrap();
        web.environment = values.enumerate().map(|(index, value)| (format!("V{index}"), value)).collect();
        web.command = std::iter::once("run".to_owned()).chain(web.environment.values().cloned()).collect();
        assert_eq!(parse(&definition("shop", &spec).unwrap()), spec);
    }
}

#[test]
fn shipped_paths_keep_their_content_when_the_mounts_change() {
    let mounts = "[./site:/site:ro, ./app.conf:/app.conf, ./data:/data, ../up.conf:/up.conf:ro]";
    let deployed = deploy(parse(&format!("services: {{web: {{image: web, volumes: {mounts}}}}}")));
    assert_stated(&deployed);
    let updated = edit(&deployed, &deployed, "./site:/site:ro", "./site:/www:ro");
    let (before, after) = (&deployed.services["web"].container.mounts, &updated.services["web"].container.mounts);
    assert_eq!((after.shipped[0].path.as_str(), &after.shipped[0].digest), ("/www", &before.shipped[0].digest));
    assert_eq!((&after.shipped[1..], &after.volumes), (&before.shipped[1..], &before.volumes));
    assert!(after.binds.is_empty());
}

#[test]
fn an_edit_changes_only_its_field_and_keeps_a_concurrent_change() {
    let opened = deploy(parse(EVERYTHING));
    let mut deployed = opened.clone();
    deployed.services.get_mut("web-app").unwrap().replicas = 7;
    deployed.services.remove("agent");
    let mut expected = deployed.clone();
    expected.services.get_mut("web-app").unwrap().environment.insert("PLAIN".into(), "other".into());
    assert_eq!(edit(&opened, &deployed, "PLAIN: word", "PLAIN: other"), expected);

    let mut expected = deployed.clone();
    let db = expected.services.get_mut("db").unwrap();
    (db.image, db.image_digest) = ("postgres:18".into(), None);
    assert_eq!(edit(&opened, &deployed, "image: postgres", "image: postgres:18"), expected);
}

#[test]
fn what_no_file_can_state_is_named_and_kept() {
    let mut deployed = deploy(parse("services: {web: {image: web, init: true}, old: {image: old}}"));
    let web = deployed.services.get_mut("web").unwrap();
    web.container.seccomp = Seccomp::profile(r#"{"defaultAction": "SCMP_ACT_ERRNO"}"#.into()).unwrap();
    web.container.stop_signal = Some("no signal".into());
    let text = definition("shop", &deployed).unwrap();
    assert!(text.contains("web.container.stop_signal\n") && text.contains("web.container.seccomp"), "{text}");

    let mut expected = deployed.clone();
    expected.services.get_mut("web").unwrap().container.init = false;
    assert_eq!(edit(&deployed, &deployed, "    init: true\n", ""), expected);
    let without = edit(&deployed, &deployed, "  old:\n    image: old\n", "");
    assert_eq!(without.services.keys().collect::<Vec<_>>(), ["web"]);
}

#[test]
fn only_a_secret_with_a_new_source_is_set() {
    let deployed = Arc::new(deploy(parse(EVERYTHING)));
    let base = definition("shop", &deployed).unwrap();
    let update = Update::new(deployed, &base).unwrap();
    let to_set = |text: &str| {
        let mut secrets = compose::parse(text, FILE).unwrap().secrets;
        update.keep_secrets(&mut secrets);
        secrets.len()
    };
    assert_eq!(to_set(&base), 0);
    assert_eq!(to_set(&base.replacen("environment: SECRET_password", "file: new", 1)), 1);
}
