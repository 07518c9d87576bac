//! The rows of the route table that concern the output of tasks.

use rialto_operations::logs::SearchLine;
use rialto_protocol::api::LogLine;

use super::route::{Route, get};
use super::table::VIEWER;
use crate::openapi::signature::Ndjson;
use crate::tasks::logs;

pub fn read() -> Route {
    get("/v1/logs/{name}", VIEWER, logs::read)
        .for_peers()
        .returns::<Ndjson<LogLine>>()
        .about("Read or follow logs. See [Runs and logs](programs/api.md#runs-and-logs).")
}

pub fn search() -> Route {
    get("/v1/logs/{name}/search", VIEWER, logs::search::search).for_peers().returns::<Ndjson<SearchLine>>().about(
        "Search the logs on all machines. It covers every attempt, and removed apps. Blank lines keep the connection \
         alive. See [Logs](apps/logs.md#searching).",
    )
}
