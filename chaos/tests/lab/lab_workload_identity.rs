//! Tasks that call the API through their own socket.

use rialto_chaos::netns::{Lab, Machine, Output, until};

use crate::{TIMEOUT, app_file, require_lab};

/// A deployer on each machine, which calls the API as its first action, and a service without an identity.
const APP: &str = r#"
services:
  agent:
    image: host
    user: "1234"
    read_only: true
    command: [sh, -c, "/rialto whoami && exec sleep 600"]
    stop_grace_period: 0s
    volumes: ["CLI:/rialto:ro"]
    deploy: {mode: global}
    x-rialto: {api: deployer}
  plain:
    image: host
    command: [sleep, "600"]
    stop_grace_period: 0s
"#;

fn inside(machine: &Machine, task: &str, script: &str) -> Output {
    machine.cli(&["exec", task, "--", "sh", "-c", script]).unwrap()
}

#[test]
fn a_task_calls_the_api_with_its_role_in_its_namespace() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let program = std::fs::canonicalize(lab.machine(0).cli_command(&[]).get_program()).unwrap();
    let program = program.to_str().unwrap();
    lab.set_flags(&["--allow", &format!("bind={program}:ro")]);
    lab.machine_mut(1).set_flags(&["--userns-remap", "300000:65536"]);
    lab.found().unwrap();
    let file = app_file(&lab, "ops", &APP.replace("CLI", program));
    lab.machine(0).set_up(&["deploy", "--yes", "--app", "ops", "-f", file.to_str().unwrap()]).unwrap();
    lab.machine(0).done(&["namespace", "create", "shop", "--allow", "image=host"]).unwrap();

    for (machine, task) in [(lab.machine(0), "ops.agent.m1"), (lab.machine(1), "ops.agent.m2")] {
        let first_call = || {
            let log = machine.cli(&["logs", task]).unwrap().stdout;
            if log.contains(&format!("task {task}")) && log.contains("deployer") { Ok(()) } else { Err(log) }
        };
        until("the task's first call", TIMEOUT, first_call).unwrap();
        assert_eq!(inside(machine, task, "ls -A /run/rialto /run/rialto/..").stdout.matches("sock").count(), 1);
    }
    let (machine, task) = (lab.machine(1), "ops.agent.m2");
    assert_eq!(inside(machine, "ops.plain.1", r#"echo "$RIALTO_SOCKET"; ls /run"#).stdout, "\n");
    for refused in ["invite", "--namespace shop ps", "token create --user eve --role viewer"] {
        assert_eq!(inside(machine, task, &format!("/rialto {refused}")).code, 4, "{refused}");
    }
    assert!(inside(machine, task, "/rialto run --api-role admin host true").stderr.contains("admin"));

    // The socket works again after a restart of the peer, and the history names the task.
    lab.machine_mut(1).kill_peer();
    lab.machine_mut(1).start(&[]).unwrap();
    let machine = lab.machine(1);
    let scale = || inside(machine, task, "/rialto scale ops.plain=0").ok().map_err(|error| error.to_string());
    until("a change by the task", TIMEOUT, scale).unwrap();
    assert!(machine.done(&["history", "ops"]).unwrap().stdout.contains("task ops.agent.m2"));

    // A viewer in another namespace sees only that namespace, and changes nothing.
    let script = r#"api() { curl -s --unix-socket "$RIALTO_SOCKET" "$@"; }
        api http://localhost/v1/apps
        api -o /dev/null -w ' %{http_code}' 'http://localhost/v1/apps?namespace=default'
        api -o /dev/null -w ' %{http_code}' -X DELETE http://localhost/v1/secrets/a"#;
    let run = ["--namespace", "shop", "run", "--name", "probe", "--api-role", "viewer", "host", "sh", "-c", script];
    let seen = lab.machine(0).done(&run).unwrap().stdout;
    assert!(seen.contains("probe") && !seen.contains("\"ops\"") && seen.ends_with(" 403 403"), "{seen}");

    // A stream ends with the task, even if a process outside the container holds the connection.
    let machine = lab.machine(0);
    let claim = machine.tasks().unwrap().into_iter().find(|row| row.task == "ops.agent.m1").unwrap().claim.unwrap();
    let socket = machine.data().join(format!("executor/tasks/{claim}/api"));
    let events = lab.folder().join("events");
    let mut follow = std::process::Command::new("timeout");
    follow.args(["60", program, "--socket", "./rialto.sock", "events", "-f", "ops"]).current_dir(&socket);
    follow.stdout(std::fs::File::create(&events).unwrap()).stderr(std::process::Stdio::null());
    let mut follower = follow.spawn().unwrap();
    let has_events = || if std::fs::read(&events).unwrap().is_empty() { Err("none".into()) } else { Ok(()) };
    until("the first event", TIMEOUT, has_events).unwrap();
    machine.done(&["stop", "ops.agent"]).unwrap();
    assert!(!matches!(follower.wait().unwrap().code(), Some(0 | 124)));
}
