//! Runs tests in another language, and injects the faults that they request over a Unix socket.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rialto_chaos::netns::Lab;

use crate::TIMEOUT;
use crate::restic_keys::cheapen_keys;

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

/// Injects the fault that a test requests, as a line `ACTION MACHINE`. The line `cheapen-keys PASSWORD` applies
/// [`cheapen_keys`] to the lab's directory `backups`.
fn inject(lab: &mut Lab, mut request: UnixStream) {
    let mut line = String::new();
    BufReader::new(&request).read_line(&mut line).unwrap();
    let (action, argument) = line.trim().split_once(' ').unwrap();
    match (action, lab.index_of(argument)) {
        ("kill-peer", Some(index)) => lab.machine_mut(index).kill_peer(),
        ("start-peer", Some(index)) => {
            lab.machine_mut(index).start(&[]).unwrap();
            lab.machine(index).sees(3, TIMEOUT).unwrap();
        }
        ("power-off", Some(index)) => lab.die(index).unwrap(),
        ("cheapen-keys", _) => cheapen_keys(lab, lab.folder().join("backups"), argument),
        _ => panic!("unknown request {line}"),
    }
    request.write_all(b"done\n").unwrap();
}
