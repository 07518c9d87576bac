//! Receives the provider's redirect: from the browser on a loopback port, or as an address that the user pastes.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::exit::{Exit, Failure};
use crate::output::report;

/// The maximum size of a request's head, and of all pasted text. A head includes the cookies of other local programs.
const BYTES_MAX: u64 = 256 << 10;
const CONNECTIONS_MAX: usize = 32;
/// The time for a request. A browser opens connections that it never uses.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of a redirect.
pub type Parameters = BTreeMap<String, String>;

pub struct Receiver(TcpListener);

impl Receiver {
    pub async fn bind(port: u16) -> Result<Self, Failure> {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map(Self).map_err(|error| {
            Failure::new(Exit::Failed, format!("cannot listen on 127.0.0.1:{port}: {error}"))
                .hint("end the other sign-in, or choose another --port that the provider accepts")
        })
    }

    /// The redirect URI. `host` is a name of the loopback address.
    pub fn uri(&self, host: &str) -> io::Result<String> {
        Ok(format!("http://{host}:{}/callback", self.0.local_addr()?.port()))
    }

    /// Waits for the redirect with this state. Any page or local user can send another, so those are ignored.
    pub async fn wait(&self, state: &str) -> (Parameters, Option<TcpStream>) {
        let (mut pasted, mut requests) = (lines_of_stdin(), FuturesUnordered::new());
        let own = |url: &str| Some(parameters(url)).filter(|found| found.get("state").is_some_and(|one| one == state));
        loop {
            tokio::select! {
                Ok((stream, _)) = self.0.accept(), if requests.len() < CONNECTIONS_MAX => {
                    requests.push(tokio::time::timeout(REQUEST_TIMEOUT, read_target(stream)));
                }
                Some(request) = requests.next() => {
                    let Ok(Some((target, stream))) = request else { continue };
                    match own(&target) {
                        Some(found) => return (found, Some(stream)),
                        None => respond(stream, "404 Not Found", "This address is not part of the current sign-in.").await,
                    }
                }
                Some(line) = pasted.recv() => match own(line.trim()) {
                    Some(found) => return (found, None),
                    None if line.trim().is_empty() => {}
                    None => report("that is not the address of this sign-in; it contains /callback?"),
                },
                else => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }
}

/// Reads stdin on a thread, which ends with the process.
fn lines_of_stdin() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut lines = Read::take(io::stdin().lock(), BYTES_MAX).lines().map_while(Result::ok);
        lines.try_for_each(|line| sender.blocking_send(line))
    });
    receiver
}

/// Reads the head of a GET request, and returns its path and query.
async fn read_target(mut stream: TcpStream) -> Option<(String, TcpStream)> {
    let mut lines = BufReader::new(AsyncReadExt::take(&mut stream, BYTES_MAX)).lines();
    let target = lines.next_line().await.ok()??.strip_prefix("GET ")?.split(' ').next()?.to_owned();
    // Unread input would make the close a reset, and the browser would show no page.
    while lines.next_line().await.is_ok_and(|line| line.is_some_and(|line| !line.is_empty())) {}
    Some((target, stream))
}

/// Shows a text in the browser.
pub async fn respond(mut browser: TcpStream, status: &str, text: &str) {
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/plain; charset=utf-8\r\nx-content-type-options: nosniff\r\n\
         cache-control: no-store\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}",
        text.len()
    );
    // The terminal shows the result too.
    let _ = browser.write_all(response.as_bytes()).await;
}

fn parameters(url: &str) -> Parameters {
    let query = url.split('#').next().and_then(|url| url.split_once('?')).map_or("", |(_, query)| query);
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), decoded(value))).collect()
}

/// Decodes a value of a query. An invalid escape stays as it is.
fn decoded(value: &str) -> String {
    let value = value.replace('+', " ");
    let mut parts = value.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let escape = part.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        let (byte, rest) = escape.unwrap_or((b'%', part));
        bytes.push(byte);
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parameters_of_an_address_are_decoded() {
        let found = parameters("http://127.0.0.1:1/callback?code=4%2Fa=&why=no+%C3%A9%zz%é%&flag#state=x");
        assert_eq!(found, [("code".into(), "4/a=".into()), ("why".into(), "no é%zz%é%".into())].into());
        assert_eq!(parameters("code=a"), Parameters::new());
    }
}
