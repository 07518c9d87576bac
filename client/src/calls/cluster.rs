//! The calls for status, machines, rebalancing and the ledger.

use std::time::Duration;

use hyper::Method;
use rialto_protocol::api::{
    Advice, ClusterUsage, DISK_FAULT, Dependents, Doctor, DrainReport, Envelope, InviteBody, Invited, MachineLabels,
    MachineRow, Machines, ObjectKind, ProbeReport, Rebalance, Status, TypedStatus,
};
use rialto_protocol::model::tolerance::Tolerance;
use rialto_protocol::view::snapshot::Snapshot;

use super::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Returns the allocation and the measured use of the selected namespace, or else of all that the caller may see
    /// (`GET /v1/usage`).
    pub async fn usage(&self) -> Result<Envelope<ClusterUsage>, Error> {
        // The peer waits this long for the measurements of other machines.
        self.call_json(Call::get("/v1/usage").waiting(Duration::from_secs(12))).await
    }

    /// Returns the recommended reservations of one app, or of all in the namespace (`GET /v1/advice`).
    pub async fn advice(&self, app: Option<&str>) -> Result<Envelope<Advice>, Error> {
        let mut query = Query::new("/v1/advice");
        query.add("app", app);
        self.call_json(Call::get(query.0)).await
    }

    /// Returns a summary of the cluster (`GET /v1/status`).
    pub async fn status(&self) -> Result<Envelope<Status>, Error> {
        self.call_json(Call::get("/v1/status")).await
    }

    /// Like [`Client::status`], and also identifies the warning about held replacements.
    pub async fn typed_status(&self) -> Result<Envelope<TypedStatus>, Error> {
        self.call_json(Call::get("/v1/status")).await
    }

    /// Returns the peer's version (`GET /v1/version`).
    pub async fn version(&self) -> Result<serde_json::Value, Error> {
        self.call_json(Call::get("/v1/version")).await
    }

    /// Returns the peer's message if its disk is full or stalled (`GET /v1/healthz`).
    pub async fn disk_fault(&self) -> Result<Option<String>, Error> {
        match self.fetch(Call::get("/v1/healthz")).await {
            Err(Error::Refused(body)) if body.place.as_deref() == Some(DISK_FAULT) => Ok(Some(body.message)),
            other => other.map(|_| None),
        }
    }

    /// Runs the peer's checks of its own machine (`GET /v1/doctor`).
    pub async fn doctor(&self) -> Result<Envelope<Doctor>, Error> {
        self.call_json(Call::get("/v1/doctor")).await
    }

    /// Returns one check for each of the peer's background workers (`GET /v1/doctor/workers`).
    pub async fn workers(&self) -> Result<Envelope<Doctor>, Error> {
        self.call_json(Call::get("/v1/doctor/workers")).await
    }

    /// Tests the task network with a probe on some machines (`POST /v1/doctor/probe`).
    pub async fn probe(&self) -> Result<Envelope<ProbeReport>, Error> {
        self.call_json(Call::bare(Method::POST, "/v1/doctor/probe")).await
    }

    /// Lists the machines (`GET /v1/machines`).
    pub async fn machines(&self) -> Result<Envelope<Machines>, Error> {
        self.call_json(Call::get("/v1/machines")).await
    }

    /// Sets the labels that have a value and removes the others (`PATCH /v1/machines/{machine}/labels`).
    pub async fn label_machine(&self, machine: &str, labels: &MachineLabels) -> Result<Envelope<MachineRow>, Error> {
        let path = format!("/v1/machines/{}/labels", escaped(machine));
        self.call_json(Call::with(Method::PATCH, path, labels)).await
    }

    /// Drains a machine, or undrains it if `on` is false (`POST /v1/machines/{machine}/drain` or `undrain`).
    pub async fn drain(&self, machine: &str, on: bool) -> Result<(), Error> {
        let verb = if on { "drain" } else { "undrain" };
        let path = format!("/v1/machines/{}/{verb}", escaped(machine));
        let _: serde_json::Value = self.call_json(Call::bare(Method::POST, path)).await?;
        Ok(())
    }

    /// Drains a machine, and returns the ID of the drain (`POST /v1/machines/{machine}/drain`). A machine of protocol 5
    /// gives none. With `force`, working tasks stop even if their replacements fail.
    pub async fn start_drain(&self, machine: &str, force: bool) -> Result<Option<String>, Error> {
        let mut query = Query::new(format!("/v1/machines/{}/drain", escaped(machine)));
        query.add("force", force.then_some("true"));
        let response: serde_json::Value = self.call_json(Call::bare(Method::POST, query.0)).await?;
        Ok(response["change"].as_str().map(String::from))
    }

    /// Describes a machine's drain, or predicts it (`GET /v1/machines/{machine}/drain`).
    pub async fn drain_report(&self, machine: &str) -> Result<Envelope<DrainReport>, Error> {
        self.call_json(Call::get(format!("/v1/machines/{}/drain", escaped(machine)))).await
    }

    /// Confirms that a machine with changed hardware replaces the original (`POST /v1/machines/{machine}/confirm`).
    /// The field `changed` of the response is false if there was nothing to confirm.
    pub async fn confirm_machine(&self, machine: &str) -> Result<serde_json::Value, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/machines/{}/confirm", escaped(machine)))).await
    }

    /// Removes a machine from the cluster (`DELETE /v1/machines/{machine}`).
    ///
    /// `force` removes it even if it is up. `last` is for a stolen key: peers ignore the machine's records with a
    /// higher sequence number.
    pub async fn remove_machine(
        &self,
        machine: &str,
        force: bool,
        last: Option<u64>,
    ) -> Result<serde_json::Value, Error> {
        let mut query = Query::new(format!("/v1/machines/{}", escaped(machine)));
        query.add("force", force.then_some("true"));
        query.add("last", last.map(|last| last.to_string()).as_deref());
        self.call_json(Call::bare(Method::DELETE, query.0)).await
    }

    /// Like [`Client::remove_machine`], but the machine's tokens that the peer knows stay valid. The field
    /// `kept_tokens` of the response lists them.
    pub async fn remove_machine_keeping_tokens(&self, machine: &str, force: bool) -> Result<serde_json::Value, Error> {
        let mut query = Query::new(format!("/v1/machines/{}", escaped(machine)));
        query.add("force", force.then_some("true"));
        query.add("keep_tokens", Some("true"));
        self.call_json(Call::bare(Method::DELETE, query.0)).await
    }

    /// Lists what [`Client::remove_machine_keeping_tokens`] affects (`GET /v1/dependents`). Fails if the cluster cannot
    /// keep the tokens.
    pub async fn dependents_keeping_tokens(&self, machine: &str, force: bool) -> Result<Envelope<Dependents>, Error> {
        let mut query = Query::new("/v1/dependents");
        query.add("kind", Some(ObjectKind::Machine.name()));
        query.add("name", Some(machine));
        query.add("force", force.then_some("true"));
        query.add("keep_tokens", Some("true"));
        self.call_json(Call::get(query.0)).await
    }

    /// Lists the users of an object (`GET /v1/dependents`). `machine` selects among volumes of one name, and `force`
    /// resolves a machine's name as a forced removal does.
    pub async fn dependents(
        &self,
        kind: ObjectKind,
        name: &str,
        machine: Option<&str>,
        force: bool,
    ) -> Result<Envelope<Dependents>, Error> {
        let mut query = Query::new("/v1/dependents");
        query.add("kind", Some(kind.name()));
        query.add("name", Some(name));
        query.add("machine", machine);
        query.add("force", force.then_some("true"));
        self.call_json(Call::get(query.0)).await
    }

    /// Releases the replacements that are held back after a mass failure (`POST /v1/machines/unfreeze`).
    pub async fn unfreeze(&self) -> Result<serde_json::Value, Error> {
        self.call_json(Call::bare(Method::POST, "/v1/machines/unfreeze")).await
    }

    /// Returns how long the cluster tolerates a silent machine (`GET /v1/tolerance`).
    pub async fn tolerance(&self) -> Result<Envelope<Tolerance>, Error> {
        self.call_json(Call::get("/v1/tolerance")).await
    }

    /// Sets how long the cluster tolerates a silent machine (`PUT /v1/tolerance`).
    pub async fn set_tolerance(&self, tolerance: Tolerance) -> Result<Envelope<Tolerance>, Error> {
        self.call_json(Call::with(Method::PUT, "/v1/tolerance", &tolerance)).await
    }

    /// Returns the moves that would even out load (`GET /v1/rebalance`). With `begin`, also starts them (`POST`).
    pub async fn rebalance(&self, begin: bool) -> Result<Envelope<Rebalance>, Error> {
        let method = if begin { Method::POST } else { Method::GET };
        self.call_json(Call::bare(method, "/v1/rebalance")).await
    }

    /// Downloads the peer's copy of the ledger (`GET /v1/ledger`).
    pub async fn ledger(&self) -> Result<Snapshot, Error> {
        let (peer, bytes) = self.fetch(Call::get("/v1/ledger")).await?;
        Snapshot::from_bytes(&bytes).map_err(|error| Error::Unreadable { peer, why: error.to_string() })
    }

    /// Creates a join token (`POST /v1/invitations`).
    pub async fn invite(&self, ttl: Duration, uses: u32) -> Result<Envelope<Invited>, Error> {
        let body = InviteBody { ttl_seconds: ttl.as_secs(), uses };
        self.call_json(Call::with(Method::POST, "/v1/invitations", &body)).await
    }
}
