//! Tests a brain through [`Brain::step`] alone, as a driver uses it. That also tests the released conversions.

mod restore_hold_tests;
mod system_task_tests;

use super::*;
use crate::base::ids::ChangeId;
use crate::effect::{BadInput, ClientReply, Effect, Output, Reply};
use crate::event::{Description, Event, Input, Request};
use crate::ledger::record::Signature;
use crate::model::{AppSpec, Executor, Resources, ServiceOptions, ServiceSpec, TaskOptions, VolumeOptions};
use crate::wire::Message;

const ME: PeerId = PeerId([1; 32]);
const BEGIN: Now = Now { ms: 1, wall: 1_750_000_000_000 };

fn config() -> Config {
    Config {
        me: ME,
        cluster: ClusterId::of_founder(&ME, &[1; 16]),
        founding: Some([1; 16]),
        chain: Vec::new(),
        seed: 1,
        minority_hold_ms: None,
        forget_after_ms: FORGET_AFTER_MS,
    }
}

/// The driver of a founder. It completes every commit at once.
struct Driver {
    brain: Brain,
    now: Now,
    outputs: Vec<Output>,
}

impl Driver {
    fn start((brain, first): (Brain, Vec<impl Into<Output>>)) -> Self {
        let mut driver = Self { brain, now: BEGIN, outputs: Vec::new() };
        driver.perform(first.into_iter().map(Into::into).collect());
        let description = Description {
            name: "m1".into(),
            addresses: Vec::new(),
            labels: BTreeMap::new(),
            capacity: Resources::of(1_000, 1 << 30),
            allows: Vec::new(),
            version: String::new(),
            executor: Executor::Null,
            network: None,
        };
        driver.ask(1, Request::Describe(description));
        driver.step(Event::TasksFound.into());
        driver
    }

    fn step(&mut self, input: Input) {
        let outputs = self.brain.step(self.now, input);
        self.perform(outputs);
    }

    fn perform(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            if let Output::Effect(Effect::Commit { commit, drafts, .. }) = output {
                self.step(Event::Committed { commit, signatures: vec![Signature([0; 64]); drafts.len()] }.into());
            } else {
                self.outputs.push(output);
            }
        }
    }

    /// Sends a request and lets ten seconds pass.
    fn ask(&mut self, id: u64, request: Request) {
        self.step(Input::Request { id, request: request.into() });
        for _ in 0..100 {
            self.now = Now { ms: self.now.ms + 100, wall: self.now.wall + 100 };
            self.step(Event::Woke.into());
        }
    }

    fn protocol(&self) -> u32 {
        self.brain.index().machines[&ME].protocol
    }
}

#[test]
fn the_constructor_decides_the_advertised_protocol() {
    assert_eq!(Driver::start(Brain::new(config(), Restored::default(), BEGIN)).protocol(), 3);
    assert_eq!(Driver::start(Brain::open(config(), Restored::default(), BEGIN)).protocol(), PROTOCOL);
    let later = Driver::start(Brain::from_store(config(), 9, Restored::default(), BEGIN));
    assert_eq!(later.protocol(), 9);
    assert_eq!(Driver::start(later.brain.open_beside(config(), Vec::new(), BEGIN)).protocol(), 9);
    assert_eq!(Driver::start(later.brain.beside(config(), Vec::new(), BEGIN)).protocol(), 3);
}

#[test]
fn wrapped_requests_and_messages_are_handled() {
    let mut driver = Driver::start(Brain::open(config(), Restored::default(), BEGIN));
    driver.step(Input::Peer { from: PeerId([2; 32]), message: Message::Unfreeze.into(), verified: true });
    let is_done =
        |output: &Output| matches!(output, Output::Reply { request: 1, reply: Ok(ClientReply::Reply(Reply::Done)) });
    let is_rejected =
        |output: &Output| matches!(output, Output::Effect(Effect::Report { what: BadInput::Unadmitted, .. }));
    assert!(driver.outputs.iter().any(is_done) && driver.outputs.iter().any(is_rejected), "{:?}", driver.outputs);
}

#[test]
fn task_options_reach_the_executor_and_service_options_restart_nothing() {
    let mut driver = Driver::start(Brain::open(config(), Restored::default(), BEGIN));
    let mut service = ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() };
    service.container.set_options(build!(TaskOptions { eager_checks: true, ..TaskOptions::default() }));
    for (id, copies) in [(2, 0), (3, 2), (4, 0)] {
        let mut options = ServiceOptions::default();
        options.set_volume("/data", build!(VolumeOptions { copies, ..VolumeOptions::default() }));
        service.set_options(options);
        let spec = AppSpec { services: [("web".into(), service.clone())].into(), single_run: false };
        driver.ask(
            id.into(),
            Request::Deploy { change: ChangeId([id; 16]), author: "ada".into(), app: "shop".into(), spec },
        );
        let stored = &driver.brain.documents().values().next().unwrap().spec.services["web"];
        assert_eq!(stored.options(), service.options());
    }
    let orders = driver.outputs.iter().filter_map(|output| match output {
        Output::Effect(Effect::Start { spec, .. }) => Some(Some(spec.container.options())),
        Output::Effect(Effect::Prepare { .. } | Effect::Stop { .. }) => Some(None),
        _ => None,
    });
    assert_eq!(orders.collect::<Vec<_>>(), [Some(service.container.options())]);
}
