//! The app `portal`, whose routes have the keys that protocol 5 added.

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine, run_within};

use crate::cluster::{TIMEOUT, retry};
use crate::http::Request;
use crate::user;

/// Each task has a page that shows its request, a sign-in service, and a TLS server with a certificate of its own.
pub(crate) const APP: &str = r#"services:
  web:
    image: host
    init: true
    command:
      - sh
      - -ec
      - |
        openssl req -config /dev/null -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=of-the-task \
          -out /tmp/certificate -keyout /tmp/key
        openssl s_server -www -accept 8443 -cert /tmp/certificate -key /tmp/key &
        # The mount of a config is not executable.
        install -D -t /tmp/site/cgi-bin /page /gate
        exec busybox httpd -f -p 8000 -h /tmp/site
    configs: [page, gate]
    deploy: {replicas: 2}
    x-rialto:
      routes:
        - host: portal.test
          port: 8000
          plain_http: true
          sticky: true
          compress: true
          request_headers: {X-Added: by-the-route, X-Dropped: ""}
          response_headers: {X-Frame-Options: DENY, X-Powered-By: ""}
          forward_auth: {service: web, port: 8000, path: /cgi-bin/gate, headers: [Remote-User]}
        - {host: inner.test, port: 8443, protocol: https, plain_http: true}
        - {host: through.test, port: 8000, passthrough: 8443}
configs:
  page:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\r\nX-Powered-By: sh\r\n\r\n'
      echo "added=$$HTTP_X_ADDED dropped=$$HTTP_X_DROPPED user=$$HTTP_REMOTE_USER"
      echo "$$RIALTO_TASK"
      seq 500
  gate:
    content: |
      #!/bin/sh
      [ "$$HTTP_X_KEY" = open ] || printf 'Status: 401 Unauthorized\r\n'
      printf 'Remote-User: ada\r\nContent-Length: 0\r\n\r\n'
"#;

/// A proxy that ignored the cookie would hardly choose the same one of two tasks this often.
const STICKY_REQUESTS: usize = 8;

pub(super) fn create(lab: &Lab) -> Result<()> {
    user::deploy(lab, "default", "portal", APP)?;
    check(lab.machine(0))
}

/// Checks the effect of each key at the machine's proxy.
pub fn check(machine: &Machine) -> Result<()> {
    retry("the keys of portal.test", || check_page(machine))?;

    retry("TLS to the task", || {
        let page = request(machine, "inner.test", "/").send(machine)?.bytes()?;
        let page = String::from_utf8_lossy(&page);
        ensure!(page.contains("s_server"), "{page}");
        Ok(())
    })?;

    retry("the task's own certificate", || {
        let script = format!("openssl s_client -connect {}:443 -servername through.test </dev/null", machine.address());
        let output = run_within(machine.inside("sh").args(["-c", &script]), TIMEOUT)?;
        ensure!(output.stdout.contains("of-the-task"), "{output:?}");
        Ok(())
    })
}

fn check_page(machine: &Machine) -> Result<()> {
    let stranger = request(machine, "portal.test", "/cgi-bin/page");
    let status = stranger.send(machine)?.status;
    ensure!(status == 401, "a request without the key got the status {status}");

    let admitted = stranger.header("X-Key", "open").header("X-Dropped", "sent");
    let mut response = admitted.send(machine)?;
    let page = String::from_utf8(response.bytes()?)?;
    ensure!(page.starts_with("added=by-the-route dropped= user=ada\nportal."), "{page:.200}");

    let headers = &response.headers;
    let is_framing_denied = headers.get("x-frame-options").is_some_and(|value| value == "DENY");
    ensure!(is_framing_denied && !headers.contains_key("x-powered-by"), "{headers:?}");

    let cookie = headers.get("set-cookie").and_then(|cookie| cookie.split(';').next()).context("no cookie")?;
    let returning = admitted.header("Cookie", cookie);
    for _ in 0..STICKY_REQUESTS {
        ensure!(returning.send(machine)?.bytes()? == page.as_bytes(), "another task has answered");
    }

    let compressed = returning.header("Accept-Encoding", "gzip").send(machine)?.bytes()?;
    ensure!(compressed.starts_with(&[0x1f, 0x8b]), "the page is not compressed");

    Ok(())
}

fn request(machine: &Machine, host: &str, path: &str) -> Request {
    Request::new(&format!("GET {path}")).header("Host", host).over_tcp(&format!("{}:80", machine.address()))
}
