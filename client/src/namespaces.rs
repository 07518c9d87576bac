//! The calls that list, create, change and remove namespaces.

use hyper::Method;
use rialto_protocol::api::{Envelope, NamespaceBody, Namespaces};
use rialto_protocol::model::namespace::Namespace;

use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the namespaces that the caller has access to (`GET /v1/namespaces`).
    pub async fn namespaces(&self) -> Result<Envelope<Namespaces>, Error> {
        self.call_json(Call::get("/v1/namespaces")).await
    }

    /// Returns a namespace's settings (`GET /v1/namespaces/{name}`).
    pub async fn inspect_namespace(&self, name: &str) -> Result<Envelope<Namespace>, Error> {
        self.call_json(Call::get(path(name))).await
    }

    /// Creates a namespace (`POST /v1/namespaces`).
    pub async fn create_namespace(&self, name: &str, settings: &NamespaceBody) -> Result<Envelope<Namespace>, Error> {
        let mut body = settings.clone();
        body.name = Some(name.into());
        self.call_json(Call::with(Method::POST, "/v1/namespaces", &body)).await
    }

    /// Changes some of a namespace's settings (`PATCH /v1/namespaces/{name}`).
    pub async fn change_namespace(&self, name: &str, changes: &NamespaceBody) -> Result<Envelope<Namespace>, Error> {
        self.call_json(Call::with(Method::PATCH, path(name), changes)).await
    }

    /// Removes an empty namespace (`DELETE /v1/namespaces/{name}`).
    pub async fn remove_namespace(&self, name: &str) -> Result<Envelope<Namespace>, Error> {
        self.call_json(Call::bare(Method::DELETE, path(name))).await
    }
}

fn path(name: &str) -> String {
    format!("/v1/namespaces/{}", escaped(name))
}
