//! A machine that cannot run some containers gets none of them, says why, and recovers without a restart.

use nix::libc;
use rialto_chaos::netns::Lab;
use rialto_protocol::api::TaskRow;

use crate::lab_doctor::{shell, wait_for};
use crate::{TIMEOUT, app_file, require_lab};

const APP: &str = "\
services:
  image: {image: web, stop_grace_period: 0s, deploy: {replicas: 2}}
  remapped: {image: web, stop_grace_period: 0s, x-rialto: {user_namespace: true}}
";

/// Makes the programs that this thread starts from now on see a kernel without user namespaces.
fn hide_user_namespaces() {
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    let step = |code: u32, k: u32, skip_unless: u8| libc::sock_filter { code: code as u16, jt: 0, jf: skip_unless, k };
    // The call's number is at offset 0, and the lower half of its first argument at 16.
    let mut steps = [
        step(LOAD, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, libc::SYS_clone as u32, 3),
        step(LOAD, 16, 0),
        step(libc::BPF_JMP | libc::BPF_JSET, libc::CLONE_NEWUSER as u32, 1),
        step(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32, 0),
        step(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the program and its steps outlive the call, which copies them.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
}

/// The machines on which the tasks of a service run.
fn machines_of<'a>(rows: &'a [TaskRow], service: &str) -> Vec<&'a str> {
    let running = rows.iter().filter(|row| row.service == service && row.state == "running");
    running.filter_map(|row| row.machine.as_deref()).collect()
}

#[test]
fn machines_without_layers_or_user_namespaces_get_only_other_work() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.found_with(1).unwrap();
    wait_for(lab.machine(0), &[("ok", "executor", "can run tasks")]);

    // An overlayfs cannot hold the writable layer of another one.
    lab.machine_mut(0).stop(TIMEOUT).unwrap();
    let tasks = lab.machine(0).data().join("executor/tasks").display().to_string();
    let own = lab.folder().join("overlay").display().to_string();
    let options = format!("lowerdir={own}/lower,upperdir={own}/upper,workdir={own}/work");
    let mount = format!("mkdir -p {own}/lower {own}/upper {own}/work; mount -t overlay -o {options} overlay {tasks}");
    shell(lab.machine(0), &mount);
    lab.machine_mut(0).start(&[]).unwrap();
    wait_for(lab.machine(0), &[("failed", "layers", "put the data directory on ext4")]);
    lab.machine(0).done(&["run", "host", "true"]).unwrap();

    hide_user_namespaces();
    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(1).start(&["--join", &token]).unwrap();
    wait_for(lab.machine(1), &[("failed", "user-namespaces", "CONFIG_USER_NS")]);

    lab.import_web(1).unwrap();
    let file = app_file(&lab, "shop", APP).display().to_string();
    let machine = lab.machine(1);
    machine.done(&["deploy", "--detach", "--app", "shop", "-f", &file]).unwrap();
    let (rows, _) = machine.ps_until("two replicas", TIMEOUT, |rows| machines_of(rows, "image").len() == 2).unwrap();
    assert_eq!(machines_of(&rows, "image"), ["m2", "m2"]);
    assert!(rows.iter().all(|row| row.service != "remapped" || row.machine.is_none()), "{rows:?}");

    shell(lab.machine(0), &format!("umount -l {tasks}"));
    machine.ps_until("the remapped task", 4 * TIMEOUT, |rows| machines_of(rows, "remapped") == ["m1"]).unwrap();
    wait_for(lab.machine(0), &[("ok", "executor", "can run tasks")]);
    assert!(!shell(lab.machine(0), &format!("ls {tasks}")).contains("trial"));
}
