//! The rows of the route table.

use std::marker::PhantomData;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::response::Response;
use axum::routing::{self, MethodFilter, MethodRouter};
use futures::future::BoxFuture;

use crate::Shared;
use crate::http::authorize::{Access, Rule};
use crate::openapi::Operation;
use crate::openapi::signature::{Output, Signature};

/// Adds to the OpenAPI description. Outside the test that generates it, this does nothing.
type Describe = fn(&mut Operation<'_>);

/// A handler of any type. The compiler copies axum's services for each type of handler, so all routes use this one.
type AnyHandler = Arc<dyn Fn(Request, Shared) -> BoxFuture<'static, Response> + Send + Sync>;

/// Related routes. They share a tag in the OpenAPI description and a heading in the reference.
pub struct Section {
    pub name: &'static str,
    /// What applies to all of its routes, in Markdown.
    pub introduction: &'static str,
    pub routes: Vec<Route>,
}

/// One method of one path.
pub struct Route {
    pub method: Method,
    pub path: &'static str,
    pub rule: Rule,
    pub is_at_voter: bool,
    pub handler: MethodRouter<Shared>,
    /// Markdown whose first sentence is the summary. Links are relative to `docs/`.
    pub about: &'static str,
    pub describe_request: Describe,
    pub describe_response: Describe,
}

/// A route that responds with `R`. Only its description makes it a [`Route`].
pub struct Draft<R>(Route, PhantomData<R>);

impl<R> Draft<R> {
    /// Opens the route to other peers, which forward requests to it.
    pub fn for_peers(mut self) -> Self {
        self.0.rule.is_for_peers = true;
        self
    }

    /// Serves the route on a voter of the lock group. Other peers forward it there.
    pub fn at_voter(mut self) -> Self {
        self.0.is_at_voter = true;
        self.for_peers()
    }
}

impl Draft<Response> {
    /// States the response of a handler that streams it, or relays it from another peer.
    pub fn returns<R: Output>(self) -> Draft<R> {
        Draft(self.0, PhantomData)
    }
}

impl<R: Output> Draft<R> {
    /// Completes the route with its description.
    pub fn about(self, about: &'static str) -> Route {
        let describe_response: Describe = if cfg!(test) { R::describe } else { |_| {} };
        Route { about, describe_response, ..self.0 }
    }
}

fn route(
    method: Method,
    path: &'static str,
    access: Access,
    filter: MethodFilter,
    handler: AnyHandler,
    describe_request: Describe,
) -> Route {
    let handler = routing::on(filter, move |State(api): State<Shared>, request: Request| handler(request, api));
    let rule = Rule { access, is_for_peers: false };
    Route { method, path, rule, is_at_voter: false, handler, about: "", describe_request, describe_response: |_| {} }
}

macro_rules! methods {
    ($($name:ident => $method:ident),+) => {$(
        pub fn $name<H, T: 'static, A>(path: &'static str, access: Access, handler: H) -> Draft<H::Success>
        where
            H: Handler<T, Shared> + Signature<A>,
        {
            let describe: Describe = if cfg!(test) { <H as Signature<A>>::describe } else { |_| {} };
            let handler: AnyHandler = Arc::new(move |request, api| Box::pin(handler.clone().call(request, api)));
            Draft(route(Method::$method, path, access, MethodFilter::$method, handler, describe), PhantomData)
        }
    )+};
}
methods!(get => GET, post => POST, put => PUT, patch => PATCH, delete => DELETE);
