//! Runs the client with real processes on the loopback interface. This test program takes the role of `rialtod`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use rialto_node_runner::{inject_panic, statuses};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::client::TlsStream;

use super::*;
use crate::certificates::Certificate;
use crate::table::{Backend, Route};

const ANY_PORT: Option<SocketAddr> = Some(SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0));

/// Runs a test, or the proxy if this program was started as one.
fn run(test: impl AsyncFnOnce(Machine)) {
    if let Some((dir, program)) = std::env::var_os("PROXY_DIR").zip(std::env::var_os("PROXY_PROGRAM")) {
        crate::proxy_main([dir, program].into_iter());
    }
    let test = async { timeout(Duration::from_secs(120), test(Machine::new().await)).await.unwrap() };
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

/// A data directory and a backend. A process that a failed test leaves exits when the directory is gone.
struct Machine {
    data: tempfile::TempDir,
    settings: Settings,
    backend: SocketAddr,
    /// The backend answers `/slow` only for a permit.
    slow: Arc<Semaphore>,
    closing: CancellationToken,
}

impl Machine {
    async fn new() -> Self {
        let (data, listener) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (backend, slow) = (listener.local_addr().unwrap(), Arc::new(Semaphore::new(0)));
        let permits = slow.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(answer(stream, permits.clone()));
            }
        });
        let program = data.path().join("rialtod");
        let settings = Settings { program, http: ANY_PORT, https: ANY_PORT, ..Settings::new(data.path()) };
        let machine = Self { data, settings, backend, slow, closing: CancellationToken::new() };
        machine.upgrade();
        machine
    }

    fn upgrade(&self) {
        let (me, test) = (std::env::current_exe().unwrap(), "client::tests::the_process_runs_while_routes_exist");
        self.install(&format!("PROXY_DIR=$2 PROXY_PROGRAM=$3 exec '{}' --exact {test} --nocapture", me.display()));
    }

    fn install(&self, script: &str) {
        // The link keeps the file system from reusing the inode, as a running program would.
        let file = tempfile::NamedTempFile::new_in(self.data.path()).unwrap().into_temp_path().keep().unwrap();
        fs::write(&file, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        let _ = fs::remove_file(&self.settings.program);
        fs::hard_link(file, &self.settings.program).unwrap();
    }

    /// Ends the daemon, if one runs, and starts another.
    async fn daemon(&mut self) -> (Proxy, Events) {
        std::mem::take(&mut self.closing).cancel();
        let (proxy, events) = Proxy::start(self.settings.clone(), self.closing.clone());
        until(&proxy, |status| status.is_known).await;
        (proxy, events)
    }

    fn table(&self, hosts: &[&str]) -> Table {
        let route = |host: &&str| {
            let (id, service, backends) = (host.to_string(), "web".into(), vec![Backend::new(self.backend)]);
            Route { host: id.clone(), id, service, plain_http: true, backends, ..Route::default() }
        };
        Table { routes: hosts.iter().map(route).collect(), access_log: true, ..Table::default() }
    }

    /// Waits until the processes are as expected, and returns them.
    async fn processes(&self, is_expected: impl Fn(&[i32]) -> bool) -> Vec<i32> {
        loop {
            let names = fs::read_dir(&self.settings.dir).unwrap().flatten().map(|entry| entry.file_name());
            let pids: Vec<i32> = names.filter_map(|name| name.to_str()?.strip_suffix(".sock")?.parse().ok()).collect();
            if is_expected(&pids) {
                return pids;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

async fn answer(stream: TcpStream, slow: Arc<Semaphore>) -> Option<()> {
    let mut lines = BufReader::new(stream).lines();
    loop {
        let request = lines.next_line().await.ok()??;
        while !lines.next_line().await.ok()??.is_empty() {}
        if request.contains("/slow") {
            slow.acquire().await.ok()?.forget();
        }
        lines.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.ok()?;
    }
}

async fn until(proxy: &Proxy, is_expected: impl FnMut(&Status) -> bool) -> Status {
    proxy.status().wait_for(is_expected).await.unwrap().clone()
}

async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> String {
    let (request, mut response) = (format!("GET {path} HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\n\r\n"), vec![]);
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_end(&mut response).await.unwrap();
    String::from_utf8(response).unwrap()
}

async fn get(address: SocketAddr, path: &str) -> String {
    ask(TcpStream::connect(address).await.unwrap(), path).await
}

async fn assert_served(address: SocketAddr, path: &str) {
    let response = get(address, path).await;
    assert!(response.ends_with("\r\n\r\nok"), "{response}");
}

async fn requests(proxy: &Proxy) -> u64 {
    proxy.counters().await.and_then(|counters| Some(counters.services.get("web")?.requests)).unwrap_or(0)
}

#[test]
fn the_process_runs_while_routes_exist() {
    run(async |mut machine| {
        let (proxy, _) = machine.daemon().await;
        assert!(!machine.settings.dir.exists() && proxy.counters().await.is_none());
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        machine.settings.https = taken.local_addr().ok();
        let (proxy, _) = machine.daemon().await;
        proxy.set_table(machine.table(&["a.test"]));
        let status = until(&proxy, |status| status.is_running).await;
        assert!(status.trouble.unwrap().contains("choose another address with --https"));
        assert_served(status.listening[0], "/logged").await;
        drop(taken);
        let addresses = until(&proxy, |status| status.trouble.is_none()).await.listening;
        assert!(get(addresses[1], "/").await.starts_with("HTTP/1.1 400"), "that port needs TLS");
        while !fs::read_to_string(machine.settings.dir.join("access.log")).unwrap().contains("/logged") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        // The daemon keeps the sockets and the counters of a killed process.
        while requests(&proxy).await != 1 {
            tokio::task::yield_now().await;
        }
        let first = machine.processes(|pids| pids.len() == 1).await[0];
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(first), nix::sys::signal::SIGKILL).unwrap();
        machine.processes(|pids| !pids.contains(&first)).await;
        assert_served(addresses[0], "/").await;
        while requests(&proxy).await != 2 {
            tokio::task::yield_now().await;
        }

        proxy.set_table(Table::default());
        until(&proxy, |status| !status.is_running).await;
        machine.processes(<[i32]>::is_empty).await;
    });
}

#[test]
fn restarts_upgrades_and_new_addresses_fail_no_request() {
    run(async |mut machine| {
        let (proxy, _) = machine.daemon().await;
        proxy.set_table(machine.table(&["a.test"]));
        let address = until(&proxy, |status| status.is_running).await.listening[0];
        let first = machine.processes(|pids| pids.len() == 1).await;
        let slow = tokio::spawn(assert_served(address, "/slow"));
        while requests(&proxy).await == 0 {}
        let done = CancellationToken::new();
        let load = tokio::spawn(done.clone().run_until_cancelled_owned(async move {
            loop {
                assert_served(address, "/").await;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }));

        // A program that cannot start leaves the old process in place.
        machine.install("echo broken >&2");
        let (proxy, _) = machine.daemon().await;
        assert_served(address, "/").await;
        proxy.set_table(machine.table(&["a.test"]));
        proxy.set_certificates(Certificates::default());
        until(&proxy, |status| status.trouble.as_deref() == Some("cannot start: broken")).await;
        machine.upgrade();
        until(&proxy, |status| status.trouble.is_none()).await;
        assert!(machine.processes(|pids| pids.len() == 2).await.contains(&first[0]));
        done.cancel();
        load.await.unwrap();

        // The next daemon finds both processes. It binds a port that the current one still has.
        (machine.settings.http, machine.settings.https) = (Some(address), None);
        let (proxy, _) = machine.daemon().await;
        while requests(&proxy).await == 0 {}
        machine.slow.add_permits(1);
        slow.await.unwrap();
        machine.processes(|pids| pids.len() == 1 && pids != first).await;
        proxy.set_table(machine.table(&["a.test"]));
        assert_eq!(until(&proxy, |status| status.listening == [address]).await.trouble, None);
        proxy.counters().await;
        assert_served(address, "/").await;

        machine.closing.cancel();
        end_orphans(machine.data.path()).await;
        assert!(machine.processes(|_| true).await.is_empty());
    });
}

#[test]
fn a_panic_of_the_supervisor_keeps_the_process_and_fails_no_request() {
    run(async |mut machine| {
        let (proxy, _) = machine.daemon().await;
        proxy.set_table(machine.table(&["a.test"]));
        let address = until(&proxy, |status| status.is_running).await.listening[0];
        let before = machine.processes(|pids| pids.len() == 1).await;
        inject_panic(Name::Proxy);
        while !statuses().iter().any(|(_, status)| status.panics > 0 && status.failing == 0) {
            assert_served(address, "/").await;
        }
        proxy.set_table(machine.table(&["b.test"]));
        while get(address, "/").await.ends_with("ok") {}
        assert_eq!(machine.processes(|_| true).await, before);
        proxy.stop().await;
    });
}

#[test]
fn handshakes_choose_certificates_and_answer_challenges() {
    run(async |mut machine| {
        let mut roots = rustls::RootCertStore::empty();
        let mut issue = |name: &str| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            roots.add(made.cert.der().clone()).unwrap();
            Certificate::new(made.cert.pem(), made.signing_key.serialize_pem())
        };
        let mut certificates = Certificates::default();
        certificates.hosts.extend(["a.test", "*.b.test"].map(|host| (host.to_owned(), issue(host))));
        certificates.hosts.insert("bad.test".into(), Certificate::new("x".into(), "y".into()));
        certificates.answers.push(Answer::new("a.test".into(), Some("known.print".into()), None));
        let asked = vec![
            Answer::new("a.test".into(), Some("asked.print".into()), None),
            Answer::new("new.test".into(), None, Some(issue("new.test"))),
        ];
        let (proxy, mut events) = machine.daemon().await;
        tokio::spawn(async move {
            while let Some(question) = events.questions.recv().await {
                question.answer(asked.clone());
            }
        });
        proxy.set_certificates(certificates);
        proxy.set_table(machine.table(&["a.test", "*.b.test", "own.b.test", "bad.test"]));
        let addresses = until(&proxy, |status| status.is_running).await.listening;

        let builder = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = config.with_no_client_auth();
        let connect = async |name: &'static str, protocol: &str| -> std::io::Result<TlsStream<TcpStream>> {
            let mut config = config.clone();
            config.alpn_protocols = vec![protocol.into()];
            let (name, stream) = (ServerName::try_from(name).unwrap(), TcpStream::connect(addresses[1]).await?);
            tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await
        };
        assert!(ask(connect("a.test", "http/1.1").await.unwrap(), "/").await.ends_with("ok"));
        let again = connect("a.test", "h2").await.unwrap().into_inner().1;
        assert_eq!(again.handshake_kind(), Some(rustls::HandshakeKind::Resumed));
        assert_eq!(again.alpn_protocol(), Some(&b"h2"[..]));
        connect("any.b.test", "h2").await.unwrap();
        connect("new.test", "acme-tls/1").await.unwrap();
        for (name, protocol) in [
            ("own.b.test", "h2"),
            ("x.y.b.test", "h2"),
            ("bad.test", "h2"),
            ("127.0.0.1", "h2"),
            ("a.test", "acme-tls/1"),
        ] {
            let error = connect(name, protocol).await.unwrap_err().to_string();
            assert!(error.contains("received fatal alert"), "{name}: {error}");
        }
        for token in ["known", "asked", "other"] {
            let response = get(addresses[0], &format!("/.well-known/acme-challenge/{token}")).await;
            assert_eq!(response.ends_with(&format!("\r\n{token}.print")), token != "other", "{response}");
        }
        proxy.stop().await;
    });
}
