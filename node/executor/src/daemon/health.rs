//! Runs the health checks and pre-stop hooks of tasks.
//!
//! Each task with a check has its own job in the daemon. After a daemon restart, the check resumes from the last
//! recorded status.

use std::sync::Arc;
use std::time::Duration;

use rialto_data::api::session::{Decoder, Exec, Frame, Open};
use rialto_data::base::ids::ClaimId;
use rialto_data::model::Health;
use rialto_data::model::health::{HealthCheck, HealthTest};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_task::dir::{Image, Plan};
use rialto_node_task::freeze::was_frozen_since;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{health_tls, sessions};
use crate::daemon::supervisor::Supervisor;

const INTERVAL_MS: u64 = 30_000;
const TIMEOUT_MS: u64 = 30_000;
const RETRIES: u32 = 3;
const START_INTERVAL_MS: u64 = 5_000;
/// The shortest allowed interval or timeout.
const INTERVAL_MS_MIN: u64 = 50;
/// With eager checks, the interval while a task starts is its age divided by this number, and at least [`EAGER_MIN`].
const EAGER_CHECKS_PER_AGE: u32 = 4;
const EAGER_MIN: Duration = Duration::from_millis(5);
/// The most bytes to read while waiting for an HTTP status line.
const RESPONSE_BYTES_MAX: usize = 4096;

/// A health check with all defaults applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    test: HealthTest,
    interval: Duration,
    timeout: Duration,
    retries: u32,
    start_period: Duration,
    start_interval: Duration,
}

impl Check {
    /// Merges the service's check with the image's; the service takes precedence. Returns `None` if neither defines a
    /// test.
    pub fn of(plan: &Plan) -> Option<Self> {
        let image = match &plan.image {
            Image::Host => None,
            Image::Layers(layers) => layers.health.as_ref(),
        };
        Self::over(plan.container.health.as_ref(), image)
    }

    fn over(own: Option<&HealthCheck>, image: Option<&HealthCheck>) -> Option<Self> {
        let test = own.and_then(|own| own.test.clone()).or_else(|| image?.test.clone());
        let test = test.filter(|test| *test != HealthTest::Nothing)?;
        let time = |field: fn(&HealthCheck) -> Option<u64>, usual: u64| {
            let configured = own.and_then(field).or_else(|| field(image?));
            Duration::from_millis(configured.unwrap_or(usual))
        };
        let least = Duration::from_millis(INTERVAL_MS_MIN);
        Some(Self {
            test,
            interval: time(|check| check.interval_ms, INTERVAL_MS).max(least),
            timeout: time(|check| check.timeout_ms, TIMEOUT_MS).max(least),
            retries: own.and_then(|own| own.retries).or_else(|| image?.retries).unwrap_or(RETRIES).max(1),
            start_period: time(|check| check.start_period_ms, 0),
            start_interval: time(|check| check.start_interval_ms, START_INTERVAL_MS).max(least),
        })
        // Without a start period, failures during the first interval do not count.
        .map(|check| match check.start_period.is_zero() {
            true => {
                Self { start_period: check.interval, start_interval: check.start_interval.min(check.interval), ..check }
            }
            false => check,
        })
    }
}

/// The current health of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthStatus {
    pub health: Health,
    /// For an unhealthy task, a description of the failed check for users.
    pub ailment: Option<String>,
}

impl From<Health> for HealthStatus {
    fn from(health: Health) -> Self {
        Self { health, ailment: None }
    }
}

/// The health that results from a series of checks. It does no I/O: [`watch()`] feeds it the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HealthState {
    health: Health,
    failures: u32,
}

impl HealthState {
    fn after(self, succeeded: bool, counts: bool, retries: u32) -> Self {
        match (succeeded, self.health) {
            (true, _) => Self { health: Health::Healthy, failures: 0 },
            // Failures do not count during the start period, unless the task has already been healthy.
            (false, Health::Starting) if !counts => self,
            (false, health) => {
                let failures = self.failures.saturating_add(1);
                Self { health: if failures >= retries { Health::Unhealthy } else { health }, failures }
            }
        }
    }
}

/// Checks a task until the returned receiver is dropped. Starts from the status recorded in the task's directory.
pub fn watch(
    supervisor: &Arc<Supervisor>,
    claim: ClaimId,
    plan: Plan,
    check: Check,
    started_at: u64,
) -> watch::Receiver<HealthStatus> {
    let dir = supervisor.dir(claim);
    let before = dir.read_health().unwrap_or(Health::Starting);
    let (sender, receiver) = watch::channel(HealthStatus::from(before));
    let background = supervisor.clone();
    supervisor.job(async move {
        let mut state = HealthState { health: before, failures: 0 };
        let ran = Duration::from_millis(wall_ms().saturating_sub(started_at));
        let begun = Instant::now().checked_sub(ran).unwrap_or_else(Instant::now);
        let is_eager = plan.container.options().eager_checks;
        let hurried = |wait: Duration, health: Health| match is_eager && health == Health::Starting {
            true => eager_wait(&check, begun.elapsed(), wait),
            false => wait,
        };
        let mut next = Instant::now() + hurried(first_wait(&check, state.health), state.health);
        loop {
            tokio::select! {
                () = sleep_until(next) => {}
                () = sender.closed() => return,
            }
            let (counts, tried_at) = (begun.elapsed() >= check.start_period, std::time::Instant::now());
            let tried = tokio::select! {
                tried = try_once(&background, claim, &plan, &check) => tried,
                () = sender.closed() => return,
            };
            // A task cannot answer while it is paused for a snapshot.
            if tried.is_err() && was_frozen_since(&dir, tried_at) {
                next = Instant::now() + first_wait(&check, state.health);
                continue;
            }
            let now = state.after(tried.is_ok(), counts, check.retries);
            if now.health != state.health {
                if let Err(error) = dir.write_health(now.health) {
                    tracing::debug!(%claim, %error, "cannot record the task's health");
                }
                let ailment = tried.err().filter(|_| now.health == Health::Unhealthy);
                let _ = sender.send(HealthStatus { health: now.health, ailment });
            }
            state = now;
            let starts = state.health == Health::Starting && begun.elapsed() < check.start_period;
            next = Instant::now() + hurried(if starts { check.start_interval } else { check.interval }, state.health);
        }
    });
    receiver
}

/// Returns the delay before the first check. It is short, so that dependents need not wait a full interval.
fn first_wait(check: &Check, health: Health) -> Duration {
    const SOON: Duration = Duration::from_millis(500);
    match health {
        Health::Starting => check.start_interval.min(SOON),
        _ => check.interval.min(Duration::from_secs(1)),
    }
}

/// Shortens the wait for a starting task that requests are waiting for. Failures count after the start period, so the
/// usual interval applies from then on.
fn eager_wait(check: &Check, age: Duration, usual: Duration) -> Duration {
    let wait = (age / EAGER_CHECKS_PER_AGE).max(EAGER_MIN);
    if age < check.start_period { wait.min(usual) } else { usual }
}

/// Runs one check. The error is a message for users. It omits the command's output, because every machine receives it.
async fn try_once(supervisor: &Arc<Supervisor>, claim: ClaimId, plan: &Plan, check: &Check) -> Result<(), String> {
    let tried = async {
        match &check.test {
            HealthTest::Nothing => Ok(()),
            HealthTest::Command(words) => succeeds(supervisor, claim, words.clone()).await,
            HealthTest::Shell(line) => {
                let words = ["/bin/sh", "-c", line].map(str::to_owned).to_vec();
                succeeds(supervisor, claim, words).await
            }
            HealthTest::Tcp { port } => connect(supervisor, claim, plan, *port).await.map(drop),
            HealthTest::Http { port, path } => {
                let stream = connect(supervisor, claim, plan, *port).await?;
                get(stream, *port, path).await
            }
            HealthTest::Https { port, path } => {
                let stream = health_tls::handshake(connect(supervisor, claim, plan, *port).await?).await;
                let stream = stream.map_err(|error| format!("the TLS handshake on port {port} failed: {error}"))?;
                get(stream, *port, path).await
            }
        }
    };
    timeout(check.timeout, tried)
        .await
        .unwrap_or_else(|_| Err(format!("the check timed out after {:?}", check.timeout)))
}

async fn succeeds(supervisor: &Supervisor, claim: ClaimId, command: Vec<String>) -> Result<(), String> {
    match run(supervisor, claim, command).await? {
        0 => Ok(()),
        126 => Err("the command exited with code 126: it cannot be executed".into()),
        127 => Err("the command exited with code 127: it was not found in the image".into()),
        code => Err(format!("the command exited with code {code}")),
    }
}

/// Runs a command in the container and returns its exit code. Dropping the future closes the session, which kills the
/// command and its descendants.
pub(super) async fn run(supervisor: &Supervisor, claim: ClaimId, command: Vec<String>) -> Result<i32, String> {
    const CUT: &str = "the session closed before the command finished; the task may be exiting";
    let cut = |_| CUT.to_string();
    let mut session = sessions::enter_for_check(supervisor, claim).map_err(|error| error.to_string())?;
    let exec = Exec { command, ..Exec::default() };
    session.write_all(&Frame::Open(Open::Exec(exec)).encode()).await.map_err(cut)?;
    let (mut decoder, mut buffer) = (Decoder::default(), vec![0; 8192]);
    loop {
        let count = session.read(&mut buffer).await.map_err(cut)?;
        if count == 0 {
            return Err(CUT.into());
        }
        decoder.push(&buffer[..count]);
        while let Some(frame) = decoder.pull().map_err(|error| error.to_string())? {
            match frame {
                Frame::Ended(code) => return Ok(code),
                Frame::Failed(failed) => return Err(failed.message),
                _ => {}
            }
        }
    }
}

/// Connects to a port of the task from inside its network namespace.
async fn connect(supervisor: &Arc<Supervisor>, claim: ClaimId, plan: &Plan, own: u16) -> Result<TcpStream, String> {
    // On the host network, a port from the app file maps to a different host port.
    let port = plan.environment.get(&format!("RIALTO_PORT_{own}")).and_then(|text| text.parse().ok()).unwrap_or(own);
    let mut hosts = vec!["127.0.0.1".to_owned()];
    hosts.extend(plan.environment.get("RIALTO_ADDRESS").cloned());
    let dir = supervisor.dir(claim);
    let (send, receive) = tokio::sync::oneshot::channel();
    // Use a dedicated thread: it cannot be reused after it has changed its network namespace.
    let spawned = std::thread::Builder::new().name("health".into()).stack_size(128 << 10).spawn(move || {
        let _ = send.send(connect_inside(&dir, &hosts, port));
    });
    spawned.map_err(|error| format!("cannot start a thread for the check: {error}"))?;
    let stream = receive.await.ok().flatten().ok_or_else(|| format!("cannot connect to port {own}"))?;
    let ready = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream));
    ready.map_err(|error| error.to_string())
}

fn connect_inside(dir: &rialto_node_task::dir::TaskDir, hosts: &[String], port: u16) -> Option<std::net::TcpStream> {
    const CONNECT_MAX: Duration = Duration::from_secs(5);
    let init = dir.read_shim_info().ok()?.init?.open()?;
    nix::sched::setns(&init.0, nix::sched::CloneFlags::CLONE_NEWNET).ok()?;
    let addresses = hosts.iter().filter_map(|host| Some(std::net::SocketAddr::new(host.parse().ok()?, port)));
    addresses.into_iter().find_map(|address| std::net::TcpStream::connect_timeout(&address, CONNECT_MAX).ok())
}

/// Succeeds if a GET request for `path` returns a status from 200 to 399.
async fn get(stream: impl AsyncRead + AsyncWrite + Unpin, port: u16, path: &str) -> Result<(), String> {
    match http_status(stream, path).await {
        Some(200..400) => Ok(()),
        Some(status) => Err(format!("GET {path} on port {port} returned status {status}")),
        None => Err(format!("GET {path} on port {port} returned no valid HTTP response")),
    }
}

/// Sends a GET request for `path` and returns the response status.
async fn http_status(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> Option<u16> {
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nUser-Agent: rialto-health\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    stream.flush().await.ok()?;
    let mut response = Vec::new();
    while !response.contains(&b'\n') && response.len() < RESPONSE_BYTES_MAX {
        let mut buffer = [0; 512];
        let count = stream.read(&mut buffer).await.ok().filter(|count| *count > 0)?;
        response.extend_from_slice(&buffer[..count]);
    }
    status(&response)
}

/// Parses the status code from a line such as `HTTP/1.1 200 OK`.
fn status(response: &[u8]) -> Option<u16> {
    let line = response.split(|byte| *byte == b'\n').next()?;
    let line = std::str::from_utf8(line).ok()?.strip_prefix("HTTP/1.")?;
    line.split(' ').nth(1)?.trim().parse().ok()
}

/// Runs a service's pre-stop command for at most the grace period.
pub(super) async fn pre_stop(supervisor: &Supervisor, claim: ClaimId, command: Vec<String>, grace: Duration) {
    tokio::select! {
        done = succeeds(supervisor, claim, command) => if let Err(error) = done {
            tracing::info!(%claim, error, "the task's pre-stop command failed");
        },
        () = sleep(grace) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_settings_override_the_image() {
        let image = HealthCheck {
            test: Some(HealthTest::Shell("a".into())),
            interval_ms: Some(5_000),
            retries: Some(7),
            ..HealthCheck::default()
        };
        let own = HealthCheck { interval_ms: Some(1_000), ..HealthCheck::default() };
        let check = Check::over(Some(&own), Some(&image)).unwrap();
        assert_eq!((check.interval.as_millis(), check.retries), (1_000, 7));
        assert_eq!(check.timeout.as_millis() as u64, TIMEOUT_MS);
        let none = HealthCheck { test: Some(HealthTest::Nothing), ..HealthCheck::default() };
        assert_eq!(Check::over(Some(&none), Some(&image)), None);
        assert_eq!(Check::over(Some(&own), None), None);
    }

    #[test]
    fn unhealthy_takes_several_failures_and_healthy_one_success() {
        let start = HealthState { health: Health::Starting, failures: 0 };
        assert_eq!(start.after(false, false, 1).health, Health::Starting, "failures in the start period do not count");
        let failing = start.after(false, true, 2);
        assert_eq!(failing.health, Health::Starting);
        assert_eq!(failing.after(false, true, 2).health, Health::Unhealthy);
        let healthy = failing.after(true, true, 2);
        assert_eq!(healthy, HealthState { health: Health::Healthy, failures: 0 });
        assert_eq!(healthy.after(false, false, 2).health, Health::Healthy);
        assert_eq!(healthy.after(false, false, 2).after(false, false, 2).health, Health::Unhealthy);
    }

    #[test]
    fn eager_checks_slow_down_with_the_age_of_the_task() {
        let own = HealthCheck { test: Some(HealthTest::Tcp { port: 80 }), ..HealthCheck::default() };
        let check = Check::over(Some(&own), None).unwrap();
        let wait_ms = |age_ms| eager_wait(&check, Duration::from_millis(age_ms), check.start_interval).as_millis();
        assert_eq!([0, 100, 4_000, 29_000, 31_000].map(wait_ms), [5, 25, 1_000, 5_000, 5_000]);
    }

    #[test]
    fn the_status_is_in_the_first_line() {
        assert_eq!(status(b"HTTP/1.1 204 No Content\r\nA: b\r\n"), Some(204));
        assert_eq!(status(b"HTTP/1.0 503\r\n"), Some(503));
        for wrong in [&b"SSH-2.0\r\n"[..], b"", b"HTTP/1.1\r\n", b"\xff\xfe\n"] {
            assert_eq!(status(wrong), None);
        }
    }
}
