//! The values of the lock store on real peers, through the Rust client and a peer that does not vote.

use rialto_chaos::netns::until;
use rialto_client::{Client, Endpoint, Error};
use rialto_protocol::api::{Envelope, ErrorCode, LockEntryBody, LockLine, LockValueBody, LockValueDeletion, Locks};

use crate::{TIMEOUT, cluster_of};

const SECRET: &str = "hunter2";

/// Acquires a free lock, and returns its fencing token.
async fn acquire(client: &Client, lock: &str) -> i64 {
    let session = client.lock_session(600).await.unwrap().data.session;
    let body = LockEntryBody { session, value: String::new(), wait_ms: Some(0) };
    match client.wait_for_lock(lock, &body).await.unwrap().next().await {
        Ok(Some(LockLine::Held(entry))) => entry.token,
        other => panic!("{other:?}"),
    }
}

fn assert_refused(error: Error, code: ErrorCode, place: &str) {
    let Error::Refused(body) = &error else { panic!("{error}") };
    assert_eq!((body.code, body.place.as_deref()), (code, Some(place)), "{error}");
}

#[test]
fn values_are_fenced_and_stay_in_their_namespace() {
    let Some(lab) = cluster_of(4, 4) else { return };
    let votes = || match lab.machine(0).api::<Envelope<Locks>>("/v1/locks") {
        Ok(locks) if locks.data.voters.len() == 3 && locks.data.quorum => Ok(locks.data.voters),
        other => Err(format!("{other:?}")),
    };
    let voters = until("three voters", TIMEOUT, votes).unwrap().0;
    let outsider = lab.machines().iter().find(|machine| !voters.iter().any(|name| name == machine.name())).unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let default = Client::new(vec![Endpoint::Socket(outsider.socket())], None);
    let team = default.clone().with_namespace("team");
    outsider.done(&["namespace", "create", "team"]).unwrap();
    for machine in lab.machines() {
        let client = Client::new(vec![Endpoint::Socket(machine.socket())], None).with_namespace("team");
        let read = || runtime.block_on(client.lock_value("a")).map_err(|error| error.to_string());
        until("a read in the namespace", TIMEOUT, read).unwrap();
    }

    runtime.block_on(async {
        let token = acquire(&team, "cron").await;
        let fenced = LockValueBody::new(SECRET).fenced("cron", token);
        let revision = team.set_lock_value("cron/tick", &fenced).await.unwrap().data.revision;
        let read = team.lock_value("cron/tick").await.unwrap().data;
        assert_eq!((read.value.as_deref(), read.revision), (Some(SECRET), revision));
        assert_eq!(team.lock_values("cron/", None).await.unwrap().data.values, [read]);

        // Neither the value nor the token counts in another namespace.
        assert_eq!(default.lock_value("cron/tick").await.unwrap().data.value, None);
        assert_refused(default.set_lock_value("a", &fenced).await.unwrap_err(), ErrorCode::Conflict, "token");

        let stale = LockValueBody::new("2").if_revision(0);
        assert_refused(team.set_lock_value("cron/tick", &stale).await.unwrap_err(), ErrorCode::Conflict, "key");
        let large = LockValueBody::new("x".repeat(70_000));
        assert_refused(team.set_lock_value("cron/tick", &large).await.unwrap_err(), ErrorCode::Invalid, "value");
        let broken = team.break_lock("_rialto/values/cron", revision).await.unwrap_err();
        assert_eq!(broken.code(), Some(ErrorCode::NotFound), "a value is no holder");

        team.break_lock("cron", token).await.unwrap();
        let successor = acquire(&team, "cron").await;
        assert_refused(team.set_lock_value("cron/tick", &fenced).await.unwrap_err(), ErrorCode::Conflict, "token");
        let deletion = LockValueDeletion::default().fenced("cron", successor).if_revision(revision);
        assert!(team.delete_lock_value("cron/tick", &deletion).await.unwrap().data.existed);
    });

    let recorded = || match outsider.api::<serde_json::Value>("/v1/audit?namespace=team") {
        Ok(log) if log.to_string().contains("locks.values.set") => Ok(log.to_string()),
        other => Err(format!("{other:?}")),
    };
    let log = until("the audit log", TIMEOUT, recorded).unwrap().0;
    assert!(!log.contains(SECRET), "{log}");
}
