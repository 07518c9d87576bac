//! Tests of host addresses and ranges in `ports`.

use super::*;

/// The parsed entries, as `HOST PORTS > FIRST CONTAINER PORT`.
fn entries(list: &str) -> Vec<String> {
    let text = |port: &PortSpec| match port.host_ports() {
        Some(host) => format!("{host} > {}", port.container),
        None => format!("{:?} > {}", port.host_ip, port.container),
    };
    service(&format!("ports: [{list}]")).ports.iter().map(text).collect()
}

#[test]
fn a_port_has_a_host_address_or_is_published_on_all() {
    for (list, expected) in [
        ("'127.0.0.1:8080:80'", &["127.0.0.1:8080/tcp > 80"][..]),
        ("'${LISTEN_AT:-}:8443:443'", &["8443/tcp > 443"]),
        ("'0.0.0.0:53:53/UDP'", &["53/udp > 53"]),
        ("'[::1]:81:80', '::1:82:80'", &["[::1]:81/tcp > 80", "[::1]:82/tcp > 80"]),
        ("'127.0.0.1::80', ':81', '0:82'", &["Some(127.0.0.1) > 80", "None > 81", "None > 82"]),
        ("{target: 80, published: '81', host_ip: 192.0.2.1}", &["192.0.2.1:81/tcp > 80"]),
        ("'192.0.2.1:80:80', '192.0.2.2:80:81'", &["192.0.2.1:80/tcp > 80", "192.0.2.2:80/tcp > 81"]),
        ("'[::]:80:80', '0.0.0.0:80:80', '80:80/tcp'", &["80/tcp > 80"]),
        ("'8000-8010:80'", &["8000/tcp > 80"]),
    ] {
        assert_eq!(entries(list), expected, "{list}");
    }
    for (list, expected) in [
        ("'localhost:80:80'", "invalid host address 'localhost'"),
        ("'224.0.0.1:80:80'", "cannot be the address of a machine"),
        ("'127.0.0.1:80:80', '80:81'", "duplicate host port 80"),
    ] {
        let message = refused(&format!("services: {{web: {{image: a, ports: [{list}]}}}}"));
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_large_range_stays_one_entry() {
    assert_eq!(entries("'80:80', '49152-65535:49152-65535/udp'"), ["80/tcp > 80", "49152-65535/udp > 49152"]);
    let one_by_one: Vec<String> = (0..1_000).map(|n| format!("'{}:{}'", 10_000 + n, 20_000 + n)).collect();
    assert_eq!(entries(&one_by_one.join(", ")), ["10000-10999/tcp > 20000"]);
    for (list, expected) in [
        ("'1-30000:1-30000'", "at most 20000 ports"),
        ("'1-2000'", "at most 1000 ports on its own machine"),
        ("'1000-2000:1000-2000', '1500:80'", "duplicate host port 1500"),
    ] {
        let message = refused(&format!("services: {{web: {{image: a, ports: [{list}]}}}}"));
        assert!(message.contains(expected), "{message}");
    }
}
