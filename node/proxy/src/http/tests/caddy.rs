//! Sends seeded odd requests and responses through this proxy and through Caddy, and compares what both ends get.

use std::cell::RefCell;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::rc::Rc;

use sha2::{Digest, Sha256};

use super::*;

/// Without `enable_full_duplex`, Caddy sometimes cuts off a prompt response to a request that has a body.
const CONFIG: &str = "{\nadmin off\nauto_https off\nservers {\nprotocols h1 h2c\nenable_full_duplex\n}\n}\n\
    http://a.test:8080 {\nbind 127.0.0.1\nreverse_proxy TASK\n}\n";
/// The headers that belong to one connection, or that a proxy writes itself.
const OWN: [&str; 13] = [
    "accept-encoding",
    "connection",
    "content-length",
    "date",
    "forwarded",
    "server",
    "te",
    "trailer",
    "transfer-encoding",
    "user-agent",
    "via",
    "x-forwarded-for",
    "x-real-ip",
];

const METHODS: [&str; 9] = ["GET", "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PROPFIND", "patch"];
/// In all texts, a character stands for one byte.
const PATHS: [&str; 16] = [
    "/",
    "//a//b",
    "/a/../b",
    "/a/./",
    "/%2F%2e%2E",
    "/a;b=c",
    "/a\\b",
    "/\"a\"",
    "/<a>",
    "/`",
    "/{a}|^[b]",
    "/\u{c3}\u{a9}",
    "/\u{e9}",
    "/%e9%20",
    "/*",
    "/a:b@c",
];
const QUERIES: [&str; 11] =
    ["", "", "?", "?a=b&a=c", "?up{job=\"a\"}>1", "?<a>`", "?%zz%", "?a;b", "??/../", "?\u{c3}\u{a9}", "?\u{e9}"];
const HOSTS: [&str; 3] = ["a.test", "A.Test", "a.test:8080"];
const REQUEST_HEADERS: [&str; 12] = [
    "Expect:\r\n",
    "",
    "X-A:\r\n",
    "X-A: 1\r\nX-A: 2\r\n",
    "X_A: 1\r\n",
    "X-A: a\tb\r\n",
    "X-A: \u{e9}\r\n",
    "x.a!: \"\r\n",
    "Cookie: a=\"b c\"; d\r\n",
    "Range: bytes=0-\r\n",
    "X-Forwarded-Host: b.test\r\n",
    "Proxy-Authorization: a\r\n",
];
/// These exist only in HTTP/1.1.
const CONNECTION_HEADERS: [&str; 6] =
    ["", "X-B:\t b \r\n", "X-B: b\n", "Connection: x-b\r\nX-B: b\r\n", "Keep-Alive: 5\r\n", "Expect: 100-continue\r\n"];
const REQUEST_BODIES: [&str; 7] = [
    "\r\n",
    "Content-Length: 0\r\n\r\n",
    "Content-Length: 4\r\n\r\n\"<>`",
    "Content-Length: 04\r\n\r\nbody",
    "Content-Length: 4\r\nContent-Length: 4\r\n\r\nbody",
    "Transfer-Encoding: chunked\r\n\r\n2;a=b\r\nbo\r\n002\r\ndy\r\n0\r\n\r\n",
    "Transfer-Encoding: Chunked\r\n\r\nA\r\n0123456789\r\n0\r\n\r\n",
];
const STATUSES: [&str; 11] = [
    "200 OK",
    "200",
    "200 ",
    "201 \u{e9}",
    "204 None",
    "304 Same",
    "404 Not Found",
    "599 Odd",
    "999 Odd",
    "100 Continue\r\n\r\nHTTP/1.1 200 OK",
    "103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK",
];
const RESPONSE_HEADERS: [&str; 12] = [
    "",
    "X-C:\r\n",
    "X-C:c\n",
    "X-C: a\r\n b\r\n",
    "X-C: \t\u{e9} \r\n",
    "X_C: 1\r\nX_C: 2\r\n",
    "Location: /a b\r\n",
    "Set-Cookie: a=\"\r\nSet-Cookie: b\r\n",
    "Keep-Alive: timeout=5\r\n",
    "Upgrade: h2\r\n",
    "Content-Encoding: br\r\n",
    "Proxy-Connection: close\r\n",
];
const RESPONSE_BODIES: [&str; 8] = [
    "\r\nuntil the end",
    "Content-Length: 0\r\n\r\n",
    "Content-Length: 2\r\n\r\nok",
    "Content-Length: 2\r\n\r\nok and more",
    "Content-Length: 2\r\nContent-Length: 2\r\n\r\nok",
    "Transfer-Encoding: chunked\r\n\r\n1;a\r\no\r\n01\r\nk\r\n0\r\n\r\n",
    "Transfer-Encoding: chunked\r\n\r\n2 \r\nok\r\n0\r\n\r\n",
    "Content-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
];

#[derive(Debug)]
struct Case {
    /// In the form of HTTP/1.
    request: String,
    is_h2: bool,
    response: String,
}

impl Case {
    fn seeded(seed: u64) -> Self {
        let mut dice = Sha256::digest(seed.to_be_bytes()).into_iter().map(usize::from);
        let mut pick = |choices: &[&'static str]| choices[dice.next().unwrap() % choices.len()];
        let version = pick(&["1.0", "1.1", "1.1", "2", "2"]);
        let start = [pick(&METHODS), " ", pick(&PATHS), pick(&QUERIES), " HTTP/", version, "\r\nHost: ", pick(&HOSTS)];
        let (own, body) = match version {
            "1.1" => (pick(&CONNECTION_HEADERS), pick(&REQUEST_BODIES)),
            _ => ("", pick(&REQUEST_BODIES[..3])),
        };
        let request = [&start.concat(), "\r\n", pick(&REQUEST_HEADERS), own, body].concat();
        let many = if pick(&["many", "", "", ""]).is_empty() { String::new() } else { "Set-Cookie: c\r\n".repeat(150) };
        let head = ["HTTP/1.1 ", pick(&STATUSES), "\r\nConnection: close\r\n", pick(&RESPONSE_HEADERS), &many];
        Self { request, is_h2: version == "2", response: head.concat() + pick(&RESPONSE_BODIES) }
    }

    fn asking(request: String) -> Self {
        Self { request, is_h2: false, response: OK.replace("OK", "OK\r\nConnection: close") }
    }

    fn answering(response: &str) -> Self {
        Self {
            request: get("a.test"),
            is_h2: false,
            response: response.replacen("\r\n", "\r\nConnection: close\r\n", 1),
        }
    }
}

/// A case for each difference in the design's table: its words there, and the status from this proxy and from Caddy.
fn differences() -> Vec<(&'static str, Case, [u16; 2])> {
    let with = |headers: &str| Case::asking(get_with("a.test", headers));
    let header = |line: &str| Case::answering(&OK.replace("OK", &format!("OK\r\n{line}")));
    let chunked = "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
    vec![
        (
            "both `Content-Length` and",
            with(&format!("Content-Length: 5\r\n{}", &chunked[..chunked.len() - 2])),
            [400, 200],
        ),
        ("folded header", with("X-A: a\r\n b\r\n"), [400, 200]),
        (
            "disagrees with `Host`",
            Case::asking("GET http://a.test/ HTTP/1.1\r\nHost: b.test\r\n\r\n".into()),
            [400, 200],
        ),
        ("`%00`", Case::asking(get("a.test/%00")), [400, 200]),
        ("more than 100 headers", with(&"X-A: a\r\n".repeat(101)), [431, 200]),
        ("target of more than 16 KiB", Case::asking(get(&format!("a.test/{}", "a".repeat(17 << 10)))), [414, 200]),
        ("unknown version", Case::asking(get("a.test").replace("1.1", "1.2")), [400, 200]),
        ("more than 200 headers", header(&["A: b"; 201].join("\r\n")), [502, 200]),
        ("HTTP/1.0 with `Transfer-Encoding`", Case::answering(&format!("HTTP/1.0 200 OK\r\n{chunked}")), [502, 200]),
        ("malformed status line", Case::answering(&OK.replacen(' ', "  ", 1)), [502, 200]),
        ("line that is no header", header("nonsense"), [200, 502]),
    ]
}

/// What one end has received, without the parts that a proxy may choose.
#[derive(Debug, Default, PartialEq)]
struct Seen {
    /// The status, or the method and the decoded target.
    start: String,
    headers: Vec<(String, String)>,
    body: String,
}

fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|c| c as u8).collect()
}

fn text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

impl Seen {
    fn new(start: String, mut headers: Vec<(String, String)>, body: String) -> Self {
        let lengths = headers.iter().filter(|(name, _)| name == "content-length").count();
        assert!(lengths <= 1, "{headers:?}");
        // Caddy guesses a missing type.
        headers.retain(|(name, _)| !OWN.contains(&name.as_str()) && name != "content-type");
        headers.sort_by(|a, b| a.0.cmp(&b.0));
        Self { start, headers, body }
    }
}

fn fields(lines: &str) -> Vec<(String, String)> {
    let pairs = lines.lines().filter_map(|line| line.split_once(':'));
    pairs.map(|(name, value)| (name.to_ascii_lowercase(), value.trim_matches(' ').to_owned())).collect()
}

/// Undoes the escapes of the characters that need none to keep their meaning.
fn unescaped(target: &str) -> String {
    let needless = "\"<>`\\{}|^[]\u{c3}\u{a9}\u{e9}".chars();
    needless.fold(target.to_owned(), |target, c| target.replace(&format!("%{:02X}", c as u8), &c.to_string()))
}

/// A reset counts as the end of the input, here and in [`read_bytes`].
async fn read_line(peer: &mut Peer) -> String {
    let mut line = Vec::new();
    let _ = soon(peer.0.read_until(b'\n', &mut line)).await;
    text(&line).trim_end_matches(['\r', '\n']).into()
}

async fn read_bytes(peer: &mut Peer, length: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = soon((&mut peer.0).take(length as u64).read_to_end(&mut bytes)).await;
    bytes
}

async fn read_head(peer: &mut Peer) -> (String, Vec<(String, String)>) {
    let (start, mut headers) = (read_line(peer).await, Vec::new());
    loop {
        let line = read_line(peer).await;
        if line.is_empty() {
            return (start, headers);
        }
        headers.extend(fields(&line));
    }
}

/// `default` is the length of a body without framing.
async fn read_body(peer: &mut Peer, headers: &[(String, String)], default: usize) -> String {
    let find = |wanted: &str| headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value);
    if find("transfer-encoding").is_none() {
        return text(&read_bytes(peer, find("content-length").map_or(default, |length| length.parse().unwrap())).await);
    }
    let mut body = String::new();
    loop {
        let Ok(length) = usize::from_str_radix(&read_line(peer).await, 16) else { return body + " (cut off)" };
        body += &text(&read_bytes(peer, length).await);
        read_line(peer).await;
        if length == 0 {
            return body;
        }
    }
}

async fn ask_http1(mut peer: Peer, request: &str) -> Seen {
    peer.write(bytes(request)).await;
    loop {
        let (start, headers) = read_head(&mut peer).await;
        let status = start.split(' ').nth(1).unwrap_or("none").to_owned();
        if !status.starts_with('1') {
            let is_empty = request.starts_with("HEAD") || matches!(status.as_str(), "204" | "304");
            let body = if is_empty { String::new() } else { read_body(&mut peer, &headers, usize::MAX).await };
            return Seen::new(status, headers, body);
        }
    }
}

/// `h2` would refuse to send an odd path.
async fn ask_http2(mut peer: Peer, request: &str) -> Seen {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let (head, body) = request.split_once("\r\n\r\n").unwrap();
    let (start, lines) = head.split_once("\r\n").unwrap();
    let (words, headers): (Vec<_>, _) = (start.split(' ').collect(), fields(lines));
    let pseudo = [(":method", words[0]), (":scheme", "http"), (":authority", &headers[0].1), (":path", words[1])];
    let all = pseudo.into_iter().chain(headers[1..].iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let literal = |text: &str| [vec![bytes(text).len() as u8], bytes(text)].concat();
    let block: Vec<_> = all.flat_map(|(name, value)| [vec![0], literal(name), literal(value)].concat()).collect();
    let data = if body.is_empty() { Vec::new() } else { frame(0, 1, 1, &bytes(body)) };
    let opening = [frame(4, 0, 0, &[]), frame(1, 4 | u8::from(body.is_empty()), 1, &block), data].concat();
    peer.write([&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &opening].concat()).await;
    let (mut decoder, mut headers, mut body) = (loona_hpack::Decoder::new(), Vec::new(), String::new());
    loop {
        let head = read_bytes(&mut peer, 9).await;
        let payload = read_bytes(&mut peer, usize::from(u16::from_be_bytes([head[1], head[2]]))).await;
        match head[3] {
            0 => body += &text(&payload),
            1 => {
                headers =
                    decoder.decode(&payload).unwrap().iter().map(|(name, value)| (text(name), text(value))).collect()
            }
            3 | 7 => return Seen { start: "reset".into(), ..Seen::default() },
            _ => continue,
        }
        if head[4] & 1 == 1 {
            return Seen::new(headers.remove(0).1, headers, body);
        }
    }
}

/// The next response of the task, and the last request that it has received.
type Script = Rc<RefCell<(String, Option<Seen>)>>;

fn scripted_task(script: Script) -> SocketAddr {
    listen(move |mut peer| {
        let script = script.clone();
        async move {
            let (start, mut headers) = read_head(&mut peer).await;
            let body = read_body(&mut peer, &headers, 0).await;
            // This proxy answers the expectation itself.
            headers.retain(|(name, _)| name != "expect");
            script.borrow_mut().1 = Some(Seen::new(unescaped(&start), headers, body));
            let response = bytes(&script.borrow().0);
            peer.write(response).await;
        }
    })
}

/// Returns what the client and the task have received.
async fn run(case: &Case, proxy: SocketAddr, script: &Script) -> (Seen, Option<Seen>) {
    script.replace((case.response.clone(), None));
    let peer = Peer::connect(proxy).await;
    let seen = if case.is_h2 { ask_http2(peer, &case.request).await } else { ask_http1(peer, &case.request).await };
    (seen, script.take().1)
}

fn find_caddy() -> Option<PathBuf> {
    let me = std::env::current_exe().unwrap();
    let installed = me.ancestors().map(|directory| directory.join("tools/bin/caddy")).find(|program| program.exists());
    installed.or_else(|| rialto_test_support::require_program("caddy").then(|| "caddy".into()))
}

#[tokio::test(flavor = "local")]
async fn odd_messages_fare_as_in_caddy() {
    let Some(program) = find_caddy().filter(|_| rialto_test_support::require_root()) else { return };
    // This thread and its children get a network without an uplink.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
    let (script, home) = (Script::default(), tempfile::tempdir().unwrap());
    let task = scripted_task(script.clone());
    std::fs::write(home.path().join("Caddyfile"), CONFIG.replace("TASK", &task.to_string())).unwrap();
    let mut command = tokio::process::Command::new(program);
    command.arg("run").current_dir(&home).env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    let _caddy = command.env("HOME", home.path()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let caddy = SocketAddr::from(([127, 0, 0, 1], 8080));
    until(|| std::net::TcpStream::connect(caddy).is_ok()).await;
    let front = Front::new([route("a.test", &[task])]);

    let mut failures = Vec::new();
    for seed in rialto_test_support::seeds(rialto_test_support::quick_or_full(500, 10_000)) {
        let case = Case::seeded(seed);
        let (ours, theirs) = (run(&case, front.address, &script).await, run(&case, caddy, &script).await);
        if ours != theirs || ours.1.is_none() {
            failures.push(format!("SEED={seed}: {case:?}\n  Rialto: {ours:?}\n  Caddy:  {theirs:?}"));
        }
    }
    let design = include_str!("../../../../../docs/design/routes.md");
    for (words, case, expected) in differences() {
        let found = [run(&case, front.address, &script).await.0.start, run(&case, caddy, &script).await.0.start];
        if found != expected.map(|status| status.to_string()) || !design.contains(words) {
            failures.push(format!("{words}: the statuses are {found:?}, or the design does not list this difference"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
