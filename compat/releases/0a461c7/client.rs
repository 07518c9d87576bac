//! A program that uses every public call of `rialto-client` 0.1.0 and checks the results. Frozen: do not edit.
//!
//! Usage: `release-client healthy|degraded M1_SOCKET M2_SOCKET M1_URL M1_TOKEN IMAGE`, for a new cluster of `m1`, `m2`
//! and `m3`. `IMAGE` is an OCI archive. The part `degraded` follows `healthy`, after `m3` has lost power.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use rialto_client::{
    BadEndpoint, Client, Endpoint, Error, Hearing, Lines, Naming, Part, RunBody, Saying, Tried, Wait, new_change,
};
use rialto_protocol::api::{Answer, ErrorCode, LockLine, LockPlaceBody, LogLine, LoginBody, PullLine, TaskRow};
use rialto_protocol::model::AppSpec;
use rialto_protocol::session::{Exec, Frame, Open};

const TIMEOUT: Duration = Duration::from_secs(60);

type Outcome = Result<(), Error>;

pub fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [part, socket, m2_socket, url, token, image] = &arguments[..] else { panic!("wrong arguments: {arguments:?}") };
    let client = Client::new(vec![Endpoint::Socket(socket.into())], None);
    let m2 = Client::new(vec![m2_socket.parse().unwrap()], None);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let outcome: Outcome = runtime.block_on(async {
        if part == "degraded" {
            return degraded(&client).await;
        }
        endpoints(socket, url, token).await?;
        cluster(&client).await?;
        secrets_and_logins(&client).await?;
        apps(&client).await?;
        sessions(&client).await?;
        rollouts(&client).await?;
        runs(&client).await?;
        images(&client, &m2, std::fs::read(image).unwrap()).await?;
        volumes(&client).await?;
        locks(&client).await
    });
    outcome.unwrap();
    println!("{part}: ok");
}

/// Repeats a call until its data satisfies `is_ready`, and returns the data.
async fn poll<T: Debug>(call: impl AsyncFn() -> Result<Answer<T>, Error>, is_ready: impl Fn(&T) -> bool) -> T {
    let began = Instant::now();
    loop {
        match call().await {
            Ok(answer) if is_ready(&answer.data) => return answer.data,
            last => assert!(began.elapsed() < TIMEOUT, "timed out; the last result was {last:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Reads lines until `pick` returns a value.
async fn find<T: serde::de::DeserializeOwned, U>(lines: &mut Lines<T>, pick: impl Fn(T) -> Option<U>) -> Result<U, Error> {
    loop {
        let line = tokio::time::timeout(TIMEOUT, lines.next()).await.expect("no line arrived")?;
        if let Some(picked) = pick(line.expect("the stream ended early")) {
            return Ok(picked);
        }
    }
}

fn code<T>(result: Result<T, Error>) -> Option<ErrorCode> {
    result.err().and_then(|error| error.code())
}

fn spec(yaml: &str) -> AppSpec {
    rialto_protocol::compose::parse(yaml, "compose.yaml").unwrap().spec
}

async fn running(client: &Client, task: &str) -> Result<TaskRow, Error> {
    Ok(client.task(task, Some((Wait::Running, TIMEOUT))).await?.data)
}

async fn endpoints(socket: &str, url: &str, token: &str) -> Outcome {
    let tcp: Endpoint = url.parse().unwrap();
    assert!(matches!(&tcp, Endpoint::Tcp { host, port } if format!("http://{host}:{port}") == url));
    assert_eq!(tcp.to_string(), url);
    let BadEndpoint { text, why, .. } = "nonsense".parse::<Endpoint>().unwrap_err();
    assert!(text == "nonsense" && !why.is_empty());

    let absent: Endpoint = format!("unix:{socket}.absent").parse().unwrap();
    let Err(Error::NoPeer(tried)) = Client::new(vec![absent.clone()], None).status().await else { panic!("a peer") };
    let Tried { endpoint, why, forbidden, .. } = &tried[0];
    assert!(*endpoint == absent.to_string() && !why.is_empty() && !forbidden);

    assert_eq!(code(Client::new(vec![tcp.clone()], None).status().await), Some(ErrorCode::Unauthorized));
    let failover = Client::new(vec![absent, tcp], Some(token.into())).clone();
    assert_eq!(failover.status().await?.data.machine, "m1");
    assert_ne!(new_change(), new_change());
    Ok(())
}

async fn cluster(client: &Client) -> Outcome {
    let status = poll(async || client.status().await, |status| status.machines_alive == 3).await;
    assert_eq!((status.machine.as_str(), status.machines_known), ("m1", 3));
    assert_eq!(client.version().await?["version"], status.version);
    assert!(!client.doctor().await?.data.checks.is_empty());
    let machines = client.machines().await?;
    assert!(machines.as_of > 0 && machines.members_seen > 0);
    let this = machines.data.machines.iter().find(|machine| machine.this).unwrap();
    assert_eq!(this.name, "m1");
    let ledger = client.ledger().await?;
    assert!(ledger.peer.hex() == this.id && !ledger.records.is_empty());
    let invited = client.invite(Duration::from_secs(60), 2).await?.data;
    assert!(invited.token.starts_with("rialto1.") && invited.uses == 2);
    for (on, state) in [(true, "draining"), (false, "alive")] {
        client.drain("m2", on).await?;
        poll(async || client.machines().await, |all| all.machines.iter().any(|row| row.name == "m2" && row.state == state))
            .await;
    }
    assert_eq!(code(client.remove_machine("m2", false, None).await), Some(ErrorCode::Denied));
    assert!(!client.rebalance(false).await?.data.begun);
    assert!(client.rebalance(true).await?.data.moves.is_empty());

    let events = client.events(None).await?.data.events;
    assert!(client.events(Some(events[0].id)).await?.data.events.iter().all(|event| event.id > events[0].id));
    assert_eq!(find(&mut client.follow_events(Some(events[0].id)).await?, Some).await?.id, events[1].id);
    Ok(())
}

async fn secrets_and_logins(client: &Client) -> Outcome {
    for name in ["password", "spare"] {
        assert!(client.set_secret(name, b"swordfish").await?.data.changed);
    }
    assert_eq!(client.remove_secret("spare").await?.data.name, "spare");
    poll(async || client.secrets().await, |all| all.secrets.iter().map(|row| &row.name).eq(["password"])).await;

    let login = LoginBody { user: "ada".into(), password: "sample".into() };
    assert!(client.log_in("registry.example", &login, true).await?.data.changed);
    poll(async || client.logins().await, |all| all.logins.len() == 1).await;
    assert_eq!(client.log_out("registry.example").await?.data.registry, "registry.example");
    poll(async || client.logins().await, |all| all.logins.is_empty()).await;
    Ok(())
}

const SHOP: &str = r#"
services:
  web:
    image: host
    init: true
    command: [sh, -c, 'echo started; exec sleep infinity']
    volumes: ["files:/data"]
    secrets: [password]
  job: {image: host, restart: "no", command: "true"}
volumes: {files: }
secrets: {password: {external: true}}
"#;
/// `started` and a line break, in base64.
const STARTED: &str = "c3RhcnRlZAo=";

async fn apps(client: &Client) -> Outcome {
    let change = new_change();
    let deployed = client.deploy("shop", spec(SHOP), false, change).await?.data;
    assert!(deployed.changed && deployed.app == "shop" && deployed.generation == 1);
    client.deploy("shop", spec(SHOP), false, change).await?;
    assert_eq!(client.history("shop", false).await?.data.revisions.len(), 1);
    assert_eq!(client.app("shop").await?.data.spec.services["web"].command, spec(SHOP).services["web"].command);
    assert_eq!(client.apps().await?.data.apps[0].app, "shop");
    let Err(Error::Refused(error)) = client.app("missing").await else { panic!("an app named missing") };
    assert!(error.code == ErrorCode::NotFound && !error.message.is_empty());

    assert_eq!(client.wait("shop.web", Wait::Running, TIMEOUT).await?.data.tasks[0].task, "shop.web.1");
    assert_eq!(client.task("shop.job.1", Some((Wait::Finished, TIMEOUT))).await?.data.exit_code, Some(0));
    assert_eq!(code(client.wait("shop.web", Wait::Finished, Duration::from_millis(1)).await), Some(ErrorCode::TimedOut));
    assert_eq!(client.task("shop.web.1", None).await?.data.state, "running");
    assert_eq!(client.tasks(None, true).await?.data.tasks.len(), 2);
    assert_eq!(client.tasks(Some("shop.web.1"), false).await?.data.tasks.len(), 1);
    poll(async || client.explain("shop.web").await, |why| why.services[0].running == 1).await;
    let stats = poll(async || client.stats(Some("shop"), Some("web")).await, |all| all.stats.len() == 1).await;
    assert_eq!(stats.stats[0].task, "shop.web.1");

    let started = |line| matches!(line, LogLine::Output { data, .. } if data == STARTED).then_some(());
    find(&mut client.logs("shop.web.1", true, Part::default()).await?, started).await?;
    let mut past = client.logs("shop.web", false, Part { tail: Some(1), since: Some(1), until: None }).await?;
    find(&mut past, started).await?;
    assert!(past.next().await?.is_none());

    let events = poll(async || client.app_events("shop", None).await, |all| all.events.len() >= 2).await.events;
    let after = events[0].next.as_deref().unwrap_or(&events[0].id);
    assert!(client.app_events("shop", Some(after)).await?.data.events.iter().all(|event| event.id != events[0].id));
    assert_ne!(find(&mut client.follow_app_events("shop", Some(after)).await?, Some).await?.id, events[0].id);

    assert!(client.scale("shop", Some("job"), 2, new_change()).await?.data.changed);
    assert_eq!(client.app("shop").await?.data.spec.services["job"].replicas, 2);
    assert!(client.rollback("shop", &change.hex(), new_change()).await?.data.changed);
    assert_eq!(client.app("shop").await?.data.spec.services["job"].replicas, 1);

    // The released `rialto rollback` recognizes these summaries.
    assert!(client.dispatch("shop", "job", new_change()).await?.data.changed);
    assert!(last_summary(client, "shop").await?.starts_with("run "));
    let first = running(client, "shop.web.1").await?;
    assert_eq!(client.restart("shop.web.1").await?.data.claim, first.claim);
    let second = replacement(client, &first).await;
    assert!(client.restart_app("shop", Some("web"), new_change()).await?.data.changed);
    assert!(last_summary(client, "shop").await?.starts_with("restart"));
    replacement(client, &second).await;
    Ok(())
}

async fn last_summary(client: &Client, app: &str) -> Result<String, Error> {
    Ok(client.history(app, false).await?.data.revisions.pop().unwrap().summary)
}

/// Waits until another claim runs in the slot of `old`.
async fn replacement(client: &Client, old: &TaskRow) -> TaskRow {
    poll(async || client.task(&old.task, None).await, |new| new.state == "running" && new.claim != old.claim).await
}

/// Sends the input of a session. Returns its standard output and its exit code.
async fn finish((mut hearing, mut saying): (Hearing, Saying), input: Option<&[u8]>) -> Result<(Vec<u8>, i32), Error> {
    if let Some(input) = input {
        saying.say(&Frame::Input(input.to_vec())).await?;
        // The other end may already have finished.
        let _ = saying.say(&Frame::InputEnd).await;
    }
    let mut output = Vec::new();
    loop {
        match tokio::time::timeout(TIMEOUT, hearing.hear()).await.expect("no frame arrived")? {
            Some(Frame::Output(bytes)) => output.extend(bytes),
            Some(Frame::ErrorOutput(_)) => {}
            Some(Frame::Ended(code)) => return Ok((output, code)),
            other => panic!("unexpected frame: {other:?}"),
        }
    }
}

fn shell(script: &str, input: bool) -> Open {
    Open::Exec(Exec { command: vec!["sh".into(), "-c".into(), script.into()], input, ..Exec::default() })
}

async fn sessions(client: &Client) -> Outcome {
    let task = "shop.web.1";
    let exec = client.session(task, shell("cat >/data/file; cat /run/secrets/password; exit 3", true)).await?;
    assert_eq!(finish(exec, Some(b"payload")).await?, (b"swordfish".to_vec(), 3));
    let (archive, _) = finish(client.session(task, Open::Read { path: "/data/file".into() }).await?, None).await?;
    let write = client.session(task, Open::Write { path: "/tmp".into(), kept: false }).await?;
    assert_eq!(finish(write, Some(&archive)).await?.1, 0);
    assert_eq!(finish(client.session(task, shell("cat /tmp/file", false)).await?, None).await?.0, b"payload");
    let (backup, _) = finish(client.volume_session("shop/files", None, Open::Read { path: "/".into() }).await?, None).await?;
    assert!(backup.windows(7).any(|window| window == b"payload"));

    let echo = spec("services:\n  main: {image: host, command: head -n 1, stdin_open: true}\n");
    client.deploy("echo", echo, false, new_change()).await?;
    running(client, "echo.main.1").await?;
    let attach = client.session("echo.main.1", Open::Attach { input: true, size: None }).await?;
    assert_eq!(finish(attach, Some(b"line\n")).await?, (b"line\n".to_vec(), 0));
    assert!(client.remove("echo", new_change()).await?.data.changed);
    assert_eq!(code(client.app("echo").await), Some(ErrorCode::NotFound));
    assert_eq!(client.history("echo", true).await?.data.app, "echo");
    Ok(())
}

async fn rollouts(client: &Client) -> Outcome {
    for version in [1, 2] {
        let keys = "image: host, init: true, command: sleep infinity, deploy: {replicas: 2}, x-rialto: {canary: 1}";
        let yaml = format!("services:\n  web: {{{keys}, environment: {{VERSION: {version}}}}}\n");
        client.deploy("staged", spec(&yaml), false, new_change()).await?;
        if version == 1 {
            client.wait("staged", Wait::Running, TIMEOUT).await?;
        }
    }
    let rollouts = async || client.rollouts("staged").await;
    poll(rollouts, |all| all.rollouts.iter().any(|row| row.phase == "canary" && row.updated == 1)).await;
    assert!(client.order_rollout("staged", Some("web"), "promote", new_change()).await?.data.changed);
    assert!(last_summary(client, "staged").await?.contains(" the rollout of "));
    poll(rollouts, |all| all.rollouts.iter().any(|row| row.phase == "done" && row.updated == 2)).await;
    client.remove("staged", new_change()).await?;
    Ok(())
}

async fn runs(client: &Client) -> Outcome {
    let body = |app: &str| RunBody {
        change: new_change().hex(),
        app: app.into(),
        spec: spec("services:\n  run: {image: host, restart: 'no', command: [sh, -c, 'echo started; exit 7']}\n"),
    };
    assert_eq!(client.start(&body("first")).await?.data.app, "first");
    assert_eq!(client.wait("first", Wait::Finished, TIMEOUT).await?.data.tasks[0].exit_code, Some(7));
    let mut lines = client.run(&body("second")).await?;
    find(&mut lines, |line| matches!(line, LogLine::Output { data, .. } if data == STARTED).then_some(())).await?;
    let exit_code = find(&mut lines, |line| if let LogLine::State(row) = line { row.exit_code } else { None }).await?;
    assert_eq!(exit_code, 7);
    assert_eq!(code(client.start(&body("shop")).await), Some(ErrorCode::Conflict));
    Ok(())
}

async fn images(client: &Client, m2: &Client, archive: Vec<u8>) -> Outcome {
    let stream = || futures::stream::iter([Ok(bytes::Bytes::from(archive.clone()))]);
    let image = client.import(Naming::As("tiny"), stream()).await?.data;
    assert!(image.name == "tiny" && image.digest.starts_with("sha256:"));
    assert_eq!(client.import(Naming::OwnOr(Some("spare")), stream()).await?.data.name, "spare");
    poll(async || client.images().await, |all| all.images.len() == 2).await;
    assert_eq!(client.image("tiny").await?.data.says.entrypoint, ["/greet"]);
    poll(async || m2.images().await, |all| all.images.len() == 2).await;
    let mut progress = m2.pull("tiny").await?;
    let pulled = find(&mut progress, |line| match line {
        PullLine::Pulled(row) => Some(row),
        PullLine::Failed(error) => panic!("the pull failed: {error:?}"),
        _ => None,
    });
    assert_eq!(pulled.await?.digest, image.digest);

    let mut planned = spec("services:\n  main: {image: tiny, deploy: {replicas: 0}}\n");
    let digest = client.image_digests("greeter", planned.clone(), true).await?.data.digests.remove("main");
    assert_eq!(digest.as_ref(), Some(&image.digest));
    planned.services.get_mut("main").unwrap().image_digest = digest;
    assert!(client.deploy_as_planned("greeter", planned, new_change()).await?.data.changed);
    assert_eq!(client.app("greeter").await?.data.spec.services["main"].image_digest.as_ref(), Some(&image.digest));
    assert!(client.pulls("greeter").await?.data.pulls.is_empty());

    assert_eq!(client.remove_image("spare", false).await?.data.machines[0].images, ["spare"]);
    let freed = client.collect_images(Some(Duration::from_secs(3600))).await?.data.machines;
    assert!(freed.iter().any(|row| row.machine == "m1" && row.error.is_none() && row.images.is_empty()));
    Ok(())
}

async fn volumes(client: &Client) -> Outcome {
    assert_eq!(client.make_volume("spare", None).await?.data.machine, "m1");
    assert_eq!(client.make_volume("stranded", Some("m3")).await?.data.machine, "m3");
    poll(async || client.volumes().await, |all| all.volumes.len() == 3).await;
    assert_eq!(client.volume("spare", Some("m1")).await?.data.name, "spare");
    assert_eq!(client.remove_volume("spare", None, false).await?.data.name, "spare");
    assert_eq!(code(client.volume("spare", None).await), Some(ErrorCode::NotFound));
    Ok(())
}

async fn locks(client: &Client) -> Outcome {
    poll(async || client.locks().await, |group| group.quorum && group.voters.len() == 3).await;
    let grant = async || poll(async || client.lock_session(600).await, |_| true).await.session;
    let (first, second) = (grant().await, grant().await);
    assert_eq!(client.renew_lock_session(&first).await?.data.ttl_seconds, 600);
    let place = |session: &str| LockPlaceBody { session: session.into(), value: "sample".into(), wait_ms: None };
    let held = |line| if let LockLine::Held(place) = line { Some(place) } else { None };

    let holder = find(&mut client.wait_for_lock("nightly", &place(&first)).await?, held).await?;
    assert_eq!((&holder.session, holder.value.as_str()), (&first, "sample"));
    let mut waiter = client.wait_for_lock("nightly", &place(&second)).await?;
    find(&mut waiter, |line| matches!(line, LockLine::Waiting(1)).then_some(())).await?;
    assert_eq!(client.lock_queue("nightly").await?.data.waiting[0].session, second);
    assert_eq!(client.lock_queues().await?.data.queues[0].name, "nightly");
    let mut updates = client.follow_lock_queue("nightly").await?;
    assert_eq!(client.break_lock("nightly", holder.token).await?.data.session, first);
    assert!(find(&mut waiter, held).await?.token > holder.token);
    find(&mut updates, |queue| queue.holder.filter(|place| place.session == second)).await?;
    client.end_lock_session(&second).await?;
    assert!(client.lock_queues().await?.data.queues.is_empty());
    Ok(())
}

async fn degraded(client: &Client) -> Outcome {
    let has_m3 = async |state: &str| {
        poll(async || client.machines().await, |all| all.machines.iter().any(|row| row.name == "m3" && row.state == state))
            .await
    };
    has_m3("down").await;
    assert_eq!(code(client.drain("m3", true).await), Some(ErrorCode::Unreachable));
    assert!(client.unfreeze().await?["released"].is_u64());
    assert_eq!(client.release_volume("stranded").await?.data.machine, "m3");
    assert_eq!(client.remove_machine("m3", false, None).await?["machine"], "m3");
    has_m3("left").await;
    let epoch = client.locks().await?.data.epoch;
    client.force_new_lock_group().await?;
    poll(async || client.locks().await, |group| group.epoch > epoch && group.quorum).await;
    Ok(())
}
