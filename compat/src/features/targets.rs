//! A notification target and a log receiver. The API does not return their credentials, so the checks await a delivery.

use anyhow::Result;
use rialto_chaos::netns::Machine;
use serde_json::json;

use super::endpoint::{Endpoint, URL};
use crate::cluster::retry;
use crate::http::Request;
use crate::user;

const TARGET_TOKEN: &str = "token-of-the-target";
const RECEIVER_TOKEN: &str = "token-of-the-receiver";

pub(super) fn create(machine: &Machine) -> Result<()> {
    let target = json!({"name": "ops", "kind": "webhook", "url": format!("{URL}/alerts"), "password": TARGET_TOKEN});
    Request::new("POST /v1/notifications?cluster").json(target).fetch(machine)?;
    user::set_secret(machine, "default", "headers", &format!("Authorization: Bearer {RECEIVER_TOKEN}\n"))?;
    machine.done(&["log-receiver", "add", "otel", URL, "--headers-secret", "headers", "--cluster"])?;
    Ok(())
}

/// Checks that a test message from this machine arrives with the target's token.
pub fn check_notification(machine: &Machine, endpoint: &Endpoint) -> Result<()> {
    endpoint.forget_requests();
    retry("a test message", || Request::new("POST /v1/notifications/ops/test?cluster").fetch(machine))?;
    endpoint.wait_for_request(&["POST /alerts ", TARGET_TOKEN, r#""state":"test""#])
}

/// Checks that the output of a new task causes a delivery with the receiver's token.
pub(super) fn check_forwarding(machine: &Machine, endpoint: &Endpoint) -> Result<()> {
    endpoint.forget_requests();
    machine.done(&["run", "host", "echo", "a forwarded line"])?;
    endpoint.wait_for_request(&["POST /v1/logs ", RECEIVER_TOKEN])
}
