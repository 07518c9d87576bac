//! Connections to tasks that belong to one client.
//!
//! NTLM and Negotiate sign in a connection and not a request: the task serves every later request on it as the same user.
//! A connection that has carried either therefore never returns to the shared pools. It waits here for its client, because
//! the sign-in itself takes several requests on one connection.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;

use hyper::header::{self, HeaderName};
use hyper::http::response::Parts;
use hyper::{HeaderMap, StatusCode};
use tokio::time::Instant;

use super::backend::Backend;
use super::client::Client;
use super::forward::Outbound;
use super::headers;
use super::pool::{Connection, IDLE_TIMEOUT};

/// A worker's idle private connections. A client that loses its connection gets 401, and signs in again.
const MAX_IDLE: usize = 512;
/// The starts of the names of the schemes that sign in a connection. Windows also offers `Nego2` and `Kerberos`.
const SCHEMES: [&str; 3] = ["ntlm", "nego", "kerberos"];

/// Whether `Authorization` or `WWW-Authenticate` names a scheme that signs in the connection.
pub(super) fn signs_in_connection(headers: &HeaderMap, name: HeaderName) -> bool {
    headers::elements(headers, name).any(is_scheme)
}

fn is_scheme(element: &[u8]) -> bool {
    SCHEMES.iter().any(|scheme| headers::starts_with(element, scheme))
}

/// Decides, from a response's head, who may use its connection next.
pub(super) fn observe(head: &Parts, connection: &mut Connection, client: &Rc<Client>, origin: IpAddr) {
    let is_challenge =
        head.status == StatusCode::UNAUTHORIZED && signs_in_connection(&head.headers, header::WWW_AUTHENTICATE);

    // A challenge may begin a sign-in. It names no user yet, so an HTTP/2 connection, which others are using, stays shared.
    if is_challenge && !connection.is_h2() {
        connection.owner = Some(Owner::new(client, origin));
    }

    // Behind a proxy, two users can have the same connection and the same address. Their connection to the task therefore
    // stays open only in the middle of a sign-in, when the challenge has a token, and each request signs in again.
    if let Some(owner) = &mut connection.owner
        && client.worker.proxy.trusts(client.address)
    {
        let has_token = |element: &[u8]| is_scheme(element) && element.contains(&b' ');
        let is_unfinished = is_challenge && headers::elements(&head.headers, header::WWW_AUTHENTICATE).any(has_token);
        owner.must_close = !is_unfinished;
    }
}

/// The only client that may use a connection.
pub(super) struct Owner {
    client: Weak<Client>,
    /// A trusted proxy sends the requests of many users over one connection.
    origin: IpAddr,
    must_close: bool,
}

impl Owner {
    pub fn new(client: &Rc<Client>, origin: IpAddr) -> Self {
        client.owns_connections.set(true);
        Self { client: Rc::downgrade(client), origin, must_close: false }
    }

    fn is(&self, client: &Rc<Client>, origin: IpAddr) -> bool {
        // The weak reference keeps the address from being reused for another client.
        std::ptr::eq(self.client.as_ptr(), Rc::as_ptr(client)) && self.origin == origin
    }

    fn is_connected(&self) -> bool {
        self.client.strong_count() > 0
    }
}

/// A worker's idle private connections, each with the end of its last response. The most recent one is last.
#[derive(Default)]
pub(super) struct PrivatePool(RefCell<VecDeque<(Connection, Instant)>>);

impl PrivatePool {
    /// Takes the client's own connection to a task of the request's route.
    pub fn take(&self, client: &Rc<Client>, outbound: &Outbound) -> Option<Connection> {
        if !client.owns_connections.get() {
            return None;
        }

        // A sticky route's cookie outranks a sign-in, which the client can repeat.
        let backends = &outbound.route.backends.all;
        let is_named = |backend: &Backend| backend.ticket.is_some() && backend.ticket == outbound.ticket;
        let is_sticky = backends.iter().any(|backend| is_named(backend) && backend.task.fault().is_none());

        let mut idle = self.0.borrow_mut();
        let (index, backend) = idle.iter().enumerate().rev().find_map(|(index, (connection, _))| {
            let is_own = connection.owner.as_ref().is_some_and(|owner| owner.is(client, outbound.origin));
            if !is_own || connection.is_h2() != outbound.is_h2 {
                return None;
            }
            let backend = backends.iter().find(|backend| backend.task.id == connection.backend.task.id)?;
            (!is_sticky || is_named(backend)).then(|| (index, backend.clone()))
        })?;
        let (mut connection, since) = idle.remove(index)?;
        if backend.task.fault().is_some() || !connection.is_ready() {
            return None;
        }

        connection.backend = backend;
        connection.rested = Some(since.elapsed());
        Some(connection)
    }

    /// Takes back a connection whose response has ended.
    pub fn release(&self, mut connection: Connection) {
        if connection.owner.as_ref().is_some_and(|owner| owner.must_close) || !connection.is_ready() {
            return;
        }

        // The oldest one makes room, so that idle clients cannot keep others from finishing a sign-in.
        let mut idle = self.0.borrow_mut();
        if idle.len() >= MAX_IDLE {
            idle.pop_front();
        }
        idle.push_back((connection, Instant::now()));
    }

    /// Closes the connections that are old or closed, and those whose client or task has gone.
    pub fn sweep(&self) {
        self.0.borrow_mut().retain_mut(|(connection, since)| {
            let has_client = connection.owner.as_ref().is_some_and(Owner::is_connected);
            let has_task = !connection.backend.task.is_removed.load(Relaxed);
            has_client && has_task && since.elapsed() < IDLE_TIMEOUT && connection.is_ready()
        });
    }
}
