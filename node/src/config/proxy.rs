//! Resolves the settings `--http` and `--https`.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;

use rialto_node_proxy::client;
use rialto_protocol::model::proxy::{HTTP_PORT, HTTPS_PORT};

use super::{Address, ExecutorKind, Settings};

/// The settings of this machine's proxy.
pub(crate) struct ProxySettings {
    pub settings: client::Settings,
    /// The ports of which the cluster must know. Absent if neither setting is given.
    pub ports: Option<Vec<u16>>,
}

impl Settings {
    /// A peer that runs no containers has no proxy by default. Many such peers may share one host.
    pub(crate) fn proxy(&self, data: &Path, is_root: bool) -> ProxySettings {
        let is_on = is_root && self.config.executor == ExecutorKind::Container;
        let resolve = |given: Option<Address>, port: u16| match given {
            Some(Address(address)) => address,
            None => is_on.then(|| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))),
        };
        let mut settings = client::Settings::new(data);
        (settings.http, settings.https) = (resolve(self.http, HTTP_PORT), resolve(self.https, HTTPS_PORT));
        let ports = settings.http.iter().chain(&settings.https).map(SocketAddr::port).filter(|port| *port != 0);
        ProxySettings { ports: self.http.or(self.https).map(|_| ports.collect()), settings }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Environment;

    #[test]
    fn the_default_ports_are_only_for_a_peer_that_runs_containers() {
        let variable = |name: &str| (name == "RIALTO_CONFIG").then(|| "/dev/null".to_owned());
        for (line, is_root, expected) in [
            ("rialtod", true, "Some([::]:80) Some([::]:443) None"),
            ("rialtod --data /d", false, "None None None"),
            ("rialtod --executor null", true, "None None None"),
            ("rialtod --http none", true, "None Some([::]:443) Some([443])"),
            ("rialtod --executor null --https 127.0.0.1:8443", true, "None Some(127.0.0.1:8443) Some([8443])"),
        ] {
            let args: Vec<String> = line.split(' ').map(String::from).collect();
            let environment = Environment { variable: &variable, is_root, host_name: "host".into() };
            let ProxySettings { settings, ports } =
                Settings::read(&args, &environment).unwrap().proxy(Path::new("/d"), is_root);
            assert_eq!(format!("{:?} {:?} {ports:?}", settings.http, settings.https), expected, "{line}");
        }
    }
}
