//! Runs tests in another language, and injects the faults that they request over a Unix socket.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rialto_chaos::netns::Lab;

use crate::TIMEOUT;

/// Runs `tests` against a cluster of three, for at most `limit`. Returns whether they pass.
pub fn run_with_faults(lab: &mut Lab, tests: &mut Command, socket: &Path, limit: Duration) -> bool {
    let listener = UnixListener::bind(socket).unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut tests = tests.spawn().unwrap();
    let began = Instant::now();
    while tests.try_wait().unwrap().is_none() {
        match listener.accept() {
            Ok((request, _)) => inject(lab, request),
            Err(_) if began.elapsed() > limit => {
                tests.kill().unwrap();
                tests.wait().unwrap();
                panic!("the tests did not end within {limit:?}; their report is above");
            }
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
    tests.wait().unwrap().success()
}

/// Injects the fault that a test requests, as a line `ACTION MACHINE`.
fn inject(lab: &mut Lab, mut request: UnixStream) {
    let mut line = String::new();
    BufReader::new(&request).read_line(&mut line).unwrap();
    let (action, name) = line.trim().split_once(' ').unwrap();
    let index = lab.index_of(name).unwrap();
    match action {
        "kill-peer" => lab.machine_mut(index).kill_peer(),
        "start-peer" => {
            lab.machine_mut(index).start(&[]).unwrap();
            lab.machine(index).sees(3, TIMEOUT).unwrap();
        }
        "power-off" => lab.die(index).unwrap(),
        other => panic!("unknown action {other}"),
    }
    request.write_all(b"done\n").unwrap();
}
