//! No method of the etcd API changes Rialto's own keys and leases.

use rialto_locks_service::reserved::LEASES;
use serde_json::json;

use crate::TestCluster;
use crate::gateway::{base64, call, nested, put, span, with};

const PERMISSION_DENIED: i32 = 7;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_can_read_but_not_change_reserved_keys_and_leases() {
    let cluster = TestCluster::new().await;
    let (server, group) = (cluster.listeners[1], cluster.wires.lock().unwrap()[&1].clone());
    // The second lease has an ID outside the reserved range, like one that release 0a461c7 granted.
    let leases = [LEASES.start + 1, 77];
    for lease in leases {
        group.grant_as(lease, 600).await.unwrap();
        group.enqueue(b"_rialto/singleton/db", lease, b"holder".to_vec()).await.unwrap();
    }
    let everything = span("\0", "\0");
    let before = call(server, "kv/range", &everything).await;
    assert_eq!(before["count"], "2");

    let key = "_rialto/singleton/db/4d";
    let leader = json!({"key": base64(key), "rev": before["kvs"][0]["create_revision"]});
    let mut requests = vec![
        ("kv/put", put(key, "x")),
        ("kv/put", put("_rialto/", "x")),
        ("kv/put", json!({"key": base64(key), "ignore_value": true})),
        ("kv/deleterange", span(key, "")),
        ("kv/deleterange", span("_rialto/singleton/", "_rialto/singleton0")),
        ("kv/deleterange", span("A", "z")),
        ("kv/deleterange", everything.clone()),
        ("kv/txn", json!({"failure": [{"request_put": put(key, "x")}]})),
        ("kv/txn", nested(json!({"request_delete_range": span("_", "\0")}), 3)),
        ("kv/txn", nested(json!({"request_put": put(key, "x")}), 10)),
        ("lease/grant", json!({"ID": LEASES.start + 2, "TTL": 5})),
        ("lock/lock", json!({"name": base64("_rialto")})),
        ("lock/unlock", json!({"key": base64(key)})),
        ("election/campaign", json!({"name": base64("_rialto/singleton/db")})),
        ("election/proclaim", json!({"leader": leader, "value": base64("x")})),
        ("election/resign", json!({"leader": leader})),
    ];
    for lease in leases {
        let attach = with(put("mine", "x"), json!({"lease": lease}));
        requests.extend([
            ("kv/txn", nested(json!({"request_put": attach}), 2)),
            ("kv/put", attach),
            ("lease/revoke", json!({"ID": lease})),
            ("kv/lease/revoke", json!({"ID": lease})),
            ("lease/keepalive", json!({"ID": lease})),
            ("lock/lock", json!({"name": base64("mine"), "lease": lease})),
            ("election/campaign", json!({"name": base64("mine"), "lease": lease})),
        ]);
    }
    for (method, request) in requests {
        let response = call(server, method, &request).await;
        let code = response.get("code").unwrap_or(&response["error"]["grpc_code"]);
        assert_eq!(*code, PERMISSION_DENIED, "{method} {request}: {response}");
    }
    if crate::has_etcdctl() {
        for command in [&["del", "--prefix", "_rialto"][..], &["put", key, "x"], &["lease", "revoke", "4d"]] {
            let output = cluster.run(2, command).await;
            assert!(String::from_utf8_lossy(&output.stderr).contains("reserved for Rialto"), "{output:?}");
        }
    }
    let after = call(server, "kv/range", &everything).await;
    assert_eq!((&after["kvs"], &after["header"]["revision"]), (&before["kvs"], &before["header"]["revision"]));

    // Neighbouring keys, and comparisons with reserved ones, are allowed.
    let fenced = json!({"compare": [{"key": base64(key), "target": "LEASE", "lease": 77}],
                        "success": [{"request_put": put("_rialto", "x")}, {"request_put": put("_rialto0", "x")}]});
    assert_eq!(call(server, "kv/txn", &fenced).await["succeeded"], true);
    for part in [span("\0", "_rialto/"), span("_rialto0", "\0")] {
        assert_eq!(call(server, "kv/deleterange", &part).await["deleted"], "1");
    }
}
