//! A blocking framework for tests. It repeats calls and resumes events at other peers, as a real one does.

use std::time::{Duration, Instant};

use rialto_chaos::netns::Machine;
use rialto_client::{Client, Endpoint, Error, EventRange, Lines};
use rialto_protocol::api::{ErrorCode, FrameworkDetail, FrameworkEvent, NamedTask, OpenFramework};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::TIMEOUT;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub struct Driver {
    pub name: &'static str,
    pub epoch: u64,
    /// Every event that was received.
    pub events: Vec<FrameworkEvent>,
    client: Client,
    stream: Option<Lines<FrameworkEvent>>,
    runtime: Runtime,
}

impl Driver {
    /// Opens a framework or takes it over. The driver talks to the first of `peers` that responds.
    pub fn open(name: &'static str, failover_seconds: u64, peers: &[&Machine]) -> Self {
        let mut driver = Self::with_epoch(name, 0, peers);
        let mut settings = OpenFramework::default();
        settings.failover_seconds = failover_seconds;
        driver.epoch = driver.call(async |client| client.open_framework(name, &settings).await).unwrap().data.epoch;
        driver
    }

    /// Continues a framework that another program has opened.
    pub fn with_epoch(name: &'static str, epoch: u64, peers: &[&Machine]) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Self { name, epoch, events: Vec::new(), client: client_of(peers), stream: None, runtime }
    }

    pub fn talk_to(&mut self, peers: &[&Machine]) {
        (self.client, self.stream) = (client_of(peers), None);
    }

    /// Repeats a call until a peer accepts or refuses it.
    pub fn call<T>(&self, call: impl AsyncFn(&Client) -> Result<T, Error>) -> Result<T, Error> {
        let began = Instant::now();
        loop {
            match self.runtime.block_on(call(&self.client)) {
                Err(error) if is_temporary(&error) && began.elapsed() < 2 * TIMEOUT => {
                    std::thread::sleep(RETRY_INTERVAL)
                }
                result => return result,
            }
        }
    }

    pub fn submit(&self, tasks: Value) {
        let tasks: Vec<NamedTask> = serde_json::from_value(tasks).unwrap();
        self.call(async |client| client.submit_tasks(self.name, self.epoch, &tasks).await).unwrap();
    }

    /// Changes a group and returns its workers.
    pub fn set_group(&self, group: &str, mut request: Value) -> Vec<String> {
        request["epoch"] = json!(self.epoch);
        let request = serde_json::from_value(request).unwrap();
        self.call(async |client| client.set_group(self.name, group, &request).await).unwrap().data.workers
    }

    pub fn list(&self) -> FrameworkDetail {
        self.call(async |client| client.framework(self.name).await).unwrap().data
    }

    /// Reads events until `find` returns a value for all that were received.
    pub fn wait<T>(&mut self, what: &str, find: impl Fn(&[FrameworkEvent]) -> Option<T>) -> T {
        let deadline = tokio::time::Instant::now() + 3 * TIMEOUT;
        loop {
            if let Some(found) = find(&self.events) {
                return found;
            }
            let mut stream = self.stream.take().unwrap_or_else(|| {
                let range = EventRange::following(self.epoch, self.events.last().map(|event| event.cursor.clone()));
                self.call(async |client| client.framework_events(self.name, &range).await).unwrap()
            });
            match self.runtime.block_on(async { tokio::time::timeout_at(deadline, stream.next()).await }) {
                Ok(Ok(Some(event))) => {
                    self.events.push(event);
                    self.stream = Some(stream);
                }
                Ok(Err(error)) if is_temporary(&error) => {}
                other => panic!("{other:?} while waiting for {what}; the events were {:#?}", self.events),
            }
        }
    }

    /// Waits for an event of a task.
    pub fn event(&mut self, id: &str, is_wanted: impl Fn(&FrameworkEvent) -> bool) -> FrameworkEvent {
        self.wait(id, |events| events.iter().find(|event| event.id == id && is_wanted(event)).cloned())
    }

    pub fn running(&mut self, id: &str) -> FrameworkEvent {
        let event = self.event(id, |event| event.finished || event.state.name() == "running");
        assert!(!event.finished, "{event:?}");
        event
    }

    pub fn end(&mut self, id: &str) -> FrameworkEvent {
        self.event(id, |event| event.finished)
    }
}

fn client_of(peers: &[&Machine]) -> Client {
    Client::new(peers.iter().map(|peer| Endpoint::Socket(peer.socket())).collect(), None)
}

fn is_temporary(error: &Error) -> bool {
    matches!(error.code(), None | Some(ErrorCode::Busy | ErrorCode::TimedOut))
}
