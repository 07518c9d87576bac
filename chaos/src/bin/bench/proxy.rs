//! Compares the proxy with Caddy and nginx as reverse proxies for HTTPS, and measures its memory.
//!
//! All three run on one machine, with P-256 certificates, in front of the same nginx task. The clients run on a second
//! machine. Everything shares the host's cores, so the clients' and the backend's work narrows each ratio.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, resident_bytes, run_within, until};

use crate::find_program;
use crate::results::{Results, Target};

const TIMEOUT: Duration = Duration::from_secs(120);
const HOST: &str = "bench.test";
/// The name and the port of each proxy.
const PROXIES: [(&str, u16); 3] = [("Rialto", 443), ("Caddy", 8443), ("nginx", 9443)];
/// The name of each load, and its command without the duration and the URL.
const LOADS: [(&str, &str); 2] = [
    ("HTTP/1.1 by wrk", "wrk --latency --threads 1 --connections 64 --duration"),
    ("HTTP/2 by h2load", "h2load --clients 8 --max-concurrent-streams 8 --log-file FOLDER/latencies --duration"),
];
const CONNECTIONS: usize = 10_000;

const APP: &str = "name: bench
services:
  web:
    image: host
    command: [sh, -ec, 'echo \"$$CONFIG\" >/tmp/nginx.conf; exec PROGRAM -e stderr -c /tmp/nginx.conf']
    volumes: ['PREFIX:PREFIX:ro']
    environment:
      CONFIG: |
        NGINX server { listen 8000 backlog=4096; return 200 BODY; } }
    x-rialto: {routes: [{host: bench.test, port: 8000}]}
";
/// The start of every configuration of nginx. It deletes its PID file when it exits, so that must not be `/dev/null`.
pub const NGINX: &str = "daemon off; user root; pid /tmp/rialto-bench-nginx.pid; \
    events { worker_connections 8192; } http { access_log off; \
    keepalive_requests 100000000; client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; \
    uwsgi_temp_path /tmp; scgi_temp_path /tmp;";
const NGINX_PROXY: &str = r#"worker_processes auto; NGINX
upstream backend { server BACKEND; keepalive 128; keepalive_requests 100000000; }
server {
  listen 9443 ssl; http2 on; ssl_certificate FOLDER/cert.pem; ssl_certificate_key FOLDER/key.pem;
  location / {
    proxy_pass http://backend; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host;
    proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Proto $scheme;
  }
} }"#;
/// By default, Caddy keeps fewer idle connections to a backend than the load needs.
const CADDY: &str = "{
  admin off
  auto_https off
  storage file_system FOLDER/caddy
  persist_config off
}
https://:8443 {
  tls FOLDER/cert.pem FOLDER/key.pem
  reverse_proxy BACKEND {
    transport http {
      keepalive_idle_conns_per_host 128
    }
  }
}
";

/// Each run lasts `seconds`.
pub fn measure(results: &mut Results, lab: impl FnOnce() -> Result<Lab>, rounds: usize, seconds: u64) -> Result<()> {
    let [Some(caddy), Some(nginx), Some(_), Some(_)] = ["caddy", "nginx", "wrk", "h2load"].map(find_program) else {
        println!("skipped the part proxy: it needs caddy, nginx, wrk and h2load; run scripts/setup bench");
        return Ok(());
    };
    let mut bench = Bench { lab: lab()?, backend: String::new(), servers: Vec::new() };
    bench.deploy(&nginx)?;
    let proxy = *bench.lab.machine(0).processes_named("rialto-proxy").first().context("no proxy runs")? as u32;
    let megabytes = || resident_bytes(proxy).map(|bytes| bytes as f64 / 1e6).context("the proxy has ended");
    results.add("memory (RSS) of an idle proxy", "MB", vec![megabytes()?], Target::AtMost(20.0));

    bench.serve(&caddy.to_string_lossy(), "run --adapter caddyfile --config", CADDY, PROXIES[1].1)?;
    bench.serve(&nginx.to_string_lossy(), "-e stderr -c", NGINX_PROXY, PROXIES[2].1)?;
    for (what, command) in LOADS {
        let mut runs = PROXIES.map(|_| Vec::new());
        for _ in 0..rounds {
            for ((_, port), runs) in PROXIES.iter().zip(&mut runs) {
                runs.push(bench.load(&format!("{command} {seconds} https://{HOST}:{port}/"))?);
            }
        }
        report(results, what, &runs);
    }

    // A handshake can cost h2load 3 ms. If it falls 10 s behind, the proxy closes the connections that have sent no request.
    // At this rate, the last client starts after 67 s. Each sends eight requests in 100 s.
    let options = format!("--h1 --rate 150 --clients {CONNECTIONS} --requests {} --rps 0.07", 8 * CONNECTIONS);
    let script = format!("ulimit -n $(ulimit -Hn); exec h2load {options} https://{HOST}/");
    let mut clients = bench.lab.machine(1).inside("sh").args(["-c", &script]).stdout(Stdio::piped()).spawn()?;
    let mut samples = Vec::new();
    while clients.try_wait()?.is_none() {
        if fs::read_dir(format!("/proc/{proxy}/fd"))?.count() >= CONNECTIONS {
            samples.push(megabytes()?);
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    let output = String::from_utf8(clients.wait_with_output()?.stdout)?;
    ensure!(output.contains(" 0 failed, "), "requests failed: {output}");
    let peak = samples.into_iter().reduce(f64::max).context("the connections were never open together")?;
    results.add("memory (RSS) of a proxy with 10,000 connections", "MB", vec![peak], Target::AtMost(400.0));
    Ok(())
}

/// `runs` has the runs of each proxy, in the order of [`PROXIES`].
fn report(results: &mut Results, what: &str, runs: &[Vec<Run>; 3]) {
    let mut add = |name: &str, unit: &'static str, value: fn(&Run) -> f64, over_caddy: Target, over_nginx: Target| {
        for ((proxy, _), runs) in PROXIES.iter().zip(runs) {
            results.add(format!("{what}, {name}, {proxy}"), unit, runs.iter().map(value).collect(), Target::None);
        }
        for (other, target) in [(1, over_caddy), (2, over_nginx)] {
            let ratios = runs[0].iter().zip(&runs[other]).map(|(ours, theirs)| value(ours) / value(theirs)).collect();
            results.add(format!("{what}, {name}, over {}", PROXIES[other].0), "×", ratios, target);
        }
    };
    add("requests", "/s", |run| run.rate, Target::AtLeast(1.5), Target::AtLeast(0.95));
    add("p99 latency", "ms", |run| run.p99_ms, Target::AtMost(1.0), Target::None);
}

pub struct Run {
    pub rate: f64,
    pub p99_ms: f64,
}

struct Bench {
    lab: Lab,
    /// The address and port of the task.
    backend: String,
    servers: Vec<Child>,
}

impl Bench {
    fn expand(&self, text: &str) -> String {
        let text = text.replace("NGINX", NGINX).replace("BODY", &"x".repeat(1024)).replace("BACKEND", &self.backend);
        text.replace("FOLDER", &self.lab.folder().to_string_lossy())
    }

    /// Runs a shell command on the clients' machine, and returns its output.
    fn shell(&self, command: &str) -> Result<String> {
        Ok(run_within(self.lab.machine(1).inside("sh").args(["-ec", &self.expand(command)]), TIMEOUT)?.ok()?.stdout)
    }

    fn deploy(&mut self, nginx: &Path) -> Result<()> {
        // The image `host` hides some directories.
        let prefix = nginx.ancestors().nth(2).context("nginx has no prefix")?.to_string_lossy();
        self.lab.set_flags(&["--allow", &format!("bind={prefix}")]);
        self.lab.found_with(1)?;
        let (file, machine) = (self.lab.folder().join("compose.yaml"), self.lab.machine(0));
        fs::write(&file, self.expand(APP).replace("PROGRAM", &nginx.to_string_lossy()).replace("PREFIX", &prefix))?;
        machine.done(&["deploy", "-f", &file.to_string_lossy()])?;
        let address: Ipv4Addr = machine.ps()?.pop().and_then(|task| task.address).context("no task runs")?.parse()?;
        self.backend = format!("{address}:8000");
        // The machine has its own mount namespace.
        self.shell(&format!("echo {} {HOST} >FOLDER/hosts; mount --bind FOLDER/hosts /etc/hosts", machine.address()))?;
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout FOLDER/key.pem";
        self.shell(&format!(
            "openssl req -x509 {key} -subj /CN={HOST} -addext subjectAltName=DNS:{HOST} -out FOLDER/cert.pem"
        ))?;
        self.wait_for(PROXIES[0].1)
    }

    /// Starts another proxy. Its `arguments` end with the option that takes its configuration file.
    fn serve(&mut self, program: &str, arguments: &str, config: &str, port: u16) -> Result<()> {
        let file = self.lab.folder().join(format!("{port}.conf"));
        fs::write(&file, self.expand(config))?;
        // The kernel divides the CPU among sessions, and Rialto's proxy has its own.
        let mut command = self.lab.machine(0).inside("setsid");
        command.arg(program).args(arguments.split(' ')).arg(file).env("HOME", self.lab.folder());
        self.servers.push(command.stderr(fs::File::create(self.lab.folder().join(format!("{port}.log")))?).spawn()?);
        self.wait_for(port)
    }

    fn wait_for(&self, port: u16) -> Result<()> {
        let fetch = format!("curl --noproxy '*' -ksSf https://{HOST}:{port}/");
        until(&format!("port {port}"), TIMEOUT, || self.shell(&fetch).map_err(|error| error.to_string()))?;
        Ok(())
    }

    fn load(&self, command: &str) -> Result<Run> {
        let output = self.shell(&format!("rm -f FOLDER/latencies; {command}"))?;
        let run = if command.starts_with("wrk") { parse_wrk(&output) } else { self.parse_h2load(&output) };
        let has_failed = ["Non-2xx", "Socket errors"].iter().any(|text| output.contains(text))
            || output.contains(" failed, ") && !output.contains(" 0 failed, ");
        ensure!(!has_failed, "requests failed: {output}");
        run.with_context(|| format!("the output has no result: {output}"))
    }

    fn parse_h2load(&self, output: &str) -> Option<Run> {
        let rate = output.split(" req/s,").next()?.rsplit(' ').next()?.parse().ok()?;
        let log = fs::read_to_string(self.lab.folder().join("latencies")).ok()?;
        let mut micros: Vec<u64> = log.lines().filter_map(|line| line.split('\t').nth(2)?.parse().ok()).collect();
        micros.sort_unstable();
        Some(Run { rate, p99_ms: *micros.get(micros.len() * 99 / 100)? as f64 / 1e3 })
    }
}

impl Drop for Bench {
    /// The workers of nginx end with their machine.
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill().and_then(|()| server.wait());
        }
    }
}

pub fn parse_wrk(output: &str) -> Option<Run> {
    let value = |name: &str| output.lines().find_map(|line| line.trim().strip_prefix(name)).map(str::trim);
    let latency = value("99%")?;
    let in_ms = |(unit, ms): (&str, f64)| Some(latency.strip_suffix(unit)?.parse::<f64>().ok()? * ms);
    let p99_ms = [("us", 0.001), ("ms", 1.0), ("s", 1e3)].into_iter().find_map(in_ms)?;
    Some(Run { rate: value("Requests/sec:")?.parse().ok()?, p99_ms })
}
