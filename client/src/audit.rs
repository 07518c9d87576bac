//! Reads the audit log, and sets its retention.

use hyper::Method;
use rialto_operations::audit::{AuditLog, AuditQuery, AuditRetention};
use rialto_protocol::api::Envelope;

use crate::calls::Query;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the newest entries of the audit log that match a query (`GET /v1/audit`).
    pub async fn audit(&self, query: &AuditQuery) -> Result<Envelope<AuditLog>, Error> {
        let mut path = Query::new("/v1/audit");
        query.pairs().iter().for_each(|(name, value)| path.add(name, Some(value)));
        self.call_json(Call::get(path.0)).await
    }

    /// Returns the audit log's retention (`GET /v1/audit/retention`).
    pub async fn audit_retention(&self) -> Result<Envelope<AuditRetention>, Error> {
        self.call_json(Call::get("/v1/audit/retention")).await
    }

    /// Sets the audit log's retention (`PUT /v1/audit/retention`).
    pub async fn set_audit_retention(&self, retention: AuditRetention) -> Result<Envelope<AuditRetention>, Error> {
        self.call_json(Call::with(Method::PUT, "/v1/audit/retention", &retention)).await
    }
}
