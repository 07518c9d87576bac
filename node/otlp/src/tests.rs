//! Tests the whole forwarder with log files and a receiver on the loopback interface.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use prost::Message;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_outbound::{Client, Unrestricted};
use rialto_node_task::dir::TaskDir;
use rialto_node_task::forwarding::hand_over;
use rialto_node_task::log_file::{Stream, Writer};
use rialto_test_support::poll_async;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::wire::ExportRequest;
use crate::{Endpoint, Forwarder, ReceiverId, Status, discard};

/// A receiver that responds with the current `status`, and keeps the lines that it accepts. A request with the service
/// `bad` gets `status_of_bad`.
#[derive(Clone)]
struct Server {
    url: String,
    status: Arc<AtomicU16>,
    status_of_bad: Arc<AtomicU16>,
    lines: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(status: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/v1/logs", listener.local_addr().unwrap());
        let server =
            Self { url, status: Arc::new(status.into()), status_of_bad: Arc::new(200.into()), lines: Arc::default() };
        let own = server.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ = own.serve(BufReader::new(stream)).await;
            }
        });
        server
    }

    async fn serve(&self, mut stream: BufReader<tokio::net::TcpStream>) -> std::io::Result<()> {
        let mut head = String::new();
        while stream.read_line(&mut head).await? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let (mut body, mut plain) = (vec![0; length.unwrap_or(0)], Vec::new());
        stream.read_exact(&mut body).await?;
        flate2::read::GzDecoder::new(&body[..]).read_to_end(&mut plain)?;
        let status = if plain.windows(5).any(|text| text == b"a.bad") { &self.status_of_bad } else { &self.status };
        let status = if head.contains("x-key: k1") { status.load(Ordering::SeqCst) } else { 401 };
        if status == 200 {
            let resources = ExportRequest::decode(&plain[..]).unwrap().resource_logs;
            let records = resources.into_iter().flat_map(|one| one.scope_logs).flat_map(|one| one.log_records);
            self.lines.lock().unwrap().extend(records.filter_map(|record| record.body?.string_value));
        }
        stream.write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").as_bytes()).await
    }

    fn lines(&self) -> Vec<String> {
        self.lines.lock().unwrap().clone()
    }
}

/// Starts a forwarder with one receiver for the namespace `shop`.
async fn start(data: &Path, server: &Server, since: u64) -> Forwarder {
    let id = ReceiverId { scope: "shop".into(), incarnation: 0, name: "one".into(), since };
    let endpoint = Endpoint {
        version: 1,
        url: server.url.clone(),
        client: Client::new(Arc::new(Unrestricted)),
        headers: Arc::new(|| async { Ok(vec![("x-key".to_owned(), "k1".to_owned())]) }.boxed()),
    };
    let mut forwarder = Forwarder::new(data, "m1".into(), BTreeMap::new());
    forwarder.configure([(id, endpoint)].into()).await.unwrap();
    forwarder
}

/// Creates a task's directory, and a log of the smallest size. Its service has the name of its claim.
fn task(data: &Path, claim: &str, namespace: &str, incarnation: u32) -> (TaskDir, Writer) {
    let dir = TaskDir::at(data.join("executor/tasks").join(claim));
    dir.create().unwrap();
    let plan = format!(
        r#"{{"version": 1, "claim": "{claim}", "cgroup": "", "hostname": "", "image": "host", "command": [],
            "task": {{"app": {{"namespace": "{namespace}", "name": "a", "generation": 1}}, "service": "{claim}", "slot": "1"}},
            "environment": {{}}, "limits": {{"pids": 1}}, "etc": "", "hide": [], "bench": "", "log_bytes_max": 0}}"#
    );
    std::fs::write(dir.path().join("plan.json"), plan).unwrap();
    let mut plan = dir.read_plan().unwrap();
    let mut options = plan.container.options().clone();
    options.namespace_incarnation = incarnation;
    plan.container.set_options(options);
    dir.write_plan(&plan).unwrap();
    let log = Writer::create(dir.path(), 0).unwrap();
    (dir, log)
}

fn print(log: &mut Writer, text: &str) {
    log.write(Stream::Stdout, text.as_bytes(), wall_ms()).unwrap();
}

async fn until(forwarder: &Forwarder, is_reached: impl Fn(&Status) -> bool) -> Status {
    poll_async(Duration::from_secs(60), tokio::time::sleep, async || {
        let status = forwarder.buffers().status().await.remove(0);
        if is_reached(&status) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

#[tokio::test]
async fn no_line_is_lost_or_repeated_by_an_outage_rotation_a_restart_or_a_short_task() {
    let (data, server) = (tempfile::tempdir().unwrap(), Server::start(503).await);
    let forwarder = start(data.path(), &server, 0).await;
    let (_, mut log) = task(data.path(), "aa", "shop", 0);
    let (mut expected, mut buffered) = (Vec::new(), 0);
    // Each part fills one of the log's two files.
    for part in 0..4 {
        let lines: Vec<String> = (0..600).map(|number| format!("{part} {number:0>97}")).collect();
        print(&mut log, &(lines.join("\n") + "\n"));
        expected.extend(lines);
        buffered = until(&forwarder, |status| status.counts.buffered_bytes > buffered).await.counts.buffered_bytes;
    }
    let status = until(&forwarder, |status| status.problem.is_some()).await;
    assert_eq!(status.problem.as_deref(), Some("it responds with status 503"));
    forwarder.stop().await;

    let (short, mut short_log) = task(data.path(), "bb", "shop", 0);
    print(&mut short_log, "without an end");
    expected.push("without an end".into());
    hand_over(&short).and_then(|()| short.remove()).unwrap();
    let server = Server::start(200).await;
    let forwarder = start(data.path(), &server, 0).await;
    let status = until(&forwarder, |status| status.counts.sent_lines >= 2_401).await;
    assert!(server.lines() == expected && status.problem.is_none(), "{status:?}");
    assert_eq!((status.counts.dropped_lines, status.counts.missed_bytes, status.counts.buffered_bytes), (0, 0, 0));

    let is_empty = |dir: &str| data.path().join(dir).read_dir().unwrap().next().is_none();
    until(&forwarder, |_| is_empty("executor/unforwarded") && !data.path().join("forwarding/cursors/bb").exists())
        .await;
    forwarder.stop().await;
    discard(data.path()).await.unwrap();
    assert!(!data.path().join("forwarding").exists() && !data.path().join("executor/unforwarded").exists());
}

#[tokio::test]
async fn a_receiver_gets_only_the_new_output_of_its_own_namespace() {
    let (data, server) = (tempfile::tempdir().unwrap(), Server::start(200).await);
    print(&mut task(data.path(), "aa", "other", 0).1, "of another namespace\n");
    print(&mut task(data.path(), "bb", "shop", 1).1, "of another incarnation\n");
    let (_, mut log) = task(data.path(), "cc", "shop", 0);
    log.write(Stream::Stderr, b"old\n", 999).unwrap();
    print(&mut log, "new\n");
    until(&start(data.path(), &server, 1_000).await, |status| status.counts.sent_lines > 0).await;
    assert_eq!(server.lines(), ["new"]);
}

#[tokio::test]
async fn rejected_lines_and_overwritten_output_are_counted() {
    let (data, server) = (tempfile::tempdir().unwrap(), Server::start(400).await);
    let (_, mut log) = task(data.path(), "aa", "shop", 0);
    (0..3).for_each(|_| print(&mut log, &("x".repeat(59_999) + "\n")));
    let forwarder = start(data.path(), &server, 0).await;
    assert_eq!(until(&forwarder, |status| status.counts.dropped_lines == 2).await.counts.missed_bytes, 60_013);

    server.status.store(200, Ordering::SeqCst);
    print(&mut log, "next\n");
    assert_eq!(until(&forwarder, |status| status.counts.sent_lines == 1).await.problem, None);
    assert_eq!(server.lines(), ["next"]);
}

#[tokio::test]
async fn a_stream_that_is_put_off_delays_no_other_and_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let server = Server::start(200).await;
    server.status_of_bad.store(429, Ordering::SeqCst);
    let mut logs = ["bad", "cc"].map(|claim| task(data.path(), claim, "shop", 0).1);
    for round in 1..=2 {
        logs.iter_mut().zip(["bad", "good"]).for_each(|(log, name)| print(log, &format!("{name} {round}\n")));
        let forwarder = start(data.path(), &server, 0).await;
        let has_problem = |status: &Status| status.problem.as_deref() == Some("it responds with status 429");
        until(&forwarder, |status| status.counts.sent_lines == round && has_problem(status)).await;
        forwarder.stop().await;
    }
    server.status_of_bad.store(200, Ordering::SeqCst);
    let forwarder = start(data.path(), &server, 0).await;
    let status = until(&forwarder, |status| status.counts.sent_lines == 4).await;
    assert_eq!(server.lines(), ["good 1", "good 2", "bad 1", "bad 2"]);
    assert_eq!((status.counts.dropped_lines, status.counts.buffered_bytes, status.problem), (0, 0, None));
}

#[tokio::test]
async fn a_rejected_stream_takes_no_lines_of_another_with_it() {
    let data = tempfile::tempdir().unwrap();
    let down = Server::start(503).await;
    down.status_of_bad.store(503, Ordering::SeqCst);
    // The outage puts both streams into one request.
    let forwarder = start(data.path(), &down, 0).await;
    let mut buffered = 0;
    for claim in ["bad", "cc"] {
        print(&mut task(data.path(), claim, "shop", 0).1, &format!("{claim}\n"));
        buffered = until(&forwarder, |status| status.counts.buffered_bytes > buffered).await.counts.buffered_bytes;
    }
    forwarder.stop().await;
    let server = Server::start(200).await;
    server.status_of_bad.store(400, Ordering::SeqCst);
    let forwarder = start(data.path(), &server, 0).await;
    let status = until(&forwarder, |status| status.counts.buffered_bytes == 0).await;
    assert_eq!((server.lines(), status.counts.dropped_lines), (vec!["cc".to_owned()], 1));
    assert_eq!(status.problem.as_deref(), Some("it has rejected lines with status 400"));
}
