//! An HTTP and HTTPS client that sends requests for any host name to a chosen machine. It runs curl.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, NetworkHandle, run_within, until};

use crate::TIMEOUT;

/// A client in one machine's network namespace. It does not borrow the lab, and other threads can use it.
#[derive(Clone)]
pub struct Client {
    from: NetworkHandle,
    /// The only certificates that the client trusts.
    roots: PathBuf,
}

#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    /// `1.1` or `2`.
    pub version: String,
    pub body: String,
    /// The time from connecting until the end of the response, without the start of curl.
    pub took: Duration,
    head: String,
}

impl Client {
    /// Creates a client on the machine `from`. It trusts no certificate yet.
    pub fn new(lab: &Lab, from: usize) -> Self {
        let (_, roots) = tempfile::NamedTempFile::new_in(lab.folder()).unwrap().keep().unwrap();
        Self { from: lab.machine(from).entrance(), roots }
    }

    /// Also trusts a certificate in PEM.
    pub fn trusting(self, root: &str) -> Self {
        std::fs::write(&self.roots, std::fs::read_to_string(&self.roots).unwrap() + root + "\n").unwrap();
        self
    }

    /// Also trusts the output of `rialto route root`.
    pub fn trusting_cluster(self, at: &Machine) -> Self {
        let root = || at.done(&["route", "root"]).map_err(|error| error.to_string());
        self.trusting(&until("the cluster's root", TIMEOUT, root).unwrap().0.stdout)
    }

    /// The file of the trusted certificates, for other programs.
    pub fn roots(&self) -> &Path {
        &self.roots
    }

    pub fn get(&self, to: Ipv4Addr, url: &str) -> Result<Response, String> {
        self.send(to, url, &[])
    }

    /// Sends a request on a new connection to the address `to`, with further options of curl. Any status is a response.
    pub fn send(&self, to: Ipv4Addr, url: &str, options: &[&str]) -> Result<Response, String> {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "-sS", "--noproxy", "*", "--connect-to", &format!("::{to}:")]);
        curl.args(["--max-time", &TIMEOUT.as_secs().to_string(), "--cacert"]).arg(&self.roots);
        curl.args(["--dump-header", "/dev/stderr", "-w", "%{stderr}%{http_code} %{http_version} %{time_total}"]);
        curl.args(options).arg(url).env("LC_ALL", "C");
        let output = self.from.within(|| run_within(&mut curl, 4 * TIMEOUT)?.ok());
        let output = output.and_then(|output| output).map_err(|error| error.to_string())?;
        // A redirect or an interim response has a head of its own.
        let mut parts = output.stderr.rsplit("\r\n\r\n");
        let facts: Vec<&str> = parts.next().unwrap_or_default().split(' ').collect();
        let [status, version, seconds] = facts[..] else { panic!("{output:?}") };
        Ok(Response {
            status: status.parse().unwrap(),
            version: version.into(),
            took: Duration::from_secs_f64(seconds.parse().unwrap()),
            head: parts.next().unwrap_or_default().into(),
            body: output.stdout,
        })
    }

    /// Repeats a request until its response has this status.
    pub fn until_status(&self, to: Ipv4Addr, url: &str, status: u16) -> Response {
        self.until(to, url, |response| response.status == status)
    }

    /// Repeats a request until its response is as expected.
    pub fn until(&self, to: Ipv4Addr, url: &str, mut is_expected: impl FnMut(&Response) -> bool) -> Response {
        let probe = || match self.get(to, url) {
            Ok(response) if is_expected(&response) => Ok(response),
            other => Err(format!("{other:?}")),
        };
        until(&format!("{url} at {to}"), 2 * TIMEOUT, probe).unwrap().0
    }
}

impl Response {
    /// The value of a response header, or an empty string.
    pub fn header(&self, name: &str) -> &str {
        value_of(&self.head, name)
    }

    /// The value of a line in the body from `backend.py`, such as `task` or a request header, or an empty string.
    pub fn field(&self, name: &str) -> &str {
        value_of(&self.body, name)
    }
}

fn value_of<'a>(lines: &'a str, name: &str) -> &'a str {
    let mut pairs = lines.lines().filter_map(|line| line.split_once(':'));
    pairs.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value.trim())
}
