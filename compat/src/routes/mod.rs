//! Calls every HTTP route of a new cluster and describes each response.
//!
//! Each route has a section, such as `[GET /v1/apps/{app}]`, with the status, the content type, the error code and one
//! fact for each JSON field: `$.spec.single_run boolean`. A field whose value may be null is recorded as `present`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `scenario` | The requests, in order |
//! | `protocol_3` | The requests for the routes that release 5dfb702c added |
//! | `protocol_4` | The requests for the routes that release 293ea295 added, in a cluster of their own |
//! | `protocol_5` | The requests for most routes that release bb2a02a6 added, on one machine. `protocol_4` has the others. |
//! | `shape` | Turns a response into facts |
//! | `registry` | A registry that holds a download open, so that a pull can be observed |

mod protocol_3;
mod protocol_4;
mod protocol_5;
mod registry;
mod scenario;
mod shape;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine};
use serde_json::Value;

use crate::cluster::{self, retry};
use crate::facts::Facts;
use crate::features;
use crate::http::{Request, Response};

/// Starts a cluster on three new machines, calls every route of protocol 3 and returns the facts of the responses.
///
/// Requests that only read are repeated until their response has all facts of `expected`, because optional fields can
/// appear late.
pub fn observe(lab: &mut Lab, expected: &Facts) -> Result<Facts> {
    lab.machine_mut(0).set_flags(&cluster::TLS_FLAGS);
    cluster::bootstrap(lab)?;
    let mut facts = Facts::default();
    let mut observer = Observer { machine: lab.machine(0), expected, facts: &mut facts };
    scenario::with_all_machines(&mut observer, lab)?;
    lab.die(2)?;
    scenario::with_a_machine_down(&mut Observer { machine: lab.machine(0), expected, facts: &mut facts })?;
    Ok(facts)
}

/// Like [`observe`], for the routes of protocol 4. It needs a fourth machine, block volumes, Pebble, `curl`,
/// `ssh-keygen` and [`features::PROGRAMS`].
pub fn observe_protocol_4(lab: &mut Lab, expected: &Facts) -> Result<Facts> {
    features::prepare(lab)?;
    cluster::bootstrap(lab)?;
    let mut facts = Facts::default();
    protocol_4::run(&mut Observer { machine: lab.machine(0), expected, facts: &mut facts }, lab)?;
    Ok(facts)
}

/// Like [`observe`], for the routes of protocol 5. It needs one machine, `buildah` and [`features::PROGRAMS`].
pub fn observe_protocol_5(lab: &mut Lab, expected: &Facts) -> Result<Facts> {
    features::prepare(lab)?;
    lab.machine_mut(0).start(&[])?;

    let mut facts = Facts::default();
    protocol_5::run(&mut Observer { machine: lab.machine(0), expected, facts: &mut facts }, lab)?;
    Ok(facts)
}

/// Sends requests to one peer and collects the facts of the responses.
struct Observer<'a> {
    machine: &'a Machine,
    expected: &'a Facts,
    facts: &'a mut Facts,
}

impl Observer<'_> {
    /// Sends a request once. The response must have the given status. Returns its JSON body, or null for other content.
    fn call(&mut self, section: &str, request: Request, status: u16) -> Result<Value> {
        let (facts, body) = self.exchange(&request, status).with_context(|| section.to_owned())?;
        self.facts.add(section, facts);
        Ok(body)
    }

    /// Repeats `GET path` until the body satisfies `is_ready` and has all expected facts.
    fn poll(&mut self, section: &str, path: &str, is_ready: impl Fn(&Value) -> bool) -> Result<Value> {
        self.repeat(section, Request::new(&format!("GET {path}")), is_ready)
    }

    /// Like [`Self::poll`], for any request that changes nothing.
    fn repeat(&mut self, section: &str, request: Request, is_ready: impl Fn(&Value) -> bool) -> Result<Value> {
        let (facts, body) = retry(section, || {
            let (facts, body) = self.exchange(&request, 200)?;
            ensure!(is_ready(&body), "{body}");
            let expected = self.expected.sections.get(section).into_iter().flatten();
            let missing: Vec<&String> = expected.filter(|fact| !facts.contains(fact)).collect();
            ensure!(missing.is_empty(), "the response lacks {missing:?}: {body}");
            Ok((facts, body))
        })?;
        self.facts.add(section, facts);
        Ok(body)
    }

    fn get(&mut self, section: &str, path: &str) -> Result<Value> {
        self.poll(section, path, |_| true)
    }

    /// Drops the facts of a section that must not be pinned.
    fn forget(&mut self, section: &str, is_dropped: impl Fn(&str) -> bool) {
        self.facts.sections.entry(section.into()).or_default().retain(|fact| !is_dropped(fact));
    }

    fn exchange(&self, request: &Request, status: u16) -> Result<(Vec<String>, Value)> {
        let mut response = request.send(self.machine)?;
        let bytes = response.bytes()?;
        ensure!(response.status == status, "status {}: {}", response.status, String::from_utf8_lossy(&bytes));
        shape::of_response(&response, &bytes)
    }

    /// Sends a request whose response is a stream or a session.
    fn open(&mut self, section: &str, request: Request) -> Result<Response> {
        let mut response = request.send(self.machine)?;
        if ![101, 200].contains(&response.status) {
            let body = response.line()?;
            anyhow::bail!("{section}: status {}: {body:?}", response.status);
        }
        self.facts.add(section, shape::of_head(&response));
        Ok(response)
    }

    /// Reads a stream up to the first value that satisfies `is_last`, and returns that value.
    fn read_until(&mut self, section: &str, stream: &mut Response, is_last: impl Fn(&Value) -> bool) -> Result<Value> {
        let began = std::time::Instant::now();
        loop {
            ensure!(began.elapsed() < cluster::TIMEOUT, "{section}: the awaited line did not arrive");
            let line = stream.line()?.with_context(|| format!("{section}: the stream ended early"))?;
            let json = match line.split_once(':') {
                _ if line.starts_with('{') => &line,
                // A line of a server-sent event.
                Some((field, value)) if !field.is_empty() => {
                    self.facts.add(section, [format!("event field {field}")]);
                    if field != "data" {
                        continue;
                    }
                    value
                }
                _ => continue,
            };
            let value = serde_json::from_str(json)?;
            self.facts.add(section, shape::of_json(&value));
            if is_last(&value) {
                return Ok(value);
            }
        }
    }

    fn stream(&mut self, section: &str, request: Request, is_last: impl Fn(&Value) -> bool) -> Result<Value> {
        let mut stream = self.open(section, request)?;
        self.read_until(section, &mut stream, is_last)
    }

    fn open_session(&mut self, section: &str, path: &str) -> Result<Response> {
        let request = Request::new(&format!("GET {path}")).header("Connection", "upgrade");
        self.open(section, request.header("Upgrade", "rialto-session"))
    }

    /// Runs a session to its last frame. Notes the kinds of the frames and the fields of a failure.
    fn session(&mut self, section: &str, path: &str, open: Value, input: Option<&[u8]>) -> Result<()> {
        const OPEN: u8 = 1;
        const INPUT: u8 = 2;
        const ENDED: u8 = 8;
        const FAILED: u8 = 9;
        let mut session = self.open_session(section, path)?;
        session.send_frame(OPEN, open.to_string().as_bytes())?;
        if let Some(input) = input {
            session.send_frame(INPUT, input)?;
        }
        loop {
            let (kind, payload) = session.read_frame().with_context(|| section.to_owned())?;
            self.facts.add(section, [format!("frame {kind}")]);
            match kind {
                ENDED => return Ok(()),
                FAILED => {
                    self.facts.add(section, shape::of_json(&serde_json::from_slice(&payload)?));
                    return Ok(());
                }
                _ => {}
            }
        }
    }
}
