//! `rialto run` with real containers: exit codes, limits and isolation.

use crate::{assert_code_is_locked, three};

#[test]
fn run_returns_the_tasks_exit_code() {
    let Some(lab) = three() else { return };
    let run = |at: usize, arguments: &[&str]| lab.machine(at).cli(&[&["run"], arguments].concat()).unwrap();
    let output = run(0, &["host", "--", "echo", "what news on the rialto"]);
    assert_eq!((output.code, output.stdout.as_str()), (0, "what news on the rialto\n"), "{output:?}");
    let output = run(1, &["host", "--", "sh", "-c", "echo out; echo err >&2; exit 7"]);
    assert_eq!((output.code, output.stdout.as_str()), (7, "out\n"), "{output:?}");
    assert!(output.stderr.contains("err"), "{output:?}");
    let output = run(2, &["host", "--", "no-such-program"]);
    assert_eq!(output.code, 127, "{output:?}");
    let output = run(0, &["host", "--", "/etc/passwd"]);
    assert_eq!(output.code, 126, "{output:?}");
    // The kernel ignores SIGKILL sent to PID 1 from inside its namespace, so the test kills a child.
    let output = run(1, &["host", "--", "sh", "-c", "sleep 60 & kill -9 $!; wait $!"]);
    assert_eq!(output.code, 137, "{output:?}");
    let output = run(2, &["no-such-image", "--", "true"]);
    assert_eq!(output.code, 125, "{output:?}");
    assert!(output.stderr.contains("no-such-image"), "{output:?}");
}

#[test]
fn short_runs_show_their_output_and_silent_ones_their_exit_code() {
    let Some(lab) = three() else { return };
    // Every peer follows a task on the first machine.
    for machine in lab.machines() {
        for (script, code, text) in [("exit 3", 3, ""), ("echo x", 0, "x\n"), ("sleep 0.3; echo late", 0, "late\n")] {
            let arguments = ["run", "--constraint", "node.hostname==m1", "host", "--", "sh", "-c", script];
            let output = machine.cli(&arguments).unwrap();
            assert_eq!((output.code, output.stdout.as_str()), (code, text), "{output:?}");
        }
    }
    // The peer disables transparent huge pages for itself only.
    let output = lab.machine(0).done(&["run", "host", "--", "grep", "THP_enabled", "/proc/self/status"]).unwrap();
    assert!(std::fs::read_to_string("/proc/self/status").unwrap().contains(&output.stdout), "{output:?}");
}

#[test]
fn limits_are_enforced_and_host_data_is_hidden() {
    let Some(lab) = three() else { return };
    let run = |arguments: &[&str]| lab.machine(0).cli(&[&["run"], arguments].concat()).unwrap();

    assert_code_is_locked(lab.machine(0).pid().unwrap());

    // `tail` buffers its endless input until it exceeds the memory limit.
    let output = run(&["--memory", "32m", "--name", "glutton", "host", "--", "tail", "/dev/zero"]);
    assert_eq!(output.code, 137, "{output:?}");
    let reported =
        |rows: &[rialto_protocol::api::TaskRow]| rows.iter().any(|row| row.app == "glutton" && row.oom_killed);
    lab.machine(1).ps_until("that memory ran out", crate::TIMEOUT, reported).unwrap();

    let output = run(&["host", "--", "sh", "-c", "ps ax | wc -l; hostname"]);
    assert_eq!(output.code, 0, "{output:?}");
    let processes: u32 = output.stdout.lines().next().unwrap().trim().parse().unwrap();
    assert!(processes < 8, "a process namespace of its own: {output:?}");

    // The peer's identity key is in the data directory of whichever machine runs the task.
    let data = lab.machine(0).data().display().to_string();
    let output = run(&["host", "--", "sh", "-c", &format!("ls -A /root /home /var {data} 2>&1")]);
    assert!(!output.stdout.contains("key"), "{output:?}");
    for machine in lab.machines() {
        let data = machine.data().display().to_string();
        let output = run(&["host", "--", "sh", "-c", &format!("find {data} -type f 2>/dev/null | wc -l")]);
        assert_eq!(output.stdout.trim(), "0", "files of a data folder are seen: {output:?}");
    }
}

#[test]
fn an_image_that_one_machine_has_runs_on_another() {
    let Some(lab) = three() else { return };
    lab.import_web(0).unwrap();
    // The fixed host port forces one task onto each machine.
    let port = "{target: 8080, published: 18080, mode: host}";
    let text = format!("services:\n  each:\n    image: web\n    ports: [{port}]\n    deploy:\n      replicas: 3\n");
    let file = crate::app_file(&lab, "apart", &text);
    lab.machine(2).set_up(&["deploy", "--app", "apart", "-f", &file.to_string_lossy()]).unwrap();
    lab.machine(0).serves("each.apart.rialto.internal", 3, crate::TIMEOUT).unwrap();
    for machine in lab.machines() {
        let address = (machine.address(), 18080).into();
        let fetch = || lab.machine(0).fetch(address, "/").map_err(|error| error.to_string());
        let (page, _) = rialto_chaos::netns::until("the machine's own task", crate::TIMEOUT, fetch).unwrap();
        assert!(page.starts_with("apart.each."), "{page}");
    }
}
