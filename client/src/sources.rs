//! Manages the sources from which apps follow Git repositories.

use hyper::Method;
use rialto_operations::sources::{SourcePoll, SourceRow, SourceSpec, Sources};
use rialto_protocol::api::Envelope;

use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the sources (`GET /v1/sources`).
    pub async fn sources(&self) -> Result<Envelope<Sources>, Error> {
        self.call_json(Call::get("/v1/sources")).await
    }

    /// Returns a source and its state (`GET /v1/sources/{name}`).
    pub async fn source(&self, name: &str) -> Result<Envelope<SourceRow>, Error> {
        self.call_json(Call::get(path(name, ""))).await
    }

    /// Adds a source, without waiting for its deploy (`POST /v1/sources`).
    pub async fn add_source(&self, spec: &SourceSpec) -> Result<Envelope<SourceRow>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/sources", spec)).await
    }

    /// Replaces a source's definition (`PUT /v1/sources/{name}`).
    pub async fn replace_source(&self, spec: &SourceSpec) -> Result<Envelope<SourceRow>, Error> {
        self.call_json(Call::with(Method::PUT, path(&spec.name, ""), spec)).await
    }

    /// Has a source deploy its branch again (`POST /v1/sources/{name}/sync`).
    pub async fn sync_source(&self, name: &str) -> Result<Envelope<SourceRow>, Error> {
        self.call_json(Call::bare(Method::POST, path(name, "/sync"))).await
    }

    /// Has a source look for a new commit now (`POST /v1/sources/{name}/poll`).
    pub async fn poll_source(&self, name: &str) -> Result<Envelope<SourcePoll>, Error> {
        self.call_json(Call::bare(Method::POST, path(name, "/poll"))).await
    }

    /// Removes a source and keeps its app (`DELETE /v1/sources/{name}`).
    pub async fn remove_source(&self, name: &str) -> Result<Envelope<Sources>, Error> {
        self.call_json(Call::bare(Method::DELETE, path(name, ""))).await
    }
}

fn path(name: &str, rest: &str) -> String {
    format!("/v1/sources/{}{rest}", escaped(name))
}
