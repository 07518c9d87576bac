//! Lets the fuzzer pass a request body to the JSON gateway's parser without a server.

use super::gateway::read;
use super::json::Json;
use super::messages::{
    CampaignRequest, LeaseGrantRequest, ProclaimRequest, PutRequest, RangeRequest, TxnRequest, WatchRequest,
};

/// Parses a body as several types of request. Returns the canonical JSON for each type that accepts it.
pub fn reencode_json(body: &[u8]) -> [Option<String>; 7] {
    fn reencode<Request: Json>(body: &[u8]) -> Option<String> {
        read::<Request>(body).ok().map(|request| request.json("the request").to_string())
    }
    [
        reencode::<RangeRequest>(body),
        reencode::<PutRequest>(body),
        reencode::<TxnRequest>(body),
        reencode::<WatchRequest>(body),
        reencode::<LeaseGrantRequest>(body),
        reencode::<CampaignRequest>(body),
        reencode::<ProclaimRequest>(body),
    ]
}
