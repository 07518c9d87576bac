//! Checks every route for every role, namespace and transport. The expectations are written independently of the
//! route table.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::http::Request;
use axum::http::request::Builder;
use rialto_node::api::{Credential, Transport, routes};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::access::{Role, Scope};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::fixture::cluster::TestMesh;
use super::fixture::users::{Issuer, forwarded, json_of, with_token};

/// Each line has a method, a path, the least caller that may use the route, and `peer` if other peers may.
///
/// `viewer` and `deployer` need that role in the request's namespace. `user` and `admin` need no particular namespace.
const EXPECTED: &str = "
    GET    /metrics                           cluster
    GET    /v1/addresses                      cluster
    PUT    /v1/addresses/{address}            cluster
    DELETE /v1/addresses/{address}            cluster
    GET    /v1/advice                         viewer
    GET    /v1/apps                           viewer
    GET    /v1/apps/{app}                     viewer
    PUT    /v1/apps/{app}                     deployer
    DELETE /v1/apps/{app}                     deployer
    GET    /v1/apps/{app}/backups             deployer
    POST   /v1/apps/{app}/backups             deployer
    POST   /v1/apps/{app}/cancel              deployer
    POST   /v1/apps/{app}/check               deployer
    POST   /v1/apps/{app}/deploy              deployer
    GET    /v1/apps/{app}/definition          deployer
    POST   /v1/apps/{app}/drill               deployer
    GET    /v1/apps/{app}/events              viewer
    GET    /v1/apps/{app}/history             viewer
    GET    /v1/apps/{app}/history/{revision}  viewer
    POST   /v1/apps/{app}/images              deployer
    POST   /v1/apps/{app}/restart             deployer
    POST   /v1/apps/{app}/restore             deployer
    GET    /v1/apps/{app}/restore             deployer
    POST   /v1/apps/{app}/restore/cancel      deployer
    GET    /v1/apps/{app}/result              viewer
    POST   /v1/apps/{app}/retry               deployer
    POST   /v1/apps/{app}/rollback            deployer
    GET    /v1/apps/{app}/rollout             viewer
    POST   /v1/apps/{app}/rollout             deployer
    POST   /v1/apps/{app}/run                 deployer
    GET    /v1/apps/{app}/runs                viewer
    POST   /v1/apps/{app}/scale               deployer
    GET    /v1/apps/{app}/samples             viewer   peer
    GET    /v1/apps/{app}/schedules           viewer
    GET    /v1/apps/{app}/secrets             viewer
    POST   /v1/apps/{app}/start               deployer
    POST   /v1/apps/{app}/stop                deployer
    POST   /v1/apps/{app}/volumes             deployer
    GET    /v1/apps/{app}/wait                viewer
    GET    /v1/audit                          admin
    POST   /v1/audit/copies                   cluster  peer
    GET    /v1/audit/here                     admin    peer
    GET    /v1/audit/retention                admin
    PUT    /v1/audit/retention                cluster
    POST   /v1/backup                         cluster
    GET    /v1/backup/locks                   cluster  peer
    GET    /v1/backup/position                cluster  peer
    POST   /v1/backup/run                     cluster
    GET    /v1/backup/schedule                cluster
    PUT    /v1/backup/schedule                cluster  peer
    DELETE /v1/backup/schedule                cluster
    GET    /v1/backup/stored                  cluster  peer
    POST   /v1/blobs/gc                       cluster  peer
    GET    /v1/blobs/{digest}                 cluster  peer
    POST   /v1/blobs/{digest}/turn            cluster  peer
    GET    /v1/changes/{change}               viewer
    PUT    /v1/cluster/log-receivers/{name}   cluster
    DELETE /v1/cluster/log-receivers/{name}   cluster
    POST   /v1/compose/deploy                 deployer
    POST   /v1/compose/plan                   deployer
    GET    /v1/dependents                     viewer
    GET    /v1/doctor                         cluster
    GET    /v1/doctor/workers                 cluster
    POST   /v1/doctor/probe                   cluster
    POST   /v1/doctor/steps                   cluster  peer
    GET    /v1/events                         viewer
    GET    /v1/explain/{name}                 viewer   peer
    POST   /v1/files/missing                  deployer
    POST   /v1/files/{name}/copies            deployer peer
    GET    /v1/builds                         deployer peer
    GET    /v1/findings                       viewer
    GET    /v1/forecast                       user
    PUT    /v1/forecast                       cluster
    POST   /v1/foresee                        cluster
    GET    /v1/frameworks                     viewer
    GET    /v1/frameworks/{framework}         viewer
    PUT    /v1/frameworks/{framework}         deployer
    DELETE /v1/frameworks/{framework}         deployer
    POST   /v1/frameworks/{framework}/ack     deployer
    GET    /v1/frameworks/{framework}/events  viewer
    PUT    /v1/frameworks/{framework}/groups/{group} deployer
    POST   /v1/frameworks/{framework}/tasks   deployer
    DELETE /v1/frameworks/{framework}/tasks/{id} deployer
    GET    /v1/healthz                        anyone   peer
    POST   /v1/history/copies                 cluster  peer
    GET    /v1/history/hours                  user
    GET    /v1/history/hours/here             user     peer
    GET    /v1/history/runs                   viewer
    GET    /v1/history/runs/here              viewer   peer
    POST   /v1/hooks/{scope}/{name}           anyone   peer
    GET    /v1/images                         viewer
    POST   /v1/images                         deployer
    GET    /v1/images/{name}                  viewer   peer
    DELETE /v1/images/{name}                  deployer peer
    GET    /v1/images/{name}/archive          deployer
    GET    /v1/images/{name}/manifest         cluster  peer
    POST   /v1/images/{name}/pull             deployer
    GET    /v1/invitations                    cluster
    POST   /v1/invitations                    cluster
    DELETE /v1/invitations/{invitation}       cluster
    GET    /v1/ledger                         cluster
    GET    /v1/locks                          user     peer
    POST   /v1/locks/force-new-group          cluster
    GET    /v1/locks/queues                   viewer   peer
    GET    /v1/locks/queues/{name}            viewer   peer
    POST   /v1/locks/queues/{name}            deployer peer
    DELETE /v1/locks/queues/{name}            deployer peer
    POST   /v1/locks/sessions                 deployer peer
    DELETE /v1/locks/sessions/{session}       deployer peer
    POST   /v1/locks/sessions/{session}/renew deployer peer
    GET    /v1/locks/values                   viewer   peer
    GET    /v1/locks/values/{key}             viewer   peer
    POST   /v1/locks/values/{key}             deployer peer
    DELETE /v1/locks/values/{key}             deployer peer
    GET    /v1/log-receivers                  viewer   peer
    PUT    /v1/log-receivers/{name}           admin
    DELETE /v1/log-receivers/{name}           admin
    GET    /v1/logins                         viewer
    PUT    /v1/logins/{registry}              deployer
    DELETE /v1/logins/{registry}              deployer
    GET    /v1/logs/{name}                    viewer   peer
    GET    /v1/logs/{name}/search             viewer   peer
    GET    /v1/machines                       user
    POST   /v1/machines/unfreeze              cluster
    DELETE /v1/machines/{machine}             cluster
    POST   /v1/machines/{machine}/confirm     cluster  peer
    POST   /v1/machines/{machine}/declare-off cluster
    GET    /v1/machines/{machine}/drain       cluster
    POST   /v1/machines/{machine}/drain       cluster  peer
    PATCH  /v1/machines/{machine}/labels      cluster  peer
    POST   /v1/machines/{machine}/undrain     cluster  peer
    GET    /v1/machines/{machine}/usage       user     peer
    GET    /v1/namespaces                     user
    POST   /v1/namespaces                     cluster
    GET    /v1/namespaces/{name}              user
    PATCH  /v1/namespaces/{name}              cluster
    DELETE /v1/namespaces/{name}              cluster
    GET    /v1/namespaces/{name}/rights       cluster
    GET    /v1/notifications                  admin
    POST   /v1/notifications                  admin
    DELETE /v1/notifications/{name}           admin
    POST   /v1/notifications/{name}/test      admin
    GET    /v1/openapi.json                   user
    GET    /v1/output-archives/{claim}        deployer peer
    GET    /v1/outputs/{name}                 viewer   peer
    DELETE /v1/outputs/{name}                 deployer peer
    GET    /v1/overview                       user
    GET    /v1/pools                          cluster
    POST   /v1/pools                          cluster
    GET    /v1/pools/{name}                   cluster
    PUT    /v1/pools/{name}                   cluster
    DELETE /v1/pools/{name}                   cluster
    POST   /v1/pools/{name}/register          cluster  peer
    GET    /v1/prometheus/metrics             viewer
    GET    /v1/prometheus/peers               user
    GET    /v1/prometheus/tasks               viewer
    GET    /v1/pulls                          viewer   peer
    GET    /v1/rebalance                      cluster
    POST   /v1/rebalance                      cluster
    POST   /v1/registries/gate                cluster  peer
    GET    /v1/routes/settings                user
    PATCH  /v1/routes/settings                cluster
    GET    /v1/routes                         viewer
    GET    /v1/routes/traffic                 viewer   peer
    GET    /v1/routes/acme                    cluster
    PUT    /v1/routes/acme                    cluster
    DELETE /v1/routes/acme                    cluster
    GET    /v1/routes/challenges/{host}       cluster  peer
    POST   /v1/routes/renew                   deployer
    GET    /v1/routes/root                    user     peer
    POST   /v1/runs                           deployer
    GET    /v1/schedules                      viewer
    GET    /v1/secrets                        viewer
    PUT    /v1/secrets/{name}                 deployer
    DELETE /v1/secrets/{name}                 deployer
    POST   /v1/secrets/{name}/compare         deployer peer
    POST   /v1/backup-secrets/check           deployer
    POST   /v1/backup-secrets/{name}/rotate   deployer
    GET    /v1/sso                            anyone   peer
    GET    /v1/sso/begin                      anyone   peer
    POST   /v1/sso/exchange                   anyone   peer
    POST   /v1/sso/finish                     anyone   peer
    GET    /v1/sso/providers                  cluster
    POST   /v1/sso/providers                  cluster
    DELETE /v1/sso/providers/{name}           cluster
    POST   /v1/sso/providers/{name}/rules     cluster
    DELETE /v1/sso/rules/{id}                 cluster
    GET    /v1/sources                        viewer
    POST   /v1/sources                        deployer
    GET    /v1/sources/{name}                 viewer
    PUT    /v1/sources/{name}                 deployer
    DELETE /v1/sources/{name}                 deployer
    POST   /v1/sources/{name}/poll            deployer peer
    POST   /v1/sources/{name}/sync            deployer
    GET    /v1/stats                          viewer   peer
    GET    /v1/status                         user
    GET    /v1/tasks                          viewer
    GET    /v1/tasks/{task}                   viewer
    GET    /v1/tasks/{task}/attach            deployer peer
    POST   /v1/tasks/{task}/command           deployer
    GET    /v1/tasks/{task}/copy              deployer peer
    GET    /v1/tasks/{task}/exec              deployer peer
    GET    /v1/tasks/{task}/port-forward      deployer peer
    POST   /v1/tasks/{task}/restart           deployer peer
    GET    /v1/tasks/{task}/setup             viewer
    POST   /v1/tasks/{task}/terminal          deployer
    POST   /v1/terminals/input                deployer peer
    GET    /v1/tls                            anyone   peer
    GET    /v1/tokens                         admin
    POST   /v1/tokens                         admin
    DELETE /v1/tokens/{token}                 admin
    GET    /v1/tolerance                      user
    PUT    /v1/tolerance                      cluster
    GET    /v1/upgrade                        cluster  peer
    POST   /v1/upgrade                        cluster
    DELETE /v1/upgrade                        cluster
    POST   /v1/upgrade/packages               cluster
    GET    /v1/upgrade/packages/{digest}      cluster  peer
    GET    /v1/usage                          user
    GET    /v1/usage/history                  user
    POST   /v1/usage/measure                  cluster  peer
    GET    /v1/version                        user
    POST   /v1/volume-backups                 deployer peer
    GET    /v1/volume-moves                   viewer
    GET    /v1/volume-moves/{id}              viewer   peer
    DELETE /v1/volume-moves/{id}              deployer peer
    GET    /v1/volume-moves/{id}/data         cluster  peer
    GET    /v1/volumes                        viewer
    POST   /v1/volumes                        deployer peer
    GET    /v1/volumes/{name}                 viewer   peer
    DELETE /v1/volumes/{name}                 deployer peer
    GET    /v1/volumes/{name}/backups         deployer
    POST   /v1/volumes/{name}/backups         deployer peer
    GET    /v1/volumes/{name}/copy            deployer peer
    GET    /v1/volumes/{name}/dumps/{id}      deployer
    POST   /v1/volumes/{name}/move            deployer peer
    POST   /v1/volumes/{name}/promote         deployer peer
    POST   /v1/volumes/{name}/release         deployer
    GET    /v1/volumes/{name}/restore         deployer peer
    POST   /v1/volumes/{name}/scrub           deployer peer
    POST   /v1/volumes/{name}/restore         deployer peer
    GET    /v1/volumes/{name}/snapshots       viewer
    POST   /v1/volumes/{name}/snapshots       deployer peer
    GET    /v1/volumes/{name}/snapshots/{id}  deployer peer
    DELETE /v1/volumes/{name}/snapshots/{id}  deployer peer
    GET    /v1/whoami                         user
";

struct Row {
    method: &'static str,
    path: &'static str,
    least: &'static str,
    is_for_peers: bool,
}

fn rows() -> Vec<Row> {
    let row = |line: &'static str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [method, path, least] => Row { method, path, least, is_for_peers: false },
        [method, path, least, "peer"] => Row { method, path, least, is_for_peers: true },
        _ => panic!("malformed row: {line}"),
    };
    EXPECTED.trim().lines().map(row).collect()
}

impl Row {
    fn allows(&self, role: Role) -> bool {
        match self.least {
            "anyone" | "user" | "viewer" => true,
            "deployer" => role != Role::Viewer,
            "admin" => role == Role::Admin,
            "cluster" => false,
            other => panic!("unknown caller: {other}"),
        }
    }

    /// Builds a request. The unknown parameter makes most handlers reject it before they act.
    fn request(&self, namespace: Option<&str>) -> Builder {
        let path: Vec<&str> = self.path.split('/').map(|part| if part.starts_with('{') { "x" } else { part }).collect();
        let namespace = namespace.map(|name| format!("&namespace={name}")).unwrap_or_default();
        Request::builder().method(self.method).uri(format!("{}?unknown=1{namespace}", path.join("/")))
    }
}

/// Sends a request. Returns the error if it is refused, and `None` if it reaches its handler.
async fn refusal(issuer: &Issuer, request: Builder) -> Option<Value> {
    let response = issuer.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
    assert_ne!(response.status(), 405);
    if ![401, 403].contains(&response.status().as_u16()) {
        return None;
    }
    let error = json_of(response).await;
    Some(json!([error["code"], error["message"], error["hint"], error["where"]]))
}

#[test]
fn every_route_has_exactly_one_row() {
    let served: BTreeSet<String> = routes().iter().map(|(method, path)| format!("{method} {path}")).collect();
    let expected: BTreeSet<String> = rows().iter().map(|row| format!("{} {}", row.method, row.path)).collect();
    let differences: Vec<&String> = served.symmetric_difference(&expected).collect();
    assert!(differences.is_empty(), "only in the route table or only in EXPECTED: {differences:?}");
    assert_eq!(expected.len(), rows().len());
}

#[tokio::test]
async fn every_route_admits_exactly_the_expected_roles_on_every_transport() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &["own", "other"]).await;
    let mut wrong = Vec::new();
    for role in [Role::Viewer, Role::Deployer, Role::Admin] {
        let token = issuer.token(json!({"user": "ada", "role": role, "namespaces": ["own"]})).await;
        let task = Credential::of_task(Scope::new("own", "task:a.b.1", role), CancellationToken::new());
        let transports: [(&str, &dyn Fn(Builder) -> Builder); 4] = [
            ("TCP", &|request| with_token(request, Transport::Tcp, &token)),
            ("socket", &|request| with_token(request, Transport::Socket("root"), &token)),
            ("task", &|request| request.extension(Transport::Socket("root")).extension(task.clone())),
            ("mesh", &|request| forwarded(request, &token, "own").extension(Transport::Mesh(PeerId([7; 32])))),
        ];
        for row in rows().iter().filter(|row| row.least != "anyone") {
            for (transport, over) in transports {
                let case = format!("{} {} as {role} over {transport}", row.method, row.path);
                let is_allowed = row.allows(role) && (row.is_for_peers || transport != "mesh");
                for namespace in [None, Some("own")] {
                    let refused = refusal(&issuer, over(row.request(namespace))).await;
                    if refused.is_none() != is_allowed {
                        wrong.push(format!("{case} in {namespace:?}: {refused:?}"));
                    }
                }
                let mut refusals = BTreeSet::new();
                for namespace in ["other", "default", "missing"] {
                    let refused = refusal(&issuer, over(row.request(Some(namespace)))).await;
                    refusals.insert(refused.map(|error| error.to_string().replace(namespace, "NAME")));
                }
                if refusals.len() > 1 || refusals.contains(&None) {
                    wrong.push(format!("{case} in other namespaces: {refusals:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn every_route_admits_cluster_administrators_and_only_public_routes_admit_strangers() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &["other"]).await;
    let token = issuer.token(json!({"user": "grace", "cluster_admin": true})).await;
    for row in rows() {
        let case = format!("{} {}", row.method, row.path);
        for namespace in [None, Some("other")] {
            let request = with_token(row.request(namespace), Transport::Tcp, &token);
            assert_eq!(refusal(&issuer, request).await, None, "{case}");
        }
        assert_eq!(refusal(&issuer, row.request(None).extension(Transport::Socket("root"))).await, None, "{case}");
        // A peer of protocol 2 names no caller.
        let from_peer = row.request(None).extension(Transport::Mesh(PeerId([7; 32])));
        assert_eq!(refusal(&issuer, from_peer).await.is_none(), row.is_for_peers, "{case} from a peer");
        let stranger = forwarded(row.request(None), &token, "default").header("host", "localhost");
        let refused = refusal(&issuer, stranger.extension(Transport::Tcp)).await;
        assert_eq!(refused.is_none(), row.least == "anyone", "{case} without a token");
    }
}
