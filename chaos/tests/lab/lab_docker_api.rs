//! The read-only Docker API, through the docker CLI and through the sockets of tasks.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;

use rialto_chaos::netns::{Lab, Machine, run_within, until};
use serde_json::{Value, json};

use crate::{TIMEOUT, app_file, in_namespace, require_lab, tool};

const SECRET: &str = "correct-horse";

/// A service with secrets in its variables and command, and on each machine a task with the Docker socket.
const APP: &str = r#"
services:
  web:
    image: host
    command: [sh, -c, "exec sleep 600 # correct-horse"]
    environment: {PASSWORD: correct-horse}
    labels: {tier: front}
    ports: ["8080:80"]
    healthcheck: {test: "true correct-horse", interval: 1s}
    stop_grace_period: 0s
    deploy: {replicas: 2, labels: {team: sales}}
  probe:
    image: host
    user: "1234"
    read_only: true
    command: [sleep, "600"]
    stop_grace_period: 0s
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    deploy: {mode: global}
"#;

const CURL: &str = "curl -sS --max-time 20 --unix-socket /var/run/docker.sock";

/// Gives a machine its own `/run`, so that no task can be handed a Docker socket of the host. Returns the path at which
/// this process sees that directory.
fn private_run(machine: &Machine) -> String {
    run_within(machine.inside("mount").args(["-t", "tmpfs", "tmpfs", "/run"]), TIMEOUT).unwrap().ok().unwrap();
    let holder = machine.processes_named("sleep")[0];
    format!("/proc/{holder}/root/run")
}

fn deploy(lab: &Lab, text: &str) {
    let file = app_file(lab, "shop", text);
    lab.machine(0).set_up(&["deploy", "--yes", "--app", "shop", "-f", file.to_str().unwrap()]).unwrap();
}

/// Sends a request from a task to its Docker socket, and returns the status and the body.
fn call(lab: &Lab, task: &str, method: &str, path: &str) -> (u16, String) {
    let script = format!("{CURL} -g -w '%{{http_code}}' -X {method} 'http://docker{path}'");
    let printed = lab.machine(0).done(&["exec", task, "--", "sh", "-c", &script]).unwrap().stdout;
    let (body, status) = printed.split_at(printed.len() - 3);
    (status.parse().unwrap(), body.into())
}

/// Builds a docker command for a peer's socket.
fn docker(program: &Path, machine: &Machine, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("DOCKER_CONFIG", machine.data().join("no-docker-config"));
    command.arg("-H").arg(format!("unix://{}", machine.socket().display())).args(arguments.split(' '));
    command
}

#[test]
fn tasks_read_their_namespace_through_the_docker_socket() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let run_of_m1 = private_run(lab.machine(0));
    lab.machine_mut(0).set_flags(&["--allow", "bind=/run/*", "--allow", "bind=/var/run/*"]);
    lab.machine_mut(1).set_flags(&["--userns-remap", "300000:65536"]);
    lab.found().unwrap();
    deploy(&lab, APP);

    // m1 allows the real socket but has none, and m2 does not allow it.
    let get = |lab: &Lab, task: &str, path: &str| -> Value {
        let (status, body) = call(lab, task, "GET", path);
        assert!(status == 200 && !body.contains(SECRET), "{path}: {status} {body}");
        serde_json::from_str(&body).unwrap()
    };
    let front = "/v1.24/containers/json?filters=%7B%22label%22%3A%5B%22tier%3Dfront%22%5D%7D";
    let both = || match get(&lab, "shop.probe.m1", front) {
        Value::Array(found) if found.len() == 2 => Ok(found),
        other => Err(other.to_string()),
    };
    let containers = until("both containers", TIMEOUT, both).unwrap().0;
    let task = "shop.probe.m2";
    let container = get(&lab, task, &format!("/containers/{}/json", containers[0]["Id"].as_str().unwrap()));
    let name =
        format!("shop.web.{}", container["Config"]["Labels"]["com.docker.compose.container-number"].as_str().unwrap());
    let row = lab.machine(0).tasks().unwrap().into_iter().find(|row| row.task == name).unwrap();
    assert_eq!(container["NetworkSettings"]["Networks"]["shop_default"]["IPAddress"], json!(row.address));
    assert_eq!(container["NetworkSettings"]["Ports"]["80/tcp"][0]["HostPort"], "8080");
    assert_eq!(get(&lab, task, "/v1.99/services/shop_web")["Spec"]["Labels"]["team"], "sales");
    assert_eq!(get(&lab, task, "/tasks").as_array().unwrap().len(), 4);

    // The socket refuses changes, and gives no access to Rialto's own API or to another namespace.
    for (method, path, status, text) in [
        ("POST", "/v1.47/containers/shop-web-1/stop", 403, "read-only"),
        ("DELETE", "/v1/apps/shop", 403, "read-only"),
        ("GET", "/v1/apps", 404, "does not serve"),
        ("GET", "/containers/shop-web-1/logs", 404, "does not serve"),
        ("GET", "/containers/missing/json", 404, "No such container"),
        ("GET", "/services?filters=x", 400, "invalid filters"),
        ("GET", "/services?namespace=team", 403, "no access"),
    ] {
        let (code, body) = call(&lab, task, method, path);
        assert!(code == status && body.contains(text), "{method} {path}: {code} {body}");
    }

    // The real socket needs the permission of both the machine and the namespace.
    let _real = UnixListener::bind(format!("{run_of_m1}/docker.sock")).unwrap();
    lab.machine(0).done(&["namespace", "create", "team", "--allow", "image=host"]).unwrap();
    let on_m1 = |namespace: &str, script: &str| {
        let run = "run --name own --constraint node.hostname==m1 -v /run/docker.sock:/var/run/docker.sock host sh -c";
        in_namespace(lab.machine(0), namespace, &run.split(' ').chain([script]).collect::<Vec<_>>())
            .ok()
            .unwrap()
            .stdout
    };
    let inode = std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(format!("{run_of_m1}/docker.sock")).unwrap());
    assert_eq!(on_m1("default", "stat -c %i /var/run/docker.sock").trim(), inode.to_string());
    let services = on_m1("team", &format!("{CURL} http://docker/services"));
    assert!(services.contains("own_run") && !services.contains("shop"), "{services}");

    // The socket survives a restart of the peer. New labels restart no task, and clients learn of them by events.
    lab.machine_mut(1).kill_peer();
    lab.machine_mut(1).start(&[]).unwrap();
    let follow =
        format!("{CURL} -o /dev/null http://docker/containers/json; echo listed; {CURL} -N http://docker/events");
    let events = lab.folder().join("events");
    let mut follower = lab.machine(1).cli_command(&["exec", task, "--", "sh", "-c", &follow]);
    let mut follower = follower.stdout(std::fs::File::create(&events).unwrap()).spawn().unwrap();
    let has_line = |parts: &[&str]| {
        let text = std::fs::read_to_string(&events).unwrap();
        if text.lines().any(|line| parts.iter().all(|part| line.contains(part))) { Ok(()) } else { Err(text) }
    };
    until("the listing", TIMEOUT, || has_line(&["listed"])).unwrap();
    deploy(&lab, &APP.replace("tier: front", "tier: back"));
    until("a start", TIMEOUT, || has_line(&[r#""Action":"start""#, r#""tier":"back""#])).unwrap();
    has_line(&[r#""Action":"die""#, r#""tier":"front""#]).unwrap();
    follower.kill().unwrap();
    follower.wait().unwrap();
    assert!(lab.machine(0).tasks().unwrap().iter().any(|now| now.claim == row.claim && now.state == "running"));

    let Some(program) = tool("docker") else { return };
    let ask = |arguments: &str| run_within(&mut docker(&program, lab.machine(0), arguments), TIMEOUT).unwrap();
    for (arguments, expected) in [
        ("service ls --format {{.Name}},{{.Mode}},{{.Replicas}},{{.Ports}}", "shop_web,replicated,2/2,*:8080->80/tcp"),
        ("service ps shop_probe --format {{.Node}},{{.DesiredState}}", "m2,Running"),
        ("service inspect --pretty shop_web", "team=sales"),
        ("node ls --format {{.Hostname}},{{.Status}},{{.Availability}}", "m2,Ready,Active"),
        ("stack ls --format {{.Name}},{{.Services}}", "shop,2"),
        ("ps --filter label=tier=back --format {{.Names}},{{.Status}}", "shop-web-2,Up (healthy)"),
        ("inspect --format {{.State.Running}} shop-web-1", "true"),
        ("network ls", "shop_default"),
        ("info --format {{.Swarm.Nodes}}", "2"),
    ] {
        let printed = ask(arguments).ok().unwrap().stdout;
        assert!(printed.contains(expected), "docker {arguments}: {printed}");
    }
    let refused = ask("service scale --detach shop_web=3");
    assert!(refused.code != 0 && refused.stderr.contains("read-only"), "{refused:?}");

    // A token selects its namespace.
    let create = ["token", "create", "--user", "ada", "--namespace", "team", "--role", "viewer"];
    let header = format!("Authorization=Bearer {}", lab.machine(0).done(&create).unwrap().stdout.trim());
    let mut list = docker(&program, lab.machine(0), "service ls --format {{.Name}}");
    assert_eq!(
        run_within(list.env("DOCKER_CUSTOM_HEADERS", header), TIMEOUT).unwrap().ok().unwrap().stdout,
        "own_run\n"
    );
}
