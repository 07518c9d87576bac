//! A client that has closed its sending half gets a late response.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};

use rialto_chaos::netns::{Lab, Machine, until};

use crate::{TIMEOUT, app_file, require_lab};

/// A task on `m2` that returns each request after that number of seconds.
const SLOW: &str = r#"
services:
  slow:
    image: host
    stop_grace_period: 1s
    command:
      - /usr/bin/python3
      - -c
      - |
        import socketserver, time
        class Handler(socketserver.StreamRequestHandler):
            def handle(self):
                request = self.rfile.read()
                time.sleep(int(request or 0))
                self.wfile.write(request)
        socketserver.ThreadingTCPServer(("", 80), Handler).serve_forever()
    ports: [18000:80]
    deploy: {placement: {constraints: [node.hostname == m2]}}
"#;

fn ask(from: &Machine, address: SocketAddr, seconds: &str) -> Result<String, String> {
    let exchange = || -> std::io::Result<String> {
        let (mut stream, mut response) = (TcpStream::connect_timeout(&address, TIMEOUT)?, String::new());
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(seconds.as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    from.within(exchange).unwrap().map_err(|error| format!("{address}: {error}"))
}

#[test]
fn a_late_response_passes_a_service_address_and_a_published_port() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    for machine in lab.machines() {
        // One second stands for the kernel's default of a minute.
        let shorten = || std::fs::write("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait", "1");
        machine.within(shorten).unwrap().unwrap();
    }
    lab.found_with(2).unwrap();
    let (ingress, outside) = (lab.machine(0), lab.machine(2));
    ingress.set_up(&["deploy", "--app", "shop", "-f", &app_file(&lab, "shop", SLOW).to_string_lossy()]).unwrap();
    let resolve = || match ingress.dig("slow.shop.rialto.internal", "A", &[]) {
        Ok((_, found)) if found.len() == 1 => Ok(found[0].parse::<Ipv4Addr>().unwrap()),
        other => Err(format!("{other:?}")),
    };
    let service = until("the service's address", TIMEOUT, resolve).unwrap().0;

    let paths = [
        (ingress, SocketAddr::from((service, 80))),
        (ingress, (Ipv4Addr::LOCALHOST, 18000).into()),
        (outside, (ingress.address(), 18000).into()),
        (outside, (lab.machine(1).address(), 18000).into()),
    ];
    std::thread::scope(|scope| {
        for (from, address) in paths {
            scope.spawn(move || {
                until("an immediate response", TIMEOUT, || ask(from, address, "0")).unwrap();
                assert_eq!(ask(from, address, "4").as_deref(), Ok("4"));
            });
        }
    });
}
