//! A secret reaches every process of a task as a variable, and appears nowhere else.

use std::fs;

use rialto_chaos::netns::{Lab, Output};
use serde_json::Value;

use crate::lab_volumes::holding;
use crate::{TIMEOUT, app_file, exactly, require_lab, wait_for_output};

const KEY: &str = "nine-gilded-gondolas-71c4";
const NEW_KEY: &str = "two-sunken-barges-08be";
const PLAIN: &str = "value-for-docker-compose";

/// The step, the program and the health check each compare the variable with the secret's file.
const APP: &str = r#"
x-check: &check 'test "$$KEY" = "$$(cat /run/secrets/key)"'
services:
  web:
    image: host
    user: "1234"
    environment: {KEY: value-for-docker-compose}
    pre_start: [{command: [sh, -c, *check]}]
    command: [sh, -ec, 'test "$$KEY" = "$$(cat /run/secrets/key)"; exec sleep 600']
    healthcheck: {test: [CMD-SHELL, *check], interval: 1s, timeout: 30s}
    stop_grace_period: 0s
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
    x-rialto: {secret_env: {KEY: key, RAW: raw}}
secrets: {key: {file: key.txt}, raw: {external: true}}
"#;

fn set_secret(lab: &Lab, name: &str, value: &[u8]) -> Output {
    let file = lab.folder().join("value");
    fs::write(&file, value).unwrap();
    lab.machine(0).cli(&["secret", "create", "--replace", name, file.to_str().unwrap()]).unwrap()
}

/// Runs a command that prints the task's variables, and checks them.
fn assert_variables(lab: &Lab, command: &str, key: &str) {
    // The output of a run goes to its log, so the value must not appear in it as it is.
    let script = r#"printf %s "$KEY" | od -An -tx1 -v -w64; printf %s "$RAW" | od -An -tx1"#;
    let key: String = key.bytes().map(|byte| format!(" {byte:02x}")).collect();
    let words: Vec<&str> = command.split(' ').chain(["--", "sh", "-c", script]).collect();
    assert_eq!(lab.machine(0).done(&words).unwrap().stdout, format!("{key}\n ff 0a 3d\n"), "{command}");
}

fn assert_hidden(lab: &Lab, file: &str) {
    let first = lab.machine(0);
    let mut texts = Vec::new();
    for command in ["inspect shop --show-secrets", "inspect shop -o json", "logs shop", "events", "audit"] {
        texts.push(first.done(&command.split(' ').collect::<Vec<_>>()).unwrap().stdout);
    }
    let plan = first.cli(&["plan", "--show-secrets", "--app", "other", "-f", file]).unwrap().stdout;
    assert!(plan.contains("x-rialto.secret_env.KEY: key"), "{plan}");
    texts.push(plan);

    let containers: Vec<Value> = first.api("/containers/json").unwrap();
    assert!(!containers.is_empty());
    for container in containers {
        let path = format!("/containers/{}/json", container["Id"].as_str().unwrap());
        texts.push(first.api::<Value>(&path).unwrap().to_string());
    }

    for machine in lab.machines() {
        texts.push(machine.log());
        assert_eq!([KEY, PLAIN].map(|value| holding(&machine.data(), value)), [[""; 0]; 2]);
    }
    assert_eq!(texts.iter().find(|text| text.contains(KEY) || text.contains(PLAIN)), None);
}

#[test]
fn a_secret_variable_reaches_only_the_processes_of_its_task() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    // The shim of a remapped task keeps its secrets in another directory.
    lab.machine_mut(1).set_flags(&["--userns-remap", "300000:65536"]);
    lab.found().unwrap();
    fs::write(lab.folder().join("key.txt"), format!("{KEY}\n")).unwrap();
    let file = app_file(&lab, "shop", APP);
    let file = file.to_str().unwrap();

    // A value that was stored before a variable used it fails only at the start of a task.
    set_secret(&lab, "binary", b"a\0b").ok().unwrap();
    for (secret, reason) in [
        ("absent", "bad.web.1 cannot start: secret absent: the secret is not set"),
        ("binary", "secret binary has a NUL byte, which the variable KEY cannot hold"),
    ] {
        let web = format!("{{image: host, command: sleep 600, x-rialto: {{secret_env: {{KEY: {secret}}}}}}}");
        let bad =
            app_file(&lab, "bad", &format!("services: {{web: {web}}}\nsecrets: {{{secret}: {{external: true}}}}"));
        let failed = lab.machine(0).cli(&["deploy", "--yes", "--app", "bad", "-f", bad.to_str().unwrap()]).unwrap();
        assert!(failed.code == 1 && failed.stderr.contains(reason), "{failed:?}");
        lab.machine(0).done(&["rm", "--yes", "bad"]).unwrap();
    }

    set_secret(&lab, "raw", b"\xff\n=\n").ok().unwrap();
    lab.machine(0).set_up(&["deploy", "--yes", "--app", "shop", "-f", file]).unwrap();
    lab.machine(0).ps_until("both tasks", TIMEOUT, |rows| exactly(rows, "shop", 2)).unwrap();

    assert_variables(&lab, "run --service shop.web", KEY);
    assert_variables(&lab, "run --service shop.web -e KEY=mine", "mine");
    assert_variables(&lab, "exec -e KEY=mine shop.web.1", "mine");
    assert_hidden(&lab, file);

    let refused = set_secret(&lab, "raw", b"a\0b");
    assert!(refused.code != 0 && refused.stderr.contains("the variable RAW of shop.web cannot hold"), "{refused:?}");
    let changed = set_secret(&lab, "shop/key", NEW_KEY.as_bytes()).ok().unwrap().stderr;
    let remark = "shop.web.1, shop.web.2 still have their old value; renew them with `rialto restart shop.web`";
    assert_eq!(changed, format!("updated secret shop/key\n{remark}\n"));

    // An adopted task keeps the value of its start.
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&[]).unwrap();
    for task in ["shop.web.1", "shop.web.2"] {
        wait_for_output("a session", lab.machine(0), &["exec", task, "--", "true"], |exec| exec.code == 0);
        assert_variables(&lab, &format!("exec {task}"), KEY);
    }

    lab.machine(0).set_up(&["restart", "shop.web"]).unwrap();
    assert_variables(&lab, "exec shop.web.2", NEW_KEY);
}
