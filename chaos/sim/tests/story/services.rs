//! Tests the requests that stop, start and deploy some services of an app, and the list of schedules.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::compose;
use rialto_protocol::effect::Reply;
use rialto_protocol::event::{ClientRequest, Request, ServiceAction};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::access::Scope;
use rialto_sim::test_cluster::TestCluster;

const SHOP: &str = "services:
  auto: {image: host, command: [forever], x-rialto: {autoscale: {min: 2, max: 6, scale_down_delay: 1h}}}
  cron: {image: host, command: [fail, '3'], restart: 'no', x-rialto: {schedule: '* * * * *'}}
  idle: {image: host, command: [forever], scale: 1}
  side: {image: host, command: [forever], x-rialto: {sidecar_of: web}}
  web: {image: host, command: [forever], scale: 2}
";

struct Shop {
    cluster: TestCluster,
    requests: u8,
}

impl Shop {
    fn new() -> Self {
        let mut shop = Self { cluster: TestCluster::new(1, 3), requests: 100 };
        shop.deploy(SHOP);
        shop
    }

    fn change(&mut self) -> ChangeId {
        self.requests += 1;
        ChangeId([self.requests; 16])
    }

    fn call(&mut self, request: impl FnOnce(ChangeId, String, String) -> Request) {
        let request = request(self.change(), "ada".into(), "shop".into());
        self.cluster.world.call(0, request).unwrap().unwrap();
        self.cluster.run(2_000);
    }

    fn deploy(&mut self, text: &str) {
        self.call(|change, author, app| Request::Deploy { change, author, app, spec: parse(text) });
    }

    fn scale(&mut self, service: Option<&str>, replicas: u32) {
        let service = service.map(Into::into);
        self.call(|change, author, app| Request::Scale { change, author, app, service, replicas });
    }

    /// Sends each action to the next peer. Returns whether it has changed the app.
    fn act(&mut self, action: ServiceAction) -> Result<bool, String> {
        let (change, ticket) = (self.change(), u64::from(self.requests));
        let request =
            ClientRequest::Services { scope: Scope::administrator("ada"), change, app: "shop".into(), action };
        self.cluster.world.submit(usize::from(self.requests) % 3, ticket, request);
        self.cluster.run(2_000);
        let answer = self.cluster.world.answers.iter().find(|answer| answer.ticket == ticket).expect("a reply");
        answer
            .reply
            .clone()
            .map(|reply| matches!(reply, Reply::Changed { changed: true, .. }))
            .map_err(|why| why.to_string())
    }

    fn stop(&mut self, service: Option<&str>) {
        self.act(ServiceAction::Stop { service: service.map(Into::into) }).unwrap();
    }

    fn start(&mut self, service: Option<&str>) -> Result<bool, String> {
        self.act(ServiceAction::Start { service: service.map(Into::into) })
    }

    fn spec(&self) -> AppSpec {
        self.cluster.view(0).app("shop").unwrap().spec
    }

    /// The replica counts, in the order of the file.
    fn counts(&self) -> Vec<u32> {
        self.spec().services.values().map(|service| service.replicas).collect()
    }
}

fn parse(text: &str) -> AppSpec {
    compose::parse(text, "compose.yaml").unwrap().spec
}

#[test]
fn a_start_restores_the_counts_from_before_the_stop() {
    let mut shop = Shop::new();
    shop.scale(Some("auto"), 4);
    shop.scale(Some("web"), 3);
    shop.scale(Some("idle"), 0);
    let revisions = |shop: &Shop| shop.spec().services.values().map(|service| service.revision()).collect::<Vec<_>>();
    let before = revisions(&shop);
    shop.stop(Some("web"));
    shop.stop(None);
    shop.stop(None);
    assert_eq!(shop.counts(), [0; 5]);
    assert_eq!(shop.start(None), Ok(true));
    assert_eq!((shop.counts(), revisions(&shop)), (vec![4, 1, 0, 3, 3], before));
    shop.cluster.wait("the tasks", 60_000, |cluster| cluster.running("shop") == 10);
    let history = shop.cluster.view(1).history("shop", false).unwrap().revisions;
    assert_eq!(history.last().unwrap().summary, "scale auto to 4, cron to 1, web to 3");

    assert_eq!(shop.start(None), Ok(false), "idle was scaled down, not stopped");
    assert_eq!((shop.start(Some("idle")), shop.start(Some("idle"))), (Ok(true), Ok(false)));

    // An earlier client stops with a scale to 0.
    shop.scale(None, 0);
    assert!(shop.start(Some("side")).unwrap_err().contains("start its owner web"));
    assert_eq!((shop.start(Some("web")), shop.counts()), (Ok(true), vec![0, 0, 0, 3, 3]));
    assert_eq!((shop.start(None), shop.counts()), (Ok(true), vec![4, 1, 1, 3, 3]));

    shop.deploy(&SHOP.replace("scale: 1", "scale: 0"));
    assert_eq!(shop.start(None), Ok(false));
    assert!(shop.start(Some("idle")).unwrap_err().contains("deployed with 0 replicas"));
    assert!(shop.start(Some("other")).unwrap_err().contains("service other"));
}

#[test]
fn a_schedule_shows_its_last_result_and_resumes_without_catching_up() {
    let mut shop = Shop::new();
    let row = |shop: &Shop| shop.cluster.view(2).schedules().schedules.pop().unwrap();
    shop.cluster.run(70_000);
    let last = row(&shop).last_run.unwrap();
    assert_eq!((last.succeeded, last.exit_code, last.reason.as_deref()), (false, Some(3), Some("exit code 3")));
    assert!(row(&shop).next_run > last.ended_at);

    shop.stop(Some("cron"));
    let last = row(&shop).last_run;
    shop.cluster.run(180_000);
    let stopped = row(&shop);
    assert_eq!((stopped.stopped, stopped.next_run, &stopped.last_run), (true, None, &last));
    let schedule =
        |shop: &Shop| shop.cluster.view(0).app("shop").unwrap().spec.services["cron"].schedule.clone().unwrap();
    let since = schedule(&shop).since;
    assert_eq!(shop.start(None), Ok(true));
    assert!(schedule(&shop).since >= since + 180_000);
    shop.cluster.run(70_000);
    assert!(row(&shop).last_run.unwrap().ended_at > last.unwrap().ended_at);

    shop.deploy(&SHOP.replace("[fail, '3']", "[sleep, '1']").replace("* * * * *", "0 0 29 2 *"));
    shop.call(|change, author, app| Request::Run { change, author, app, service: "cron".into() });
    shop.cluster.run(20_000);
    assert!(row(&shop).last_run.is_some_and(|run| run.succeeded && run.task.starts_with("shop.cron.r")));
}

#[test]
fn a_deploy_of_some_services_keeps_the_latest_state_of_the_others() {
    let mut shop = Shop::new();
    // The client has read the app before these changes.
    let mut spec = parse(&SHOP.replace("[forever]", "[forever, new]"));
    spec.services.remove("cron");
    shop.scale(Some("web"), 3);
    shop.stop(Some("auto"));
    let mut expected = shop.spec();
    assert_eq!(shop.act(ServiceAction::Deploy { spec, services: vec!["idle".into()] }), Ok(true));
    expected.services.get_mut("idle").unwrap().command.push("new".into());
    assert_eq!(shop.spec(), expected);
    assert_eq!((shop.start(None), shop.counts()), (Ok(true), vec![2, 1, 1, 3, 3]));
}
