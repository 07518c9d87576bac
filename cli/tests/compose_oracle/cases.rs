//! The small files in `shared/cases/compose` give the plan that their first line describes.

use serde_json::{Value, json};

use crate::{items, plan, projects, shared};

/// For each case: a JSON pointer into its services, the value there, and a text of each expected warning.
fn expectations() -> Vec<(&'static str, &'static str, Value, Vec<&'static str>)> {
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
    let mut failures = Vec::new();
    for case in projects(&dir) {
        if let Err(error) = plan(&case) {
            failures.push(format!("{}: {error}", case.display()));
        }
    }
    for (name, pointer, expected, texts) in expectations() {
        let Ok(plan) = plan(&dir.join(name)) else { continue };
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
