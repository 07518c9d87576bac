//! The calls for the rights under hard limits.

use hyper::Method;
use rialto_protocol::api::{DeclaredOff, Envelope, NamespaceRights};

use super::escaped;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the machines that hold rights under a namespace's hard limit (`GET /v1/namespaces/{name}/rights`).
    pub async fn namespace_rights(&self, name: &str) -> Result<Envelope<NamespaceRights>, Error> {
        self.call_json(Call::get(format!("/v1/namespaces/{}/rights", escaped(name)))).await
    }

    /// Declares that a machine is switched off, which frees its rights (`POST /v1/machines/{machine}/declare-off`).
    pub async fn declare_machine_off(&self, machine: &str) -> Result<Envelope<DeclaredOff>, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/machines/{}/declare-off", escaped(machine)))).await
    }
}
