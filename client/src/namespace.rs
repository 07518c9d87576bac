//! Directs a client's requests to one namespace.
//!
//! A peer of protocol 2 ignores `?namespace=` on some routes and would act on `default`. The client therefore checks
//! each peer's version before its first request to that peer.

use std::sync::{Arc, Mutex, PoisonError};

use rialto_protocol::api::{ErrorBody, ErrorCode};
use rialto_protocol::wire::PROTOCOL_SAFETY;
use serde::Deserialize;

use crate::calls::Query;
use crate::transport::Call;
use crate::{Client, Endpoint, Error};

/// The only namespace of a peer that does not support namespaces.
const DEFAULT: &str = "default";

/// The namespace that a client has selected.
pub(crate) struct Selected {
    name: String,
    /// The endpoints that are known to support namespaces.
    supported: Mutex<Vec<Endpoint>>,
}

/// The relevant part of the response to `GET /v1/version`.
#[derive(Deserialize)]
struct Version {
    protocol: u32,
}

impl Client {
    /// Returns a client whose calls act on `namespace`.
    ///
    /// Unless the namespace is `default`, calls to a peer without namespaces fail with the code `not_supported`.
    #[must_use]
    pub fn with_namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = Some(Arc::new(Selected { name: namespace.into(), supported: Mutex::default() }));
        self
    }

    /// Returns the namespace that [`Client::with_namespace`] selected.
    pub fn selected_namespace(&self) -> Option<&str> {
        self.namespace.as_deref().map(|selected| selected.name.as_str())
    }

    /// Returns `path` with the selected namespace, for a request to `endpoint`.
    pub(crate) async fn path_in_namespace(&self, endpoint: &Endpoint, path: &str) -> Result<String, Error> {
        let mut query = Query::new(path);
        let Some(selected) = &self.namespace else { return Ok(query.0) };
        if self.supports_namespaces(selected, endpoint).await? {
            query.add("namespace", Some(&selected.name));
        } else if selected.name != DEFAULT {
            return Err(Error::Refused(ErrorBody {
                code: ErrorCode::NotSupported,
                message: format!("cannot use namespace {}: {endpoint} does not support namespaces", selected.name),
                hint: Some("upgrade rialtod on every machine".into()),
                place: Some("namespace".into()),
            }));
        }
        Ok(query.0)
    }

    async fn supports_namespaces(&self, selected: &Selected, endpoint: &Endpoint) -> Result<bool, Error> {
        let supported = || selected.supported.lock().unwrap_or_else(PoisonError::into_inner);
        if supported().contains(endpoint) {
            return Ok(true);
        }
        let mut probe = self.clone();
        (probe.endpoints, probe.namespace) = (Arc::new([endpoint.clone()]), None);
        let is_supported = probe.protocol().await? >= PROTOCOL_SAFETY;
        let mut supported = supported();
        if is_supported && !supported.contains(endpoint) {
            supported.push(endpoint.clone());
        }
        Ok(is_supported)
    }

    /// Returns the peer's protocol version. The future is boxed because the transport calls this module.
    fn protocol(&self) -> futures::future::BoxFuture<'_, Result<u32, Error>> {
        Box::pin(async { Ok(self.call_json::<Version>(Call::get("/v1/version")).await?.protocol) })
    }
}
