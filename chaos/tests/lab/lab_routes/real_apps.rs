//! Real programs around the proxy: Socket.IO and nginx behind it, and HAProxy in front.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Stdio};

use rialto_chaos::netns::{Lab, run, run_within, until};
use rialto_test_support::require_program;
use serde_json::json;

use super::client::Client;
use super::{backend_file, deploy};
use crate::{TIMEOUT, require_lab, tool};

/// The indexes of the machines outside the cluster.
const VISITOR: usize = 2;
const BALANCER: usize = 3;

const SHOP: &str = "services:
  web:
    <<: *backend
    environment: {VERSION: '1'}
    x-rialto:
      routes:
        - {host: shop.test, port: 8000, compress: true, request_headers: {X-Forwarded-Ssl: 'on', User-Agent: null},
           response_headers: {Strict-Transport-Security: max-age=60}}
        - {host: shop.test, path: /open, port: 8000, forward_auth: {app: sso, service: gate, port: 8000, path: '/?status=204'}}
        - {host: shop.test, path: /shut, port: 8000, forward_auth: {app: sso, service: gate, port: 8000, path: '/?status=401'}}";

/// nginx has a certificate of its own. It believes the PROXY protocol only from the addresses that Rialto names.
const NGINX: &str = r#"cd /tmp
echo "$CERTIFICATE" >site.pem
cat >nginx.conf <<END
user root; daemon off; master_process off; pid /tmp/nginx.pid; events {}
http {
  access_log off; ssl_certificate /tmp/site.pem; ssl_certificate_key /tmp/site.pem;
  client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
  server {
    listen 80; listen 443 ssl proxy_protocol; listen 8443 ssl;
    $(echo "$RIALTO_PROXIES" | tr , '\n' | sed 's/.*/set_real_ip_from &;/') real_ip_header proxy_protocol;
    return 200 "port: \$server_port\nclient: \$remote_addr\npath: \$uri\n";
  }
}
END
exec "$PROGRAM" -e stderr -c /tmp/nginx.conf"#;

/// Ends a program with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
fn real_apps_work_behind_routes_and_a_balancer_in_front() {
    if !require_lab() {
        return;
    }
    let nginx = tool("nginx");
    let mut lab = Lab::new(4).unwrap();
    if let Some(nginx) = &nginx {
        lab.set_flags(&["--allow", &format!("bind={}", prefix_of(nginx))]);
    }
    lab.found_with(2).unwrap();
    deploy(&lab, "shop", SHOP);
    let client = Client::new(&lab, VISITOR).trusting_cluster(lab.machine(0));
    headers_are_set_and_text_is_compressed(&lab, &client);
    another_app_decides_on_requests(&lab, &client);
    passwords_that_admit_nobody_are_refused(&lab);
    if let Some(nginx) = nginx {
        nginx_keeps_its_own_certificate(&lab, &client, &nginx);
    }
    match Path::new("/usr/lib/python3/dist-packages/socketio").exists() {
        true => socket_io_works_with_two_replicas(&lab),
        false => rialto_test_support::skip("python3-socketio is not installed; run scripts/setup"),
    }
    if require_program("haproxy") {
        haproxy_works_in_front(&lab, &client);
    }
}

/// The directory in which a program is installed. The image `host` may hide it.
fn prefix_of(program: &Path) -> String {
    program.ancestors().nth(2).unwrap().display().to_string()
}

fn addresses(lab: &Lab) -> [Ipv4Addr; 2] {
    [0, 1].map(|at| lab.machine(at).address())
}

fn headers_are_set_and_text_is_compressed(lab: &Lab, client: &Client) {
    let to = lab.machine(0).address();
    client.until_status(to, "https://shop.test/", 200);
    let response = client.send(to, &format!("https://shop.test/{}", "a".repeat(2_000)), &["--compressed"]).unwrap();
    assert_eq!(["x-forwarded-ssl", "user-agent"].map(|name| response.field(name)), ["on", ""]);
    let headers = ["strict-transport-security", "content-encoding"].map(|name| response.header(name));
    assert_eq!(headers, ["max-age=60", "gzip"]);
}

fn another_app_decides_on_requests(lab: &Lab, client: &Client) {
    assert_eq!(client.get(lab.machine(0).address(), "https://shop.test/open").unwrap().status, 503);
    assert!(
        lab.machine(0).done(&["route", "ls"]).map(|all| all.stdout + &all.stderr).unwrap().contains("forward_auth")
    );
    deploy(lab, "sso", "services: {gate: {<<: *backend}}");
    for to in addresses(lab) {
        assert_eq!(client.until_status(to, "https://shop.test/open", 200).field("task"), "shop.web.1");
        let refused = client.until_status(to, "https://shop.test/shut?a", 401);
        assert_eq!(["task", "x-forwarded-uri"].map(|name| refused.field(name)), ["sso.gate.1", "/shut?a"]);
    }
}

fn passwords_that_admit_nobody_are_refused(lab: &Lab) {
    let app = "services: {web: {<<: *backend, x-rialto: {routes: [{host: staff.test, port: 8000, basic_auth: users}]}}}
secrets: {users: {environment: USERS}}";
    let deploy = |users: &str| {
        let mut command = lab.machine(0).cli_command(&["deploy", "--yes", "-f"]);
        run_within(command.arg(backend_file(lab, "staff", app)).env("USERS", users), 2 * TIMEOUT).unwrap()
    };
    let refused = deploy("ada:$apr1$salt$hash");
    assert!(refused.stderr.contains("htpasswd") && refused.ok().is_err());
    deploy("\u{feff}ada:sesame \r\n").ok().unwrap();
    let file = lab.folder().join("users");
    fs::write(&file, "sesame").unwrap();
    let error = lab.machine(0).done(&["secret", "set", "staff/users", &file.to_string_lossy()]).unwrap_err();
    assert!(error.to_string().contains("USER:PASSWORD"), "{error}");
    let client = Client::new(lab, VISITOR).trusting_cluster(lab.machine(0));
    client.until_status(lab.machine(0).address(), "https://staff.test/", 401);
    assert_eq!(
        client.send(lab.machine(0).address(), "https://staff.test/", &["-u", "ada:sesame"]).unwrap().status,
        200
    );
}

fn nginx_keeps_its_own_certificate(lab: &Lab, client: &Client, nginx: &Path) {
    let [certificate, key] = ["own.pem", "own.key"].map(|name| lab.folder().join(name).display().to_string());
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=own \
                   -addext subjectAltName=DNS:own.test";
    let files = ["-out", &certificate, "-keyout", &key];
    run("openssl", &request.split_whitespace().chain(files).collect::<Vec<_>>()).unwrap();
    let [certificate, key] = [certificate, key].map(|file| fs::read_to_string(file).unwrap());
    let tools = prefix_of(nginx);
    let service = json!({
        "image": "host",
        "command": ["sh", "-ec", NGINX.replace('$', "$$")],
        "environment": {"CERTIFICATE": format!("{certificate}{key}"), "PROGRAM": nginx},
        "volumes": [format!("{tools}:{tools}:ro")],
        "x-rialto": {"routes": [
            {"host": "own.test", "passthrough": {"port": 443, "proxy_protocol": true}},
            {"host": "inner.test", "port": 8443, "protocol": "https"},
        ]},
    });
    deploy(lab, "own", &format!("services: {{nginx: {service}}}"));
    let own = Client::new(lab, VISITOR).trusting(&certificate);
    for to in addresses(lab) {
        let response = own.until_status(to, "https://own.test/", 200);
        assert_eq!(response.field("port"), "443");
        assert_eq!(response.field("client"), lab.machine(VISITOR).address().to_string());
        let plain = own.until_status(to, "http://own.test/.well-known/acme-challenge/token", 200);
        assert_eq!([plain.field("port"), plain.field("path")], ["80", "/.well-known/acme-challenge/token"]);
        assert_eq!(client.until_status(to, "https://inner.test/", 200).field("port"), "8443");
    }
}

fn socket_io_works_with_two_replicas(lab: &Lab) {
    let program = include_str!("socket_io.py");
    let service = json!({
        "image": "host",
        "command": ["/usr/bin/python3", "-c", program],
        "deploy": {"replicas": 2},
        "x-rialto": {"routes": [{"host": "chat.test", "port": 8000, "plain_http": true, "sticky": true}]},
    });
    deploy(lab, "chat", &format!("services: {{web: {service}}}"));
    let hosts = lab.folder().join("hosts");
    fs::write(&hosts, format!("{} chat.test\n", lab.machine(0).address())).unwrap();
    let visitor = lab.machine(VISITOR);
    run_within(visitor.inside("mount").arg("--bind").arg(hosts).arg("/etc/hosts"), TIMEOUT).unwrap().ok().unwrap();
    // The proxy may not know the second task yet, but no connection may fail.
    let probe = || {
        let mut clients = visitor.inside("/usr/bin/python3");
        let output = run_within(clients.args(["-c", program, "http://chat.test"]), 4 * TIMEOUT).unwrap();
        let answers = output.ok().unwrap().stdout;
        assert_eq!(answers.matches(" websocket\n").count(), 20, "{answers}");
        if answers.contains("chat.web.1") && answers.contains("chat.web.2") { Ok(()) } else { Err(answers) }
    };
    until("both tasks", 2 * TIMEOUT, probe).unwrap();
}

/// Port 443 passes TCP on with the PROXY protocol. Port 80 speaks HTTP, and encrypts it without a server name.
fn haproxy_works_in_front(lab: &Lab, client: &Client) {
    let balancer = lab.machine(BALANCER);
    let visitor = lab.machine(VISITOR).address().to_string();
    let machine = lab.machine(1).address();
    let forged = client.send(machine, "https://shop.test/", &["--haproxy-protocol"]);
    assert!(forged.is_err(), "an untrusted client cannot name another: {forged:?}");
    lab.machine(0).done(&["route", "config", "--trust", &balancer.address().to_string()]).unwrap();
    let settings = format!(
        "global
  maxconn 100
defaults
  timeout connect 30s
  timeout client 30s
  timeout server 30s
  default-server inter 200ms rise 1 fall 1
listen tcp
  bind :443
  server m2 {machine}:443 send-proxy-v2
listen http
  mode http
  bind :80
  option forwardfor
  option httpchk GET /.rialto/health
  timeout check 30s
  server m2 {machine}:443 ssl verify none check init-addr libc
"
    );
    let file = lab.folder().join("haproxy.cfg");
    fs::write(&file, settings).unwrap();
    let _haproxy =
        Running(balancer.inside("haproxy").arg("-db").arg("-f").arg(file).stderr(Stdio::null()).spawn().unwrap());
    for url in ["https://shop.test/", "http://shop.test/"] {
        let response = client.until_status(balancer.address(), url, 200);
        assert_eq!(response.field("x-real-ip"), visitor, "{url}");
    }
}
