//! The daemons' work on the certificates of routes, and the ACME directory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use rialto_protocol::base::ids::KeyId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::certificate::{
    AcmePolicy, CertificateChange, CertificateFacts, ChallengeType, Inquiry, Inspection, Order, OrderEnd, Question,
    authority_secret, host_secret,
};
use rialto_protocol::model::secret::Secret;
use rialto_protocol::view::View;

use super::daemons::{Daemons, performs, running};
use super::{DutyBug, IGNORED, Part, once, set_app, shares_time};
use crate::invariants::CERTIFICATES;
use crate::invariants::settles::{honest, look};
use crate::routes::routed;
use crate::{SimRng, World};

/// The URL of the directory.
pub const DIRECTORY: &str = "https://ca.example/directory";
/// The domains of the workload's hosts.
pub(super) const DOMAINS: [&str; 2] = ["example.com", "internal"];
/// How long the directory takes for an order, in ms.
const ORDER_MS: u64 = 2_000;
/// The lifetime of the workload's certificates, in ms. Many renewals fall into the faults.
const SHORT_LIFETIME_MS: u64 = 90_000;
/// How often a daemon repeats an inquiry, in ms.
const INQUIRY_MS: u64 = 5_000;
/// The most apps with routes that the workload deploys during the faults.
const APPS_MAX: usize = 4;
/// The app that is deployed after the faults.
const LAST_APP: &str = "site-last";

/// An order that a daemon has announced.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Announced {
    order: Order,
    /// The time of its next step, in ms.
    due_ms: u64,
    /// Whether the directory has it.
    is_placed: bool,
}

/// An order that has reached the directory.
#[derive(Debug)]
#[non_exhaustive]
pub struct Placed {
    pub machine: usize,
    host: String,
    at_ms: u64,
}

#[derive(Default)]
struct Daemon {
    announced: Option<Announced>,
    inspections: Option<BTreeMap<String, Inspection>>,
    inquires_at_ms: u64,
}

/// The driver of certificates.
#[derive(Default)]
#[non_exhaustive]
pub struct Certificates {
    pub placed: Vec<Placed>,
    /// The directory's response, if it issues nothing.
    pub failure: Option<OrderEnd>,
    /// What DNS gives for every host. `None` is no answer.
    pub addresses: Option<BTreeSet<IpAddr>>,
    /// The directory's renewal window for every certificate that it has issued before this wall time.
    pub advice: Option<(u64, Range<u64>)>,
    /// The wall time until which each secret of a user is valid for the host of the same name.
    pub users_expiry: u64,
    lifetime_ms: u64,
    daemons: Daemons<Daemon>,
    /// The apps that the workload has deployed, and the secrets of all authorities that were ever created.
    apps: Vec<String>,
    authorities: Vec<String>,
    /// Whether the peers know the time, and so can tell when a certificate expires.
    clocks_agree: bool,
    bug: Option<DutyBug>,
}

/// Enables ACME at a machine.
pub fn enable(world: &mut World, at: usize) {
    let policy = Some(AcmePolicy::new(DIRECTORY.into(), "ada@example.com".into(), None));
    change(world, at, CertificateChange::Set { user: "ada".into(), policy });
}

/// Has a machine replace the ordered certificates of the default namespace.
pub fn renew(world: &mut World, at: usize) {
    let Some(Ok(hosts)) = look(world, at).map(|view| view.ordered_hosts(&[])) else { return };
    change(world, at, CertificateChange::Renew { user: "ada".into(), namespace: "default".into(), hosts });
}

fn change(world: &mut World, at: usize, change: CertificateChange) {
    world.submit(at, IGNORED, ClientRequest::Certificates(change));
}

/// Stores a secret whose value is the time of its creation, or removes it.
pub fn store(world: &mut World, at: usize, name: String, is_set: bool) {
    let sealed = is_set.then(|| world.wall_ms().to_le_bytes().to_vec());
    let secret = Secret { name, at: 0, key: KeyId([1; 16]), sealed };
    world.ask(at, IGNORED, Request::Secret { secret, anew: false });
}

/// The value of such a secret.
fn issued_at(view: &View<'_>, name: &str) -> Option<u64> {
    Some(u64::from_le_bytes(view.secret(name)?.0.sealed?.try_into().ok()?))
}

fn public_host(app: &str) -> String {
    format!("{app}.example.com")
}

impl Certificates {
    /// A driver whose directory issues certificates with this lifetime in ms.
    pub fn new(lifetime_ms: u64) -> Self {
        Self { lifetime_ms, ..Self::default() }
    }

    pub(super) fn for_workload(clocks_agree: bool, bug: Option<DutyBug>) -> Self {
        Self { clocks_agree, bug, ..Self::new(SHORT_LIFETIME_MS) }
    }

    /// Lets each daemon read its certificates, and take the next step of its work.
    pub fn drive(&mut self, world: &mut World) {
        for at in running(world) {
            self.inspect(world, at);
            self.work(world, at);
        }
    }

    /// The first machine that has announced an order, with that order.
    pub fn announced(&mut self, world: &World) -> Option<(usize, Announced)> {
        running(world).into_iter().find_map(|at| Some((at, self.daemons.of(world, at).announced.clone()?)))
    }

    /// Has a daemon announce an order.
    pub fn announce(&mut self, world: &mut World, at: usize, announced: Announced) {
        let order = announced.order.clone();
        performs(world, at, CERTIFICATES, &format!("announces an order for {}", order.host));
        self.daemons.of(world, at).announced = Some(announced);
        change(world, at, CertificateChange::Begin(order.clone()));
        self.look_up(world, at, order.host);
    }

    fn look_up(&self, world: &mut World, at: usize, host: String) {
        if let Some(addresses) = self.addresses.clone() {
            change(world, at, CertificateChange::Looked { host, addresses });
        }
    }

    fn inquire(&self, world: &mut World, at: usize, Inquiry { host, question, .. }: Inquiry) {
        let Question::RenewalWindow { certificate } = question else { return self.look_up(world, at, host) };
        let issued = look(world, at).and_then(|view| issued_at(&view, &host_secret(&host)));
        if let Some((_, window)) = self.advice.clone().filter(|(before, _)| issued.is_some_and(|at| at < *before)) {
            change(world, at, CertificateChange::Advised { host, certificate, window });
        }
    }

    fn inspect(&mut self, world: &mut World, at: usize) {
        let Some(view) = look(world, at) else { return };
        let inspect = |(name, version): (String, u64)| {
            let issued = issued_at(&view, &name)?;
            let facts = match name.strip_prefix(&host_secret("")) {
                Some(host) => {
                    CertificateFacts::new(vec![host.into()], issued, issued + self.lifetime_ms, Some(DIRECTORY.into()))
                }
                None => CertificateFacts::new(vec![name.clone()], issued, self.users_expiry, None),
            };
            Some((name, (version, Ok(facts))))
        };
        let all: BTreeMap<String, Inspection> =
            view.certificate_needs().secrets.into_iter().filter_map(inspect).collect();
        if self.daemons.of(world, at).inspections.replace(all.clone()).as_ref() != Some(&all) {
            change(world, at, CertificateChange::Inspected(all));
        }
    }

    fn work(&mut self, world: &mut World, at: usize) {
        let types = [ChallengeType::Http, ChallengeType::TlsAlpn].into();
        let now = world.now_ms();
        let Some(mut work) = look(world, at).map(|view| view.certificate_work(&types)) else { return };
        if work.publishes_types {
            change(world, at, CertificateChange::CanAnswer(types));
        }
        if !work.secrets_in_use.is_empty() {
            change(world, at, CertificateChange::InUse(work.secrets_in_use));
        }
        if self.daemons.of(world, at).inquires_at_ms <= now {
            self.daemons.of(world, at).inquires_at_ms = now + INQUIRY_MS;
            work.inquiries.into_iter().for_each(|inquiry| self.inquire(world, at, inquiry));
        }
        for name in work.obsolete {
            performs(world, at, CERTIFICATES, &format!("removes {name}"));
            store(world, at, name, false);
        }
        if work.creates_authority {
            performs(world, at, CERTIFICATES, "creates an authority");
            let name = authority_secret(self.authorities.len() as u64);
            self.authorities.push(name.clone());
            store(world, at, name, true);
        }
        let announced = &mut self.daemons.of(world, at).announced;
        if announced.is_none() {
            work.running.into_iter().for_each(|host| change(world, at, CertificateChange::Interrupted { host }));
            if let Some(order) = work.orders.pop() {
                self.announce(world, at, Announced { order, due_ms: now + work.announce_ms, is_placed: false });
            }
        } else if let Some(due) = announced.take_if(|announced| announced.due_ms <= now) {
            self.advance(world, at, due);
        }
    }

    /// Ends, places or withdraws an order.
    fn advance(&mut self, world: &mut World, at: usize, Announced { order, is_placed, .. }: Announced) {
        if is_placed {
            if self.failure.is_none() && self.bug != Some(DutyBug::DropCertificates) {
                store(world, at, host_secret(&order.host), true);
            }
            let end =
                self.failure.clone().unwrap_or(OrderEnd::Issued { not_after: world.wall_ms() + self.lifetime_ms });
            change(world, at, CertificateChange::End(order, end));
        } else if look(world, at).is_some_and(|view| view.may_place(&order)) {
            performs(world, at, CERTIFICATES, &format!("places an order for {}", order.host));
            self.placed.push(Placed { machine: at, host: order.host.clone(), at_ms: world.now_ms() });
            let due_ms = world.now_ms() + ORDER_MS;
            self.daemons.of(world, at).announced = Some(Announced { order, due_ms, is_placed: true });
        } else {
            change(world, at, CertificateChange::End(order, OrderEnd::Withdrawn));
        }
    }

    /// Deploys an app with a public host. All but the first also have a private one, so the authority is created under
    /// faults.
    fn add_app(&mut self, world: &mut World, at: usize, app: String) {
        let public = public_host(&app);
        let private = format!("{app}.internal");
        let mut addresses = vec![(public.as_str(), "/")];
        if !self.apps.is_empty() {
            addresses.push((&private, "/"));
        }
        let services = [("web".into(), routed(1, 80, &addresses))].into();
        set_app(world, at, &app, Some(AppSpec { services, single_run: false }));
        self.apps.push(app);
    }
}

impl Part for Certificates {
    fn invariant(&self) -> &'static str {
        CERTIFICATES
    }

    /// The back-off after four interrupted orders.
    fn longest_delay_ms(&self) -> u64 {
        900_000
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        enable(world, at);
        self.add_app(world, at, "site-0".into());
    }

    fn step(&mut self, world: &mut World) {
        self.drive(world);
    }

    fn disturb(&mut self, world: &mut World, at: usize, rng: &mut SimRng) {
        if self.apps.len() < APPS_MAX && rng.chance(0.06) {
            self.add_app(world, at, format!("site-{}", self.apps.len()));
        }
        if rng.chance(0.02) {
            renew(world, at);
        }
        if rng.chance(0.02) {
            self.advice = Some((world.wall_ms(), 0..1));
        }
        if rng.chance(0.05) {
            self.addresses = Some([IpAddr::from([192, 0, 2, u8::from(rng.chance(0.5))])].into());
        }
    }

    /// Every peer must have a valid certificate for each public host, and one authority for the private ones.
    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        let is_valid = |issued: u64| !self.clocks_agree || world.wall_ms() < issued + self.lifetime_ms;
        for at in honest(world) {
            let Some(view) = look(world, at) else { continue };
            let secrets = view.secret_versions();
            let authorities = secrets.iter().filter(|(name, _)| self.authorities.contains(name)).count();
            for host in view.certificate_needs().hosts.keys() {
                let is_private = host.ends_with(".internal");
                if is_private && authorities != 1 {
                    return Err(format!("m{at} has {authorities} authorities for {host}"));
                }
                if !is_private && !issued_at(&view, &host_secret(host)).is_some_and(is_valid) && shares_time(world) {
                    return Err(format!("m{at} has no valid certificate for {host}: {:?}", view.route_certificates()));
                }
            }
        }
        Ok(())
    }

    fn add_work(&mut self, world: &mut World, at: usize) {
        self.add_app(world, at, LAST_APP.into());
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        if !shares_time(world) {
            return Ok(());
        }
        let host = public_host(LAST_APP);
        let times = || self.placed.iter().filter(|order| order.host == host).map(|order| order.at_ms);
        // Whatever the clocks say, a renewal waits for a quarter of the lifetime after the announcement.
        let renewal_ms = times().next().unwrap_or(0) + self.lifetime_ms / 5;
        once("a new certificate was ordered", times().filter(|ms| *ms < renewal_ms).count())
    }

    fn tear_down(&mut self, world: &mut World, at: usize) {
        self.apps.iter().for_each(|app| set_app(world, at, app, None));
    }
}
