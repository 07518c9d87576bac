//! Lets the kernel deliver the last TCP data of a task that has exited.
//!
//! A program may close a socket and exit long before the receiver has all its data. The report of the exit removes the
//! task's link, so the shim delays it. The shim is in the task's network namespace.

use std::fs;
use std::time::{Duration, Instant};

use rialto_node_task::dir::{Exit, Plan};

const WAIT_MAX: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_millis(50);

/// Waits after a successful exit. A server must leave its load balancing at once, and the holder of a lease must be silent.
pub(super) fn deliver(plan: &Plan, exit: &Exit) {
    if exit.exit_code != Some(0) || plan.uses_host_network() || plan.leased || !plan.listens.is_empty() {
        return;
    }
    let began = Instant::now();
    while has_unsent_data() && began.elapsed() < WAIT_MAX {
        std::thread::sleep(INTERVAL);
    }
}

fn has_unsent_data() -> bool {
    let read = |name: &str| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
    // The counter is cheap to read, while the table searches the sockets of all namespaces.
    [("sockstat", "TCP: inuse 0", "tcp"), ("sockstat6", "TCP6: inuse 0", "tcp6")]
        .into_iter()
        .any(|(counters, none, table)| !read(counters).contains(none) && read(table).lines().any(is_closed_with_data))
}

/// A closed socket has the inode 0. Its queue counts the FIN as one byte.
fn is_closed_with_data(row: &str) -> bool {
    let fields: Vec<&str> = row.split_whitespace().collect();
    let queued = fields.get(4).and_then(|queues| u32::from_str_radix(queues.split(':').next()?, 16).ok());
    fields.get(9) == Some(&"0") && queued > Some(1)
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::net::{TcpListener, TcpStream};

    use rialto_node_network::namespace::Namespace;

    use super::*;

    #[tokio::test]
    async fn a_closed_socket_counts_until_its_data_has_arrived() {
        if !rialto_test_support::require_root() {
            return;
        }
        let test = || {
            assert!(!has_unsent_data());
            let listener = TcpListener::bind("127.0.0.1:0")?;
            let mut sender = TcpStream::connect(listener.local_addr()?)?;
            let (mut receiver, _) = listener.accept()?;
            sender.set_nonblocking(true)?;
            while sender.write(&[0; 1 << 16]).is_ok() {}
            assert!(!has_unsent_data(), "an open socket belongs to a task that shares the namespace");
            drop(sender);
            assert!(has_unsent_data());
            io::copy(&mut receiver, &mut io::sink())?;
            drop(receiver);
            let is_delivered = |_| {
                std::thread::sleep(INTERVAL);
                !has_unsent_data()
            };
            assert!((0..600).any(is_delivered));
            Ok(())
        };
        Namespace::with_loopback().await.unwrap().within(test).await.unwrap();
    }
}
