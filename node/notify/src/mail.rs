//! Sends a message by SMTP, to an address that the guard has checked.

use std::time::Duration;

use lettre::Message;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use rialto_node_outbound::{Error, Guard, resolve};
use rialto_operations::notify::{NotifyBody, NotifyMessage};
use tokio::time::timeout;

use crate::{body, split_port};

/// The time for a whole delivery, and for connecting to one address.
const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RECIPIENTS_MAX: usize = 16;
/// The maximum length of a host name, and of an address with its display name, in bytes.
const NAME_BYTES_MAX: usize = 254;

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
        Ok(Self { host: host.into(), port, security, from: mailbox(from)?, to })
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

    async fn connect(&self, guard: &dyn Guard, ca: Option<&str>) -> Result<AsyncSmtpConnection, Error> {
        let (hello, mut result) = (ClientId::default(), Err(self.failure("it has no address")));
        let at_once = (self.security == Security::Tls).then(|| self.tls(ca)).transpose()?;
        for address in resolve(guard, &self.host, self.port).await? {
            let opened =
                AsyncSmtpConnection::connect_tokio1(address, Some(CONNECT_TIMEOUT), &hello, at_once.clone(), None);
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
            connection.starttls(self.tls(ca)?, &hello).await.map_err(|error| self.failure(error))?;
        }
        Ok(connection)
    }
}

fn mailbox(text: &str) -> Result<Mailbox, Error> {
    let is_plain = text.len() <= NAME_BYTES_MAX && !text.contains(char::is_control);
    let invalid = || Error::Invalid(format!("{:?} is not a mail address", text.chars().take(99).collect::<String>()));
    text.parse().ok().filter(|_| is_plain).ok_or_else(invalid)
}

pub async fn send(guard: &dyn Guard, target: &NotifyBody, message: &NotifyMessage) -> Result<(), Error> {
    let server = Server::of(target)?;
    let mail = server.mail(message)?;
    let exchange = async {
        let mut connection = server.connect(guard, target.ca.as_deref()).await?;
        if let Some((user, password)) = target.user.clone().zip(target.password.clone()) {
            let credentials = Credentials::new(user, password);
            let login = connection.auth(&[Mechanism::Plain, Mechanism::Login], &credentials).await;
            login.map_err(|error| server.failure(format!("the login failed: {error}")))?;
        }
        connection.send(mail.envelope(), &mail.formatted()).await.map_err(|error| server.failure(error))?;
        Ok::<_, Error>(connection)
    };
    let mut connection =
        timeout(TIMEOUT, exchange).await.map_err(|_| server.failure("it did not respond in time"))??;
    // The server has the mail, so a failure of the farewell must not cause a second one.
    let _ = timeout(Duration::from_secs(1), connection.quit()).await;
    Ok(())
}
