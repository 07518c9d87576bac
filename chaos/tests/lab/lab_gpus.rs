//! GPUs from CDI specifications, with stand-ins for the devices and the driver.

use std::fs;

use rialto_chaos::netns::Lab;

use crate::{TIMEOUT, app_file, exactly, require_lab};

/// Two GPUs in the layout of NVIDIA's tool. The hook links the library in the container's root, which it finds in the
/// bundle as NVIDIA's hooks do.
const GPUS: &str = r#"
cdiVersion: 0.7.0
kind: nvidia.com/gpu
devices:
  - name: "0"
    containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero}]}
  - name: "1"
    containerEdits: {deviceNodes: [{path: /dev/nvidia1, type: c, major: 1, minor: 5}]}
  - name: GPU-b
    containerEdits: {deviceNodes: [{path: /dev/nvidia1, type: c, major: 1, minor: 5}]}
  - name: all
    containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero}, {path: /dev/nvidia1}]}
containerEdits:
  env: [DRIVER=stand-in]
  additionalGids: [4242]
  deviceNodes: [{path: /dev/nvidiactl, hostPath: /dev/null}]
  mounts:
    - {hostPath: LIBRARY, containerPath: /opt/driver/libcuda.so.550, options: [ro, nosuid, nodev, bind]}
    - {hostPath: LIBRARY, containerPath: /etc/stand-in/driver.json, options: [ro, bind]}
  hooks:
    - hookName: createContainer
      path: /usr/bin/python3
      args:
        - python3
        - -c
        - |
          import json, os, sys
          config = json.load(open(json.load(sys.stdin)["bundle"] + "/config.json"))
          root = config["root"]["path"]
          print("linking in", root, file=sys.stderr)
          if "BREAK=hook" in config["process"]["env"]: sys.exit("no such driver")
          os.symlink("libcuda.so.550", root + "/opt/driver/libcuda.so.1")
"#;

const APP: &str = "
services:
  all:
    image: web
    deploy: {resources: {reservations: {devices: [{driver: nvidia, count: all, capabilities: [gpu]}]}}}
  second:
    image: web
    runtime: nvidia
    environment: {NVIDIA_VISIBLE_DEVICES: GPU-b}
  none:
    image: web
";

/// Prints what a task has of the GPUs. Only a readable device counts.
const REPORT: &str = "for n in 0 1; do head -c 1 /dev/nvidia$n >/dev/null 2>&1 && echo nvidia$n; done; \
    test -c /dev/nvidiactl && echo control; cat /opt/driver/libcuda.so.1 2>/dev/null; echo $DRIVER $RIALTO_GPUS";

#[test]
fn tasks_get_the_detected_gpus_with_their_driver() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).expect("machines");
    let (specs, library) = (lab.folder().join("cdi"), lab.folder().join("libcuda.so.550"));
    fs::create_dir(&specs).unwrap();
    fs::write(&library, "library\n").unwrap();
    fs::write(specs.join("nvidia.yaml"), GPUS.replace("LIBRARY", &library.to_string_lossy())).unwrap();
    fs::write(specs.join("broken.json"), "{").unwrap();
    lab.machine_mut(0).set_flags(&["--gpu", "0"]);
    lab.machine_mut(1).set_flags(&["--cdi-dir", &specs.to_string_lossy()]);
    lab.found().expect("a cluster");
    lab.import_web(1).unwrap();
    let warnings = lab.machine(1).status().unwrap().warnings;
    assert!(warnings.iter().any(|warning| warning.contains("broken.json")), "{warnings:?}");

    let machine = lab.machine(0);
    let deploy = |app: &str, text: &str, timeout: &str| {
        let file = app_file(&lab, app, text);
        machine.cli(&["deploy", "--app", app, "-f", &file.to_string_lossy(), "--timeout", timeout]).unwrap()
    };
    let report = |task: &str| {
        let printed = machine.done(&["exec", task, "--", "sh", "-c", REPORT]).unwrap().stdout;
        printed.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    let deployed = deploy("ml", APP, "60s");
    assert_eq!(deployed.code, 0, "{deployed:?}");
    assert_eq!(report("ml.all.1"), "nvidia0 nvidia1 control library stand-in 0,1");
    assert_eq!(report("ml.second.1"), "nvidia1 control library stand-in 1");
    assert_eq!(report("ml.none.1"), "");
    let status = machine.done(&["exec", "ml.second.1", "--", "cat", "/proc/1/status"]).unwrap().stdout;
    assert!(status.lines().any(|line| line.starts_with("Groups:") && line.contains("4242")), "{status}");

    // A task with a number of GPUs gets one that no other task uses.
    machine.done(&["stop", "ml.all"]).unwrap();
    let deployed = deploy("train", "services: {one: {image: web, gpus: [{count: 1}]}}", "60s");
    assert_eq!(deployed.code, 0, "{deployed:?}");
    machine.ps_until("the task", TIMEOUT, |rows| exactly(rows, "train", 1)).unwrap();
    assert_eq!(report("train.one.1"), "nvidia0 control library stand-in 0");

    // The image `host` lacks the mount points, and its directories stay read-only.
    let script = "cat /opt/driver/libcuda.so.550 /etc/stand-in/driver.json; test -f /etc/passwd -a ! -w /etc";
    let printed = machine.done(&["run", "--gpus", "device=1", "host", "--", "sh", "-c", script]).unwrap().stdout;
    assert_eq!(printed, "library\nlibrary\n");

    // The messages of a hook appear only if it fails.
    let ran = machine.done(&["run", "--gpus", "device=1", "web", "--", "sh", "-c", "echo own error >&2"]).unwrap();
    assert!(ran.stderr.contains("own error") && !ran.stderr.contains("linking"), "{ran:?}");
    let failed = machine.cli(&["run", "--gpus", "device=1", "-e", "BREAK=hook", "web", "--", "true"]).unwrap();
    assert!(failed.code != 0 && failed.stderr.contains("no such driver"), "{failed:?}");

    // A specification that a driver update has outdated fails the task with the cause.
    fs::remove_file(&library).unwrap();
    let failed = machine.cli(&["run", "--gpus", "device=1", "web", "--", "true"]).unwrap();
    assert!(failed.code != 0 && failed.stderr.contains("libcuda.so.550: No such file"), "{failed:?}");
}
