//! Reads the history of runs and of reserved hours.

use rialto_operations::history::{HoursReport, RunHistory, RunHistoryQuery};
use rialto_protocol::api::Envelope;

use crate::calls::Query;
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the current runs, and one page of the earlier ones (`GET /v1/history/runs`).
    pub async fn run_history(&self, query: &RunHistoryQuery) -> Result<Envelope<RunHistory>, Error> {
        let mut path = Query::new("/v1/history/runs");
        query.pairs().iter().for_each(|(name, value)| path.add(name, Some(value)));
        self.call_json(Call::get(path.0)).await
    }

    /// Returns the reserved hours from a time on, which is in ms since the Unix epoch (`GET /v1/history/hours`).
    pub async fn hours(&self, since: Option<u64>) -> Result<Envelope<HoursReport>, Error> {
        let mut path = Query::new("/v1/history/hours");
        path.add("since", since.map(|ms| ms.to_string()).as_deref());
        self.call_json(Call::get(path.0)).await
    }
}
