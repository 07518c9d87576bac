//! Reads the findings.

use rialto_operations::findings::FindingList;
use rialto_protocol::api::Envelope;

use crate::calls::Query;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists what is wrong or unsafe in an app, or in all that the user may see (`GET /v1/findings`).
    pub async fn findings(&self, app: Option<&str>) -> Result<Envelope<FindingList>, Error> {
        let mut query = Query::new("/v1/findings");
        query.add("app", app);
        self.call_json(Call::get(query.0)).await
    }
}
