//! Sends a message by SMTP, to an address that the guard has checked.

use std::time::Duration;

use lettre::Message;
use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use rialto_node_outbound::{Error, Guard, resolve};
use rialto_operations::notify::{NotifyBody, NotifyMessage};
use tokio::time::{Instant, timeout, timeout_at};

use crate::{Missed, body, split_port};

/// The time for a mail to all recipients. If that fails, the separate mails get as much again.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time for one separate mail, and for connecting to one address.
const RECIPIENT_TIMEOUT: Duration = Duration::from_secs(8);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RECIPIENTS_MAX: usize = 16;
/// The maximum length of a host name, and of an address with its display name, in bytes.
const NAME_BYTES_MAX: usize = 254;
/// The most that an error repeats of a server's reply, in characters.
const REPLY_CHARS_MAX: usize = 200;
/// The name in the greeting if the sender's domain is no host name.
const LAST_RESORT_NAME: &str = "rialto.internal";
const LATE: &str = "it did not respond in time";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Security {
    StartTls,
    Tls,
    Plain,
}

/// The valid settings of a mail target.
pub struct Server {
    /// An IPv6 address is in brackets.
    pub host: String,
    port: u16,
    security: Security,
    from: Mailbox,
    to: Vec<Mailbox>,
    hello: ClientId,
}

/// Why a mail was not sent.
#[derive(Clone)]
struct Failure {
    cause: String,
    /// Whether a later attempt would fail too.
    is_final: bool,
}

impl Failure {
    fn passing(cause: impl ToString) -> Self {
        Self { cause: cause.to_string(), is_final: false }
    }
}

impl Server {
    pub fn of(target: &NotifyBody) -> Result<Self, Error> {
        let invalid = |text: &str| Error::Invalid(text.into());
        let (security, usual_port, authority) = match target.url.split_once("://") {
            Some(("smtp", rest)) => (Security::StartTls, 587, rest),
            Some(("smtps", rest)) => (Security::Tls, 465, rest),
            Some(("smtp+plain", rest)) => (Security::Plain, 25, rest),
            _ => return Err(invalid("the URL of a mail server must start with smtp://, smtps:// or smtp+plain://")),
        };
        let (host, port) = split_port(authority.trim_end_matches('/'));
        let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        let v6 = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')?.parse::<std::net::Ipv6Addr>().ok());
        let is_host = (is_name || v6.is_some()) && (1..=NAME_BYTES_MAX).contains(&host.len());
        let port = port.map_or(Some(usual_port), |port| port.parse().ok()).filter(|port| is_host && *port != 0);
        let port =
            port.ok_or_else(|| invalid("the URL of a mail server has only a host and a port; a login is separate"))?;
        if target.user.is_some() != target.password.is_some() {
            return Err(invalid("a login at a mail server needs a user and a password"));
        }
        let Some(from) = target.from.as_ref().filter(|_| (1..=RECIPIENTS_MAX).contains(&target.to.len())) else {
            return Err(Error::Invalid(format!("a mail needs a sender and 1 to {RECIPIENTS_MAX} recipients")));
        };
        let to = target.to.iter().map(|text| mailbox(text)).collect::<Result<_, _>>()?;
        let from = mailbox(from)?;
        let hello = greeting(target.helo.as_deref(), from.email.domain())?;
        Ok(Self { host: host.into(), port, security, from, to, hello })
    }

    pub fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    fn failure(&self, cause: impl std::fmt::Display) -> Error {
        Error::Unreachable(format!("cannot send mail through {}: {cause}", self.authority()))
    }

    fn mail(&self, message: &NotifyMessage) -> Result<Message, Error> {
        // Mail programs hide a second mail with the same ID.
        let id = format!("<{}@{}>", message.id, self.from.email.domain());
        let builder = Message::builder().from(self.from.clone()).subject(&message.title).message_id(Some(id));
        let builder = self.to.iter().fold(builder, |builder, to| builder.to(to.clone()));
        let text = body(message, usize::MAX, str::to_owned);
        builder.header(ContentType::TEXT_PLAIN).body(text).map_err(|error| self.failure(error))
    }

    fn tls(&self, ca: Option<&str>) -> Result<TlsParameters, Error> {
        let mut builder = TlsParameters::builder(self.host.trim_matches(['[', ']']).into());
        if let Some(pem) = ca {
            builder = builder
                .add_root_certificate(Certificate::from_pem(pem.as_bytes()).map_err(|error| self.failure(error))?);
        }
        builder.build_rustls().map_err(|error| self.failure(error))
    }

    /// Connects and logs in.
    async fn connect(&self, guard: &dyn Guard, target: &NotifyBody) -> Result<AsyncSmtpConnection, Error> {
        let ca = target.ca.as_deref();
        let mut result = Err(self.failure("it has no address"));
        let at_once = (self.security == Security::Tls).then(|| self.tls(ca)).transpose()?;
        for address in resolve(guard, &self.host, self.port).await? {
            let opened =
                AsyncSmtpConnection::connect_tokio1(address, Some(CONNECT_TIMEOUT), &self.hello, at_once.clone(), None);
            result = opened.await.map_err(|error| self.failure(error));
            if result.is_ok() {
                break;
            }
        }
        let mut connection = result?;
        if self.security == Security::StartTls {
            if !connection.can_starttls() {
                return Err(self.failure("it does not offer STARTTLS; smtp+plain:// sends without encryption"));
            }
            connection.starttls(self.tls(ca)?, &self.hello).await.map_err(|error| self.failure(error))?;
        }
        if let Some((user, password)) = target.user.clone().zip(target.password.clone()) {
            let credentials = Credentials::new(user, password);
            let login = connection.auth(&[Mechanism::Plain, Mechanism::Login], &credentials).await;
            login.map_err(|error| self.failure(format!("the login failed: {error}")))?;
        }
        Ok(connection)
    }

    /// Sends the mail to each recipient alone, and returns the results in their order.
    async fn send_apart(&self, guard: &dyn Guard, target: &NotifyBody, mail: &[u8]) -> Vec<Result<(), Failure>> {
        let end = Instant::now() + TIMEOUT;
        let mut results = Vec::new();
        let mut kept = None;
        for to in &self.to {
            let mut connection = match kept.take() {
                Some(connection) => connection,
                None => match timeout_at(end, self.connect(guard, target)).await {
                    Ok(Ok(connection)) => connection,
                    Ok(Err(error)) => {
                        results.resize(self.to.len(), Err(Failure::passing(error)));
                        break;
                    }
                    Err(_) => break,
                },
            };
            let deadline = end.min(Instant::now() + RECIPIENT_TIMEOUT);
            let result = self.transmit(&mut connection, std::slice::from_ref(to), mail, deadline).await;
            // The library closes a connection after a failure.
            kept = result.is_ok().then_some(connection);
            results.push(result);
        }
        results.resize(self.to.len(), Err(Failure::passing(LATE)));
        if let Some(connection) = kept {
            part(connection).await;
        }
        results
    }

    async fn transmit(
        &self,
        connection: &mut AsyncSmtpConnection,
        to: &[Mailbox],
        mail: &[u8],
        deadline: Instant,
    ) -> Result<(), Failure> {
        let addresses = to.iter().map(|one| one.email.clone()).collect();
        let envelope = Envelope::new(Some(self.from.email.clone()), addresses).map_err(Failure::passing)?;
        let sent = timeout_at(deadline, connection.send(&envelope, mail)).await.map_err(|_| Failure::passing(LATE))?;
        sent.map(drop).map_err(|error| Failure {
            cause: error.to_string().chars().take(REPLY_CHARS_MAX).collect(),
            is_final: error.is_permanent() || error.is_client(),
        })
    }
}

/// The name for `EHLO`. Relays refuse the library's default, which is the loopback address.
fn greeting(chosen: Option<&str>, sender_domain: &str) -> Result<ClientId, Error> {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let is_name = |name: &str| name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label);
    let is_public = sender_domain.contains('.') && !sender_domain.to_ascii_lowercase().starts_with("localhost.");
    let name = match chosen {
        Some(name) if is_name(name) => name,
        Some(_) => return Err(Error::Invalid("the name in the greeting must be a host name".into())),
        None if is_public && is_name(sender_domain) => sender_domain,
        None => LAST_RESORT_NAME,
    };
    Ok(ClientId::Domain(name.into()))
}

/// Says goodbye. The server has the mail, so a failure must not cause a second one.
async fn part(mut connection: AsyncSmtpConnection) {
    let _ = timeout(Duration::from_secs(1), connection.quit()).await;
}

fn mailbox(text: &str) -> Result<Mailbox, Error> {
    let is_plain = text.len() <= NAME_BYTES_MAX && !text.contains(char::is_control);
    let invalid = || Error::Invalid(format!("{:?} is not a mail address", text.chars().take(99).collect::<String>()));
    text.parse().ok().filter(|_| is_plain).ok_or_else(invalid)
}

/// Sends one mail to all recipients. If the server refuses that, each gets its own: some servers object to an address
/// only after the mail's text, or close the connection.
pub async fn send(guard: &dyn Guard, target: &NotifyBody, message: &NotifyMessage) -> Result<Option<Missed>, Error> {
    let server = Server::of(target)?;
    let mail = server.mail(message)?.formatted();
    let deadline = Instant::now() + TIMEOUT;
    let mut connection =
        timeout_at(deadline, server.connect(guard, target)).await.map_err(|_| server.failure(LATE))??;
    let Err(failure) = server.transmit(&mut connection, &server.to, &mail, deadline).await else {
        part(connection).await;
        return Ok(None);
    };
    drop(connection);
    let results = if server.to.len() > 1 { server.send_apart(guard, target, &mail).await } else { Vec::new() };
    if results.iter().all(Result::is_err) {
        return Err(server.failure(failure.cause));
    }
    let mut causes = Vec::new();
    let mut deferred = Vec::new();
    for ((written, to), result) in target.to.iter().zip(&server.to).zip(results) {
        let Err(failure) = result else { continue };
        causes.push(format!("{} ({})", to.email, failure.cause));
        if !failure.is_final {
            deferred.push(written.clone());
        }
    }
    let problem = format!("the mail has reached all recipients except {}", causes.join(", "));
    Ok((!causes.is_empty()).then_some(Missed { problem, deferred }))
}
