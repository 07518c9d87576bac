//! Delivers messages to a real HTTP server and a real mail server on the loopback interface.

use std::io::{BufRead, BufReader, Lines};
use std::net::IpAddr;
use std::path::Path;
use std::pin::Pin;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

use rialto_node_outbound::{Guard, Unrestricted};
use serde_json::{Value, json};

use super::*;

const MARKUP: &str = "<!channel> @everyone [é](x) & *more*";

struct Receiver {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    ports: Value,
    ca: String,
}

impl Receiver {
    fn start() -> Option<Self> {
        if !Path::new("/usr/lib/python3/dist-packages/aiosmtpd").exists() {
            rialto_test_support::skip("aiosmtpd is not installed; run scripts/setup");
            return None;
        }
        let (made, pem) = (
            rcgen::generate_simple_self_signed(["127.0.0.1".to_string()]).unwrap(),
            tempfile::NamedTempFile::new().unwrap(),
        );
        std::fs::write(&pem, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", include_str!("receiver.py"), "127.0.0.1"]).arg(pem.path());
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut receiver = Self { process, lines, ports: Value::Null, ca: made.cert.pem() };
        receiver.ports = receiver.next();
        Some(receiver)
    }

    fn next(&mut self) -> Value {
        serde_json::from_str(&self.lines.next().unwrap().unwrap()).unwrap()
    }

    fn web(&self, kind: NotifyKind, path: &str) -> NotifyBody {
        NotifyBody::new("ops", kind, format!("http://127.0.0.1:{}{path}", self.ports["http"]))
    }

    fn mail(&self, scheme: &str) -> NotifyBody {
        let mut target = mail_to(&format!("{scheme}://127.0.0.1:{}", self.ports[scheme]), "ops@example.com");
        if scheme != "smtp+plain" {
            (target.user, target.password, target.ca) =
                (Some("ada".into()), Some("secret".into()), Some(self.ca.clone()));
        }
        target
    }

    /// Delivers a message, and returns its headers and body.
    async fn take(&mut self, target: &NotifyBody, message: &NotifyMessage) -> (Value, String) {
        deliver(open(), target, message).await.unwrap();
        let got = self.next();
        (got["headers"].clone(), got["body"].as_str().unwrap().into())
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

fn open() -> Client {
    Client::new(Arc::new(Unrestricted))
}

fn mail_to(url: &str, to: &str) -> NotifyBody {
    let mut target = NotifyBody::new("ops", NotifyKind::Smtp, url);
    (target.from, target.to) = (Some("Rialto <rialto@example.com>".into()), vec![to.into()]);
    target
}

fn message(events: usize) -> NotifyMessage {
    let event = json!({"id": "e-0", "incident": "e", "state": "firing", "kind": "job_failed", "namespace": "team",
        "subject": "shop.job", "text": MARKUP, "since": "2030-01-01T00:00:00Z"});
    let message = json!({"id": "1234", "cluster": "0123456789abcdef", "target": "ops", "sender": "m1", "title": MARKUP,
        "text": MARKUP, "events": vec![event; events]});
    serde_json::from_value(message).unwrap()
}

#[tokio::test]
async fn each_service_gets_its_format_and_text_stays_text() {
    let Some(mut receiver) = Receiver::start() else { return };
    let parse = |body: String| serde_json::from_str::<Value>(&body).unwrap();
    let mut webhook = receiver.web(NotifyKind::Webhook, "/hook");
    webhook.password = Some("token".into());
    let (headers, body) = receiver.take(&webhook, &message(1)).await;
    assert_eq!(parse(body), json!(message(1)));
    assert!(headers["idempotency-key"] == "1234" && headers["authorization"] == "Bearer token", "{headers}");

    let slack = parse(receiver.take(&receiver.web(NotifyKind::Slack, "/"), &message(1)).await.1);
    let text =
        "Problem in team: &lt;!channel&gt; @everyone [é](x) &amp; *more*\nCluster 01234567, sent by m1, message 1234";
    assert!(slack["text"] == text && slack["mrkdwn"] == false, "{slack}");

    let discord = parse(receiver.take(&receiver.web(NotifyKind::Discord, "/"), &message(60)).await.1);
    let text = discord["content"].as_str().unwrap();
    assert!(text.len() <= 2_000 && text.contains(r"\[é\](x) & \*more\*") && text.contains(" more\nCluster"), "{text}");
    assert_eq!(discord["allowed_mentions"], json!({"parse": []}));

    let mut ntfy = receiver.web(NotifyKind::Ntfy, "/topic");
    (ntfy.user, ntfy.password) = (Some("ada".into()), Some("secret".into()));
    let (headers, body) = receiver.take(&ntfy, &message(1)).await;
    assert!(headers["authorization"] == "Basic YWRhOnNlY3JldA==" && headers["priority"] == "high", "{headers}");
    assert!(body.contains(MARKUP));

    let error = deliver(open(), &receiver.web(NotifyKind::Slack, "/broken/key"), &message(1)).await.unwrap_err();
    assert_eq!(error.to_string(), format!("127.0.0.1:{} responded with status 500", receiver.ports["http"]));
}

#[tokio::test]
async fn mail_is_sent_with_starttls_with_tls_and_in_plain() {
    let Some(mut receiver) = Receiver::start() else { return };
    for scheme in ["smtp", "smtps", "smtp+plain"] {
        let (headers, body) = receiver.take(&receiver.mail(scheme), &message(2)).await;
        assert!(headers["subject"] == MARKUP && headers["message-id"] == "<1234@example.com>", "{scheme}: {headers}");
        assert_eq!(body.matches(MARKUP).count(), 2, "{scheme}");
    }
    let [mut wrong, mut untrusted, mut downgraded] = ["smtp", "smtps", "smtp+plain"].map(|one| receiver.mail(one));
    (wrong.password, untrusted.ca) = (Some("guess".into()), None);
    downgraded.url = downgraded.url.replace("+plain", "");
    for (target, cause) in [(wrong, "the login failed"), (untrusted, "certificate"), (downgraded, "STARTTLS")] {
        let error = deliver(open(), &target, &message(1)).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("guess"), "{error}");
    }
}

#[tokio::test]
async fn the_guard_applies_when_a_target_is_added_and_at_each_delivery() {
    struct Closed;
    impl Guard for Closed {
        fn check(&self, _: IpAddr) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>> {
            Box::pin(async { Err("forbidden".into()) })
        }
    }
    let Some(receiver) = Receiver::start() else { return };
    for target in [receiver.web(NotifyKind::Webhook, "/key"), receiver.mail("smtp")] {
        let closed = Client::new(Arc::new(Closed));
        assert!(matches!(check(closed.clone(), &target).await, Err(Error::Refused(_))));
        assert!(matches!(deliver(closed, &target, &message(1)).await, Err(Error::Refused(_))));
        let shown = check(open(), &target).await.unwrap();
        assert!(shown.contains("127.0.0.1:") && !shown.contains("key"), "{shown}");
    }
}

#[tokio::test]
async fn malformed_targets_are_refused() {
    let web = |url: &str| NotifyBody::new("ops", NotifyKind::Webhook, url);
    let (mut two_lines, mut with_recipient) = (web("http://127.0.0.1"), web("http://127.0.0.1"));
    (two_lines.password, with_recipient.to) = (Some("a\r\nb".into()), vec!["ops@example.com".into()]);
    let urls = ["127.0.0.1", "smtp://", "smtp://ada:secret@127.0.0.1", "smtp://127.0.0.1:0", "smtp://[::1]:x"];
    let mails = urls.map(|url| mail_to(url, "ops@example.com"));
    let recipients = ["ops", "a@example.com\r\nBcc: b@example.com"].map(|to| mail_to("smtp://127.0.0.1", to));
    for target in
        [web(""), web("ftp://127.0.0.1"), two_lines, with_recipient].into_iter().chain(mails).chain(recipients)
    {
        let result = check(open(), &target).await;
        assert!(matches!(&result, Err(Error::Invalid(text)) if !text.contains("secret")), "{}: {result:?}", target.url);
    }
    assert_eq!(check(open(), &mail_to("smtps://[::1]", "a@example.com")).await.unwrap(), "a@example.com via [::1]:465");
}

#[tokio::test]
async fn a_refused_recipient_keeps_the_mail_from_nobody_else() {
    let Some(mut receiver) = Receiver::start() else { return };
    let addresses = |users: &str| Vec::from_iter(users.split(' ').map(|user| format!("{user}@example.com")));
    let mut target = receiver.mail("smtp");
    target.to = addresses("gone ada unverified full bob eve");
    let missed = deliver_to_any(open(), &target, &message(1)).await.unwrap().unwrap();
    for user in ["ada", "bob", "eve"] {
        assert_eq!(receiver.next()["to"], json!(addresses(user)));
    }
    assert_eq!(missed.deferred, addresses("full"));
    let causes = ["gone@example.com (", "no such user", "unverified@example.com (", "full@example.com ("];
    assert!(causes.iter().all(|cause| missed.problem.contains(cause)), "{}", missed.problem);

    target.to = addresses("gone full");
    assert!(deliver_to_any(open(), &target, &message(1)).await.unwrap_err().to_string().contains("no such user"));
    target.to = addresses("ada bob");
    assert_eq!(deliver_to_any(open(), &target, &message(1)).await.unwrap(), None);
    assert_eq!(receiver.next()["to"], json!(target.to));
}

#[tokio::test]
async fn the_greeting_never_names_the_loopback_address_by_default() {
    let Some(mut receiver) = Receiver::start() else { return };
    let mut target = receiver.mail("smtp");
    for (from, helo, expected) in [
        ("rialto@example.com", None, "example.com"),
        ("rialto@localhost", None, "rialto.internal"),
        ("rialto@example.com", Some("out.example.org"), "out.example.org"),
    ] {
        (target.from, target.helo) = (Some(from.into()), helo.map(String::from));
        deliver(open(), &target, &message(1)).await.unwrap();
        assert_eq!(receiver.next()["helo"], expected);
    }
    target.helo = Some("a\r\nRSET".into());
    assert!(matches!(check(open(), &target).await, Err(Error::Invalid(_))));
}
