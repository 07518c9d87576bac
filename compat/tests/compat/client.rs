//! Runs the frozen client program against a cluster of current peers.

use std::fs;

use rialto_chaos::netns::{Lab, run_within};
use rialto_compat::cluster::{self, API, TIMEOUT};
use rialto_compat::image::{GREETING, Image};

fn run_part(lab: &Lab, part: &str) {
    let (machine, image) = (lab.machine(0), lab.folder().join("tiny.tar"));
    fs::write(&image, Image::new(GREETING).to_archive()).unwrap();
    let token = fs::read_to_string(machine.data().join("api-token")).unwrap();
    let mut program = machine.inside(env!("CARGO_BIN_EXE_release-client"));
    program.arg(part).arg(machine.socket()).arg(lab.machine(1).socket());
    program.arg(format!("http://{API}")).arg(token.trim()).arg(image);
    let output = run_within(&mut program, 3 * TIMEOUT).unwrap();
    assert_eq!(output.stdout, format!("{part}: ok\n"), "{}", output.stderr);
}

#[test]
fn the_released_client_program_passes() {
    let Some(mut lab) = crate::machines(3) else { return };
    cluster::bootstrap(&mut lab).unwrap();
    run_part(&lab, "healthy");
    lab.die(2).unwrap();
    run_part(&lab, "degraded");
}
