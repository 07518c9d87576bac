//! A peer starts on a machine whose network is not ready.

use std::fs::File;
use std::process::Stdio;

use rialto_chaos::netns::{Binaries, Lab, run_within, until};

use crate::{TIMEOUT, require_lab, wait_for_output};

#[test]
fn a_peer_without_any_address_serves_its_api_and_admits_a_machine_later() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let first = lab.machine(0);
    let shell = |script: &str| run_within(first.inside("sh").args(["-ec", script]), TIMEOUT).unwrap().ok().unwrap();
    shell("for link in eth0 lo; do ip link set $link down; ip address flush dev $link; done");

    // The lab's own flags would name an address.
    let (mut command, log) = (first.inside(Binaries::find().unwrap().rialtod), lab.folder().join("first.log"));
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.args(["--executor", "null", "--task-range", "none"]).arg("--data").arg(first.data());
    command.arg("--socket").arg(first.socket()).arg("--config").arg(first.data().with_file_name("rialtod.toml"));
    let mut peer = command.stdout(Stdio::null()).stderr(File::create(&log).unwrap()).spawn().unwrap();
    wait_for_output("the API", first, &["status"], |output| output.code == 0);
    let logged = std::fs::read_to_string(log).unwrap();
    assert!(logged.contains("no network address"), "{logged}");

    shell(&format!("ip link set lo up; ip address add {}/24 dev eth0; ip link set eth0 up", first.address()));
    let bootstrap = first.address().to_string();
    let token = until("an invitation", TIMEOUT, || first.invite(&[]).map_err(|error| error.to_string())).unwrap().0;
    lab.machine_mut(1).start(&["--join", &token, "--bootstrap", &bootstrap]).unwrap();
    lab.machine(1).sees(2, TIMEOUT).unwrap();
    peer.kill().unwrap();
    peer.wait().unwrap();
}
