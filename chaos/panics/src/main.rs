//! `rialtod` with a socket through which a test makes a worker panic. The shipped program has no test mode.
//!
//! Each datagram to the socket `DATA.panics`, beside the data directory, is the name of a worker.

#[path = "../../../rialtod/src/main.rs"]
mod rialtod;

use std::os::unix::net::UnixDatagram;
use std::process::ExitCode;

use rialto_node_runner::{Name, inject_panic};

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    // The lab starts a peer with this flag first. The program's other roles must stay single-threaded.
    if args.next().is_some_and(|flag| flag == "--data") {
        let mut path = args.next().unwrap_or_default();
        path.push(".panics");
        let _ = std::fs::remove_file(&path);
        let socket = UnixDatagram::bind(path).expect("the lab's directory is writable");
        // The thread never reads the environment, which the daemon changes while it starts.
        std::thread::spawn(move || serve(&socket));
    }
    rialtod::main()
}

fn serve(socket: &UnixDatagram) {
    let mut buffer = [0; 64];
    while let Ok(length) = socket.recv(&mut buffer) {
        if let Some(name) = Name::ALL.iter().find(|name| name.as_str().as_bytes() == &buffer[..length]) {
            inject_panic(*name);
        }
    }
}
