//! The requests of etcd's JSON gateway.

use rialto_locks_service::etcd::reencode_json;

/// Parses the input as each type of request. Encoding and parsing a valid request again must not change it.
pub fn check(bytes: &[u8]) -> bool {
    let requests = reencode_json(bytes);
    for (at, json) in requests.iter().enumerate() {
        let Some(json) = json else { continue };
        assert_eq!(reencode_json(json.as_bytes())[at].as_ref(), Some(json));
    }
    requests.iter().any(Option::is_some)
}

pub fn seeds() -> Vec<Vec<u8>> {
    let requests = [
        r#"{"key":"YQ==","range_end":"Yg","limit":"3","sort_order":"DESCEND","sortTarget":2,"keys_only":true}"#,
        r#"{"key":"YQ==","value":"-_8","lease":7,"prev_kv":true}"#,
        r#"{"compare":[{"key":"YQ==","target":"MOD","result":"LESS","mod_revision":"2"}],
            "success":[{"request_put":{"key":"YQ=="}},{"request_txn":{"failure":[{"request_range":{"key":"YQ=="}}]}}]}"#,
        r#"{"create_request":{"key":"YQ==","start_revision":1,"filters":["NOPUT"],"watch_id":"4"}}"#,
        r#"{"TTL":"5","ID":"-9223372036854775808"}"#,
        r#"{"leader":{"name":"YQ==","key":"YQ==","rev":"1","lease":"2"},"value":null}"#,
    ];
    requests.map(Vec::from).into()
}
