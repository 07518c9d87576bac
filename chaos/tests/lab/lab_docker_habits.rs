//! The commands and flags that users bring from Docker: the options of `run`, `app ls`, `inspect` and `machine label`.

use std::io::Write;
use std::process::Stdio;

use rialto_chaos::netns::{Machine, run_within};
use serde_json::{Value, json};

use crate::lab_terminal::Terminal;
use crate::{TIMEOUT, app_file, at_most, cluster_of, wait_for_output};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a shell script with `rialto run` and these flags, and returns its output.
fn run(machine: &Machine, flags: &str, script: &str) -> String {
    machine.done(&[&["run"], &words(flags)[..], &["--entrypoint", "sh", "host", "-c", script]].concat()).unwrap().stdout
}

#[test]
fn docker_habits_work() {
    let Some(mut lab) = cluster_of(2, 2) else { return };

    // A label is set through another peer, and survives a restart.
    let labels: Value = lab.machine(0).json(&words("machine label m2 zone=b disk=ssd")).unwrap();
    assert_eq!(labels["zone"], "b");
    lab.machine(0).done(&words("machine label m2 --rm disk")).unwrap();
    assert_eq!(lab.machine(0).cli(&["machine", "label", "m2", "a b=c"]).unwrap().code, 4);
    lab.machine_mut(1).kill_peer();
    lab.machine_mut(1).start(&["--label", "rack=r1"]).unwrap();
    let machine = lab.machine(0);
    wait_for_output("the labels", machine, &words("machine label m2"), |shown| shown.stdout == "rack=r1\nzone=b\n");
    assert!(machine.cli(&words("machine label m2 --rm rack")).unwrap().stderr.contains("configuration"));

    let variables = lab.folder().join("variables");
    std::fs::write(&variables, "# note\nA='quoted'\nB=file\n").unwrap();
    let on_m2 = "--constraint node.labels.zone==b";
    let flags = format!("{on_m2} -u 7:8 -w /usr --env-file {} -e B=flag", variables.display());
    assert_eq!(
        run(machine, &flags, "echo $RIALTO_MACHINE $(id -u):$(id -g) $PWD $A $B"),
        "m2 7:8 /usr 'quoted' flag\n"
    );
    run(machine, "--rm --name writer -v notes:/notes", "echo kept >/notes/file");
    assert_eq!(run(machine, "-v notes:/in:ro", "cat /in/file; ! touch /in/new"), "kept\n");
    assert_eq!(machine.cli(&words("inspect writer")).unwrap().code, 3);

    // Local paths are copied to the task's machine, and a written directory becomes a volume.
    std::fs::create_dir(lab.folder().join("work")).unwrap();
    std::fs::write(lab.folder().join("work/input"), "local\n").unwrap();
    let flags =
        words("run --name copy --constraint node.hostname==m2 -v ./variables:/in:ro -v ./work:/task host sh -c");
    let mut copy = machine.cli_command(&[&flags[..], &["tail -1 /in; cat /task/input"]].concat());
    let copied = run_within(copy.current_dir(lab.folder()), 2 * TIMEOUT).unwrap().ok().unwrap();
    assert_eq!(copied.stdout, "B=file\nlocal\n");
    assert!(copied.stderr.contains("rialto volume export copy/"), "{copied:?}");

    // All input reaches a task on another machine, and so does its end.
    let count = machine.cli_command(&words("run -i --constraint node.hostname==m2 host wc -c"));
    let mut count = at_most(TIMEOUT, &count).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    count.stdin.take().unwrap().write_all(&vec![b'x'; 3_000_000]).unwrap();
    let output = count.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stdout), (Some(0), b"3000000\n".to_vec()));

    // Output from before the terminal is attached is shown, and Ctrl-C goes to the task.
    let flags = words("run -it --constraint node.hostname==m2 host sh -c");
    let mut terminal = Terminal::begin(machine, 91, 27, &[&flags[..], &["echo early; exec sh"]].concat());
    terminal.until_shown("early");
    terminal.press("stty size; echo $TERM\n");
    terminal.until_shown("27 91");
    terminal.until_shown("xterm");
    terminal.interrupt_a_program();
    terminal.press("exit 7\n");
    assert_eq!(terminal.code(), 7);

    let app = "services: {db: {image: host, command: [sleep, '600'], environment: {PASSWORD: hunter2}, scale: 2}}";
    machine.set_up(&["deploy", "--app", "shop", "-f", app_file(&lab, "shop", app).to_str().unwrap()]).unwrap();
    let apps: Value = machine.json(&words("app ls")).unwrap();
    assert_eq!(apps, json!([{"app": "shop", "services": ["db"], "running": 2, "desired": 2, "single_run": false}]));
    let names = words("inspect shop shop.db shop.db.2 m2 notes");
    let found: Vec<Value> = machine.json(&names).unwrap();
    let kinds: Vec<&str> = found.iter().filter_map(|object| object["type"].as_str()).collect();
    assert_eq!(kinds, ["app", "service", "task", "machine", "volume"]);
    assert_eq!(found[2]["spec"]["environment"]["PASSWORD"], "hunter2");
    let masked = machine.done(&names).unwrap().stdout;
    assert!(masked.contains("PASSWORD") && !masked.contains("hunter2"), "{masked}");
}
