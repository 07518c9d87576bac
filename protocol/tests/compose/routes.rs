//! The key `x-rialto.routes`, and the note on Uncloud's `x-ports`.

use rialto_protocol::api::plan::{WordedPlan, plan};
use rialto_protocol::api::spec_check;
use rialto_protocol::compose::{self, AppFile, NoInputs, Options, Source};
use rialto_protocol::model::AppSpec;
use rialto_protocol::wire::features::required_protocol;
use serde_json::json;

fn file(keys: &str, routes: &str) -> String {
    format!(
        "services:\n  web: {{image: web, x-rialto: {{routes: {routes}}}, {keys}}}
secrets: {{users: {{environment: USERS}}, unused: {{environment: UNUSED}}}}"
    )
}

fn parse(keys: &str, routes: &str) -> Result<AppFile, String> {
    compose::parse(&file(keys, routes), "f").map_err(|problems| problems.iter().map(|one| format!("{one}\n")).collect())
}

#[test]
fn a_route_is_a_name_or_a_mapping_and_restarts_no_task() {
    let routes = "[auto, Shop.Example.com./API/, {host: www.a.test, redirect: 'https://a.test'},
        {host: '*.a.test', port: 81, protocol: h2c, max_body: 1k, response_timeout: 5s, allow: 10.1.2.3/8, basic_auth: users},
        {host: a.test, path: /old, redirect: {to: /new, status: 302}}]";
    let (app, plain) = (parse("expose: [80]", routes).unwrap(), parse("expose: [80]", "[]").unwrap().spec);
    let web = &app.spec.services["web"];
    let expected = json!([
        {"host": "auto"},
        {"host": "shop.example.com", "path": "/API"},
        {"host": "www.a.test", "redirect": {"to": "https://a.test", "keep_path": true, "status": 308}},
        {"host": "*.a.test", "port": 81, "h2c": true, "max_body_bytes": 1024, "response_timeout_ms": 5000,
         "allow": ["10.0.0.0/8"], "basic_auth": {"own": "users"}},
        {"host": "a.test", "path": "/old", "redirect": {"to": "/new", "status": 302}},
    ]);
    assert_eq!(json!(web.options().routes), expected);
    assert_eq!((spec_check::check(&app.spec), web.revision()), (Ok(()), plain.services["web"].revision()));
    assert!(app.secrets.len() == 1 && web.container.mounts.files.is_empty(), "the secret is set, but not mounted");
    assert!(app.spec.one_off("shop", "web", "1", false).unwrap().options().routes.is_empty());
    let worded = WordedPlan::new(plan("shop", Some(&plain), &app.spec), Some(&plain), &app.spec);
    assert!(worded.settings["web"].iter().any(|one| one.field == "x-rialto.routes[*.a.test].basic_auth"));
}

#[test]
fn the_keys_for_real_apps_need_protocol_5() {
    for (keys, expected) in [
        ("port: 1, protocol: https, sticky: true", json!({"port": 1, "https": true, "sticky": true})),
        ("port: 1, compress: true", json!({"port": 1, "compress": true})),
        ("port: 1, request_headers: {X-A: 1, B: null}", json!({"port": 1, "request_headers": {"x-a": "1", "b": ""}})),
        ("port: 1, response_headers: {Server: ''}", json!({"port": 1, "response_headers": {"server": ""}})),
        (
            "port: 1, forward_auth: {service: web, port: 2, headers: Remote-User}",
            json!({"port": 1, "forward_auth": {"service": "web", "port": 2, "path": "/", "headers": ["remote-user"]}}),
        ),
        ("passthrough: 443", json!({"passthrough": {"port": 443}})),
    ] {
        let spec = parse("expose: [80, 443]", &format!("[{{host: a.test, {keys}}}]")).unwrap().spec;
        let mut found = json!(spec.services["web"].options().routes[0]);
        found.as_object_mut().unwrap().remove("host");
        assert_eq!((found, spec_check::check(&spec)), (expected, Ok(())));
        assert_eq!(required_protocol("shop", &spec).unwrap().protocol, 5, "{keys}");
    }
}

#[test]
fn the_port_may_be_omitted_if_the_service_names_one() {
    for keys in [
        "ports: ['8080:80', 53/udp], expose: [80]",
        "expose: [80, 81], environment: {PORT: 81}",
        "environment: {PORT: 81}",
        "network_mode: host",
    ] {
        assert!(parse(keys, "[a.test]").is_ok(), "{keys}");
    }
}

#[test]
fn each_mistake_gets_one_error() {
    for (keys, routes, expected) in [
        ("", "[a.test]", "routes.port: the service names no TCP port"),
        ("expose: [80-81]", "[a.test]", "routes.port: the service has several ports"),
        ("", "[{host: a.test, port: http}]", "routes.port: invalid port"),
        ("", "[{host: a.test, port: 0}]", "routes.port: the port must be"),
        ("", "[{port: 80}]", "host is required"),
        ("", "a.test", "expected a list"),
        ("", "['https://a.test']", "leave out the scheme"),
        ("expose: [80]", "[a.test, A.test/]", "listed twice"),
        ("expose: [80]", "[{host: a.test, path: /a/*}]", "routes.path: invalid path"),
        ("expose: [80]", "[{host: a.test, allow: []}]", "would allow nobody"),
        ("expose: [80]", "[{host: a.test, allow: [10.0.0.0/33]}]", "invalid address range"),
        ("expose: [80]", "[{host: a.test, basic_auth: other}]", "not defined in the top-level secrets"),
        ("expose: [80]", "[{host: a.test, idle_timeout: 2d}]", "cannot exceed one day"),
        ("", "[{host: a.test, redirect: b.test}]", "routes.redirect: invalid target"),
        ("", "[{host: a.test, redirect: {to: /, status: 304}}]", "the status must be"),
        ("network_mode: none", "[{host: a.test, port: 80}]", "network_mode: none"),
        ("", "[{host: a.test, port: 80}], schedule: '@daily'", "a scheduled service"),
        ("expose: [80]", "[{host: a.test, request_headers: {'a b': c}}]", "invalid header name"),
        ("expose: [80]", "[{host: a.test, request_headers: {a: b, A: c}}]", "listed twice"),
        ("expose: [80]", "[{host: a.test, request_headers: {Host: ''}}]", "cannot be removed"),
        ("expose: [80]", "[{host: a.test, response_headers: {Content-Length: 1}}]", "only the proxy"),
        ("expose: [80]", r#"[{host: a.test, response_headers: {a: "b\nc: d"}}]"#, "one line"),
        ("expose: [80]", "[{host: a.test, forward_auth: {service: web}}]", "service and port are required"),
        ("expose: [80]", "[{host: a.test, forward_auth: {service: sso, port: 1}}]", "needs the service"),
        ("expose: [80]", "[{host: a.test, forward_auth: {service: web, port: 1, path: a}}]", "invalid path"),
        ("", "[{host: a.test, passthrough: true}]", "name the port for TLS"),
        ("", "[{host: a.test, passthrough: 443, basic_auth: users}]", "only the keys host, port and allow"),
        ("", "[{host: a.test, passthrough: 443, path: /a}]", "only the keys host, port and allow"),
        ("expose: [80]", "[{host: a.test, passthrough: 443}, a.test/admin]", "can have no other route"),
        ("network_mode: host", "[{host: a.test, passthrough: 8443}]", "network_mode: host"),
    ] {
        let errors = parse(keys, routes).unwrap_err();
        assert!(errors.contains(expected) && errors.lines().count() == 1, "{routes}: {errors}");
    }
    let twice = "services: {a: &a {image: a, expose: [80], x-rialto: {routes: [auto, a.test]}}, b: *a}";
    assert!(compose::parse(twice, "f").unwrap_err()[0].message.contains("a.test leads to both a and b"));
}

#[test]
fn the_api_accepts_only_the_normal_form() {
    let check = |single_run: bool, routes: serde_json::Value| {
        let web = json!({"image": "web", "metadata": {"options": {"routes": routes}}});
        let spec: AppSpec =
            serde_json::from_value(json!({"services": {"web": web}, "single_run": single_run})).unwrap();
        spec_check::check(&spec).map_err(|fault| fault.message)
    };
    let valid = json!({"host": "a.test", "port": 80});
    assert_eq!(check(false, json!([valid])), Ok(()));
    assert!(check(true, json!([valid])).unwrap_err().contains("a single run"));
    assert!(check(false, json!([valid, valid])).unwrap_err().contains("twice"));
    assert!(check(false, json!(vec![&valid; 65])).unwrap_err().contains("at most 64"));
    for (field, value) in [
        ("host", json!("A.test")),
        ("host", json!("a.test.")),
        ("path", json!("/a/")),
        ("allow", json!(["10.0.0.1/8"])),
        ("redirect", json!({"to": "/a\r\nb: c", "status": 308})),
        ("certificate", json!({"shared": {"name": "other|key", "external": true}})),
    ] {
        let mut route = valid.clone();
        route[field] = value;
        assert!(check(false, json!([route])).unwrap_err().starts_with(field), "{route}");
    }
}

#[test]
fn a_later_file_replaces_the_route_with_the_same_host_and_path() {
    let texts = [file("expose: [80]", "[a.test, b.test]"), file("", "[{host: a.test, port: 81}]")];
    let sources = texts.map(|text| Source { name: "f".into(), text }).to_vec();
    let app = compose::load_files(sources, &Options::default(), &NoInputs).unwrap();
    assert_eq!(
        json!(app.spec.services["web"].options().routes),
        json!([{"host": "b.test"}, {"host": "a.test", "port": 81}])
    );
}

#[test]
fn the_ports_of_uncloud_get_a_note_with_valid_keys() {
    let ports = "['a.test:8000', 80/https, 'b.test:81/http', '127.0.0.1:53:5353/udp@host', '5432:5432', nonsense]";
    let source = Source { name: "f".into(), text: format!("services: {{web: {{image: web, x-ports: {ports}}}}}") };
    let app = compose::load_files(vec![source], &Options { strict: true, ..Options::default() }, &NoInputs).unwrap();
    let keys: Vec<&str> = app.warnings[0].message.split('`').skip(1).step_by(2).collect();
    let expected = [
        "x-rialto: {routes: [{host: a.test, port: 8000}, {host: auto, port: 80}, {host: b.test, port: 81, plain_http: true}]}",
        "ports: [{target: 5353, published: 53, host_ip: '127.0.0.1', protocol: udp, mode: host}, {target: 5432, published: 5432}]",
    ];
    assert_eq!(keys, expected);
    let both = format!("services: {{web: {{image: web, x-ports: {ports}, {}}}}}", keys.join(", "));
    assert_eq!(compose::parse(&both, "f").unwrap().warnings, []);
}
