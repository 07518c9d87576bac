//! The requests for a webhook, Slack, Discord and ntfy. Each keeps users' text from becoming markup or a mention.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_node_outbound::{Client, Error, Request, host_of};
use rialto_operations::notify::{NotifyBody, NotifyKind, NotifyMessage, NotifyState};
use serde_json::json;

use crate::body;

/// Slack splits a longer text, and ntfy turns it into an attachment.
const TEXT_BYTES_MAX: usize = 4_000;
/// Discord refuses a longer text.
const DISCORD_BYTES_MAX: usize = 2_000;

pub async fn send(client: &Client, target: &NotifyBody, message: &NotifyMessage) -> Result<(), Error> {
    let json = |value: serde_json::Value| request(target, value.to_string()).header("content-type", "application/json");
    let request = match target.kind {
        _ if target.heartbeat_ms.is_some() => request(target, String::new()),
        NotifyKind::Slack => {
            let escape = |line: &str| line.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            let text = body(message, TEXT_BYTES_MAX, escape);
            json(json!({"text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false}))
        }
        NotifyKind::Discord => {
            let text = body(message, DISCORD_BYTES_MAX, escape_markdown);
            // The flag 4 suppresses the previews of links.
            json(json!({"content": text, "allowed_mentions": {"parse": []}, "flags": 4}))
        }
        NotifyKind::Ntfy => {
            let is_problem = |state| matches!(state, NotifyState::Firing | NotifyState::Changed);
            let is_urgent = message.events.iter().any(|event| is_problem(event.state));
            request(target, body(message, TEXT_BYTES_MAX, str::to_owned))
                .header("content-type", "text/plain; charset=utf-8")
                .header("title", format!("=?UTF-8?B?{}?=", STANDARD.encode(&message.title)))
                .header("priority", if is_urgent { "high" } else { "default" })
        }
        _ => json(json!(message)).header("idempotency-key", &message.id),
    };
    match client.send(request).await? {
        response if response.is_success() => Ok(()),
        // The body may repeat the URL.
        response => {
            Err(Error::Unreachable(format!("{} responded with status {}", host_of(&target.url)?, response.status)))
        }
    }
}

/// A request to the target, with its credentials.
pub fn request(target: &NotifyBody, content: String) -> Request {
    let request =
        if target.heartbeat_ms.is_some() { Request::get(&target.url) } else { Request::post(&target.url, content) };
    match (&target.user, &target.password) {
        (Some(user), password) => {
            let pair = format!("{user}:{}", password.as_deref().unwrap_or_default());
            request.header("authorization", format!("Basic {}", STANDARD.encode(pair)))
        }
        (None, Some(token)) => request.header("authorization", format!("Bearer {token}")),
        (None, None) => request,
    }
}

fn escape_markdown(line: &str) -> String {
    line.chars().flat_map(|c| "\\*_~|`[]<>".contains(c).then_some('\\').into_iter().chain([c])).collect()
}
