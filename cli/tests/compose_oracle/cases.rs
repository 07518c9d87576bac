//! The small files in `shared/cases/compose` and `shared/cases/compose-open` give the plan that their first line describes.

use std::path::Path;

use serde_json::{Value, json};

use crate::{items, plan, projects, shared};

/// A case, a JSON pointer into its services, the value there, and a text of each expected warning.
type Expectation = (&'static str, &'static str, Value, Vec<&'static str>);

fn expectations() -> Vec<Expectation> {
    let mounts = "/app/container/mounts";
    vec![
        ("build-only", "/app/replicas", json!(1), vec![]),
        ("capital-true", "/app/container/init", json!(true), vec![]),
        ("constraint-node-role", "/app/constraints/0/label", json!("node.role"), vec!["both manager and worker"]),
        ("docker-socket", "/app/container/mounts/docker_api/0", json!("/var/run/docker.sock"), vec!["read-only"]),
        ("env-tab-hash", "/app/environment/KEY", json!("a\t#b"), vec![]),
        ("false-host-warning", "/db/membership/container_name", json!("postgres"), vec![]),
        ("hostname-as-host", "/runner/container/network/hostname", json!("r1"), vec![]),
        ("many-aliases", "/app/environment/F99", json!("on"), vec![]),
        ("mount-options", mounts, json!({"binds": [{"host": "/srv/a", "path": "/a", "create": true}]}), vec!["bind="]),
        ("name-underscore", "/app/replicas", json!(1), vec![]),
        ("network-alias", "/app/membership/aliases/0/name", json!("store"), vec![]),
        ("network-internal", "/app/container/network/internal", json!(true), vec![]),
        ("network-ipv6", "/app/membership/private", json!(["back"]), vec!["IPv6"]),
        ("platform-empty", "/app/placement", Value::Null, vec![]),
        ("port-empty-address", "/app/ports", json!([{"container": 443, "host": 8443, "protocol": "tcp"}]), vec![]),
        ("port-loopback", "/app/ports/0/host_ip", json!("127.0.0.1"), vec![]),
        ("relative-bind-data", "/app/container/mounts/volumes/0/path", json!("/var/state"), vec![]),
        ("relative-bind-file", "/app/container/mounts/shipped/0/source", json!("./app.conf"), vec![]),
        ("relative-bind-folder", "/app/container/mounts/shipped/0/source", json!("./conf.d"), vec![]),
        ("security-opt-label", "/app/container", Value::Null, vec![]),
        ("service-name-underscore", "/main_db/replicas", json!(1), vec![]),
        ("static-address", "/app/membership/private", json!(["back"]), vec!["ipv4_address", "ipam"]),
        ("tmpfs-exec", "/app/container/mounts/tmpfs_options", json!({"/scratch": ["exec"]}), vec![]),
        ("warnings-cut", "/zz-last/container/network/hostname", json!("worker-x"), vec![]),
    ]
}

#[test]
fn each_case_gives_its_stated_result() {
    let Some(dir) = shared("cases/compose") else { return };
    for case in projects(&dir) {
        plan(&case).unwrap_or_else(|error| panic!("{}: {error}", case.display()));
    }
    assert_results(&dir, expectations());
}

#[test]
fn each_later_case_gives_its_stated_result() {
    let Some(dir) = shared("cases/compose-open") else { return };
    let relying = vec!["ipv4_address", "ipam", "services.app.environment.DB_HOST"];
    let expectations = vec![
        ("dotenv-is-directory", "/web/image", json!("web"), vec![]),
        ("many-includes", "/s70/image", json!("web"), vec![]),
        ("override-null-value", "/web/command", json!([]), vec![]),
        ("override-null-value", "/web/environment", json!({}), vec![]),
        ("override-only-comments", "/web/image", json!("web"), vec![]),
        ("port-name-long", "/web/ports/0/name", json!("internal-report-service"), vec![]),
        ("quoted-line-not-indented", "/web/command", json!(["sh", "-c", "prepare && serve"]), vec![]),
        ("static-address-in-value", "/app/environment/DB_HOST", json!("172.30.9.5"), relying),
        ("tagged-quoted-number", "/web/environment/LEVEL", json!("3"), vec![]),
        ("unused-driver", "/scanner", Value::Null, vec![]),
        ("user-only-colon", "/web/container/user", json!(":"), vec!["UID", "GID", "run as root"]),
    ];
    assert_results(&dir, expectations);
    let refusal = plan(&dir.join("offline-misses-size-limit")).unwrap_err();
    assert!(refusal.contains("exceeds the limit of 204800"), "{refusal}");
}

fn assert_results(dir: &Path, expectations: Vec<Expectation>) {
    let mut failures = Vec::new();
    for (name, pointer, expected, texts) in expectations {
        let plan = plan(&dir.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        let actual = plan["app"]["services"].pointer(pointer).unwrap_or(&Value::Null);
        let warnings = &plan["warnings"];
        let warns =
            items(warnings).len() == texts.len() && texts.iter().all(|text| warnings.to_string().contains(text));
        if *actual != expected || !warns {
            failures.push(format!("{name}: {pointer} is {actual}, and the warnings are {warnings}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
