//! Queries about volumes and secrets: their locations, their users, and the tasks that wait for them.

use super::format::time;
use crate::api::findings::Finding;
use crate::api::{LoginRow, SecretRow, VOLUME_MISSING, VolumeRow};
use crate::base::ids::{AppId, KeyId, PeerId, VolumeId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::{resources, steward, volumes};
use crate::membership::State;
use crate::model::certificate::is_cluster_secret;
use crate::model::cluster_backup::SECRET;
use crate::model::container::unallowed;
use crate::model::namespace::{cli_for, qualify, unqualify};
use crate::model::secret::{KeyMaintenance, Sealed, Secret, registry_of};
use crate::model::{AppSpec, Executor, Machine, ServiceSpec, Volume};
use crate::view::findings::of_service;
use crate::view::{Reach, View};

/// A volume and the machine that holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeAt {
    pub volume: Volume,
    pub owner: PeerId,
    pub machine: String,
    /// Whether the machine is considered alive.
    pub reachable: bool,
    /// Whether this is the active volume of its name. Otherwise it was released or superseded.
    pub counts: bool,
}

impl VolumeAt {
    fn words(&self) -> String {
        format!("{} on {}, created {}", self.volume.id.hex(), self.machine, rfc3339(self.volume.made_at))
    }
}

/// A name does not identify exactly one volume.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoVolume {
    #[error("volume {0} not found")]
    Missing(String),
    /// Only released or superseded volumes have this name.
    #[error("volume {name} was released: {}", listed(.all))]
    GivenUp { name: String, all: Vec<VolumeAt> },
    /// The name is ambiguous.
    #[error("the volume name {name} is ambiguous: {}", listed(.all))]
    Several { name: String, all: Vec<VolumeAt> },
}

impl NoVolume {
    /// A suggested next step.
    pub fn way_out(&self) -> &'static str {
        match self {
            NoVolume::Missing(_) => "list volumes with `rialto volume ls`",
            NoVolume::GivenUp { .. } => "select its machine with --machine, or use the volume's id",
            NoVolume::Several { .. } => "use the volume's id",
        }
    }
}

/// The maximum number of volumes in an error message.
const LISTED_MAX: usize = 8;

fn listed(all: &[VolumeAt]) -> String {
    let words: Vec<String> = all.iter().take(LISTED_MAX).map(VolumeAt::words).collect();
    words.join("; ")
}

impl View<'_> {
    /// The reason why a service's tasks wait for a volume, if they do.
    pub(crate) fn waits_for_volume(&self, app: &AppId, spec: &ServiceSpec) -> Option<String> {
        self.waits_for_any(app, spec.container.mounts.names(app))
    }

    /// The reason why a task waits for one of these volumes. Each is a stored name and whether it must already exist.
    pub(crate) fn waits_for_any(&self, app: &AppId, volumes: impl Iterator<Item = (String, bool)>) -> Option<String> {
        if let Some(reason) = self.waits_for_restore(app) {
            return Some(reason);
        }
        for (stored, is_external) in volumes {
            if self.brain.state().app_holding_volume(&stored).is_some() {
                return self.volume_hold(&stored);
            }
            let (name, cli) = (unqualify(&stored).1, cli_for(&app.namespace));
            if let Some(reason) = self.in_namespace(&app.namespace).awaited_reason(name) {
                return Some(reason);
            }
            if let Some(reason) = self.transit_reason(&stored) {
                return Some(reason);
            }
            let Some((holder, volume)) = volumes::holder(&self.brain.env, &stored) else {
                if is_external {
                    return Some(format!("volume {name} does not exist; create it with `{cli} volume create {name}`"));
                }
                continue;
            };
            if let Some(reason) = self.blocked_reason(&volume.id, &stored) {
                return Some(format!("volume {name} is blocked: {reason}"));
            }
            let machine = self.brain.state().machine_name(&holder);
            if self.brain.members().state(&holder) == State::Down {
                let since = self.brain.members().since(&holder).map_or(0, |since| self.now.ms.saturating_sub(since));
                let way_out = format!(
                    "`{cli} volume restore {name} FILE` continues from a backup, and `{cli} volume release {name}` \
                     starts over with an empty volume"
                );
                return Some(format!("volume {name} is on {machine}, down for {}; {way_out}", time(since)));
            }
            if volumes::is_missing(&self.brain.env, &stored) {
                return Some(self.missing_reason(&stored, &holder));
            }
            if self.brain.index().machines.get(&holder).is_some_and(|machine| machine.draining) {
                return Some(format!("volume {name} is on {machine}, which is draining"));
            }
        }
        None
    }

    /// The first service whose bind mounts no machine allows, with an error message about all such services. `None` if
    /// there is none or no machine runs containers.
    pub fn unallowed_folder(&self, spec: &AppSpec) -> Option<(String, String)> {
        const MACHINES_MAX: usize = 8;
        let departed = &self.brain.index().departed;
        let machines: Vec<&Machine> = self
            .brain
            .index()
            .machines
            .iter()
            .filter(|(peer, machine)| {
                !departed.contains_key(*peer) && !matches!(machine.executor, Executor::None(_) | Executor::Null)
            })
            .map(|(_, machine)| &**machine)
            .collect();
        if machines.is_empty() {
            return None;
        }
        let asks = spec.services.iter().map(|(name, service)| (name, Vec::from_iter(service.container.mounts.asks())));
        let refused: Vec<(&String, Vec<String>)> = asks
            .filter(|(_, asks)| machines.iter().all(|machine| unallowed(asks, &machine.allows).is_some()))
            .collect();
        refused.first().map(|(first, asks)| {
            let mut missing = machines.iter().filter_map(|machine| unallowed(asks, &machine.allows));
            if let Some(ask) = missing.find(|ask| ask.starts_with("mount=")) {
                return (first.to_string(), format!("no machine allows the mounts of {first}, which needs {ask}"));
            }
            let says = |machine: &&Machine| {
                let shown: Vec<&str> = machine.allows.iter().filter_map(|allow| allow.strip_prefix("bind=")).collect();
                let shown = if shown.is_empty() { "no bind mounts".into() } else { shown.join(", ") };
                format!("{} allows {shown}", machine.name)
            };
            let mut said: Vec<String> = machines.iter().map(says).collect();
            said.sort();
            let more = said.len().saturating_sub(MACHINES_MAX);
            said.truncate(MACHINES_MAX);
            said.extend((more > 0).then(|| format!("and {more} more machines")));
            let wants = crate::api::listed(refused.iter().map(|(name, asks)| {
                let folders: Vec<&str> = asks.iter().map(|ask| ask.strip_prefix("bind=").unwrap_or(ask)).collect();
                format!("{name} ({})", folders.join(", "))
            }));
            (first.to_string(), format!("no machine allows the bind mounts of {wants}: {}", said.join("; ")))
        })
    }

    /// Messages about how a service's volumes restrict its placement.
    pub(crate) fn held_by_volumes(&self, app: &AppId, spec: &ServiceSpec) -> Vec<String> {
        let said = spec.container.mounts.names(app).map(|(stored, _)| {
            match (volumes::holder(&self.brain.env, &stored), unqualify(&stored).1) {
                (Some((holder, volume)), name) => self.held_by_copies(volume).unwrap_or_else(|| {
                    format!("volume {name} is on {}, so the tasks run only there", self.name_of(&holder))
                }),
                (None, name) => {
                    format!("volume {name} is created where the first task starts, and all tasks run there")
                }
            }
        });
        let own = spec.container.mounts.templates().map(|template| {
            format!("each task has its own volume {}, and runs on that volume's machine", template.of(&app.name))
        });
        said.chain(own).collect()
    }

    /// The services that wait for volumes, and the volumes whose data is missing.
    pub(crate) fn volume_findings(&self, reach: Reach) -> Vec<Finding> {
        let said = self.services_within(reach).filter_map(|(document, name)| {
            let (app, spec) = (&document.app, &document.spec.services[name]);
            let of_replica = || {
                let has_own = spec.container.mounts.has_per_replica();
                let slots = has_own.then(|| steward::shown_slots(&self.brain.env, app, document, name, spec))?;
                slots.iter().find_map(|slot| self.waits_for_own_volume(app, name, spec, slot))
            };
            let volume = self.waits_for_volume(app, spec).or_else(of_replica)?;
            self.waiting(document, name).next()?;
            let mut finding =
                of_service(Finding::TASK_BLOCKED, app, name, |service| format!("{service} is pending: {volume}"));
            finding.cause = Some((Finding::SERVICE_DOWN, finding.subject.clone()));
            finding.pending_service = Some(finding.subject.clone());
            Some(finding)
        });
        let mut all: Vec<Finding> = said.collect();
        for missing in self.missing_volumes(reach) {
            // One sentence is enough, and only that of the volume is an incident.
            let waiting =
                all.iter().position(|one| one.kind == Finding::TASK_BLOCKED && one.text.ends_with(&missing.text));
            let mut finding = missing;
            if let Some(at) = waiting {
                let blocked = all.remove(at);
                finding.text = blocked.text;
                finding.pending_service = blocked.pending_service;
            }
            all.push(finding);
        }
        all
    }

    /// Finds a volume by name or id. Without `machine`, a name selects the active volume. With `machine`, it selects
    /// the released volume on that machine, or else the active one there.
    ///
    /// # Errors
    ///
    /// Fails if no volume or several volumes match.
    pub fn volume(&self, name: &str, machine: Option<&PeerId>) -> Result<VolumeAt, NoVolume> {
        let here = |owner: &PeerId| machine.is_none_or(|machine| machine == owner);
        let all = || self.visible_volumes().filter(|(owner, _)| here(owner));
        let at = |(owner, volume): (&PeerId, &Volume)| VolumeAt {
            volume: volume.clone(),
            owner: *owner,
            machine: self.brain.state().machine_name(owner),
            reachable: self.brain.members().state(owner) <= State::Suspect,
            counts: volumes::volume_counts(&self.brain.env, owner, volume),
        };
        // An id takes precedence over a name that looks like it, because peers forward requests by id.
        let is_id = VolumeId::from_hex(name).is_some_and(|id| all().any(|(_, volume)| volume.id == id));
        let named: Vec<VolumeAt> =
            all().filter(|(_, volume)| self.local_name(&volume.name) == Some(name) && !is_id).map(at).collect();
        let (mut counting, mut given_up): (Vec<_>, Vec<_>) = named.into_iter().partition(|one| one.counts);
        let several = |all: Vec<VolumeAt>| NoVolume::Several { name: name.into(), all };
        match (machine, counting.pop(), given_up.len()) {
            (None, Some(one), _) | (Some(_), Some(one), 0) => return Ok(one),
            (Some(_), _, 1) => return given_up.pop().ok_or_else(|| NoVolume::Missing(name.into())),
            (Some(_), _, 2..) => return Err(several(given_up)),
            (None, None, 1..) => return Err(NoVolume::GivenUp { name: name.into(), all: given_up }),
            (_, None, 0) => {}
        }
        let id = VolumeId::from_hex(name).ok_or_else(|| NoVolume::Missing(name.into()))?;
        let mut of_id: Vec<VolumeAt> = all().filter(|(_, volume)| volume.id == id).map(at).collect();
        match of_id.len() {
            // Only forged records can give two volumes the same id.
            2.. => Err(several(of_id)),
            _ => of_id.pop().ok_or_else(|| NoVolume::Missing(name.into())),
        }
    }

    /// The volumes of the view's namespace. A namespace can be removed while departed machines have volumes of it, so a
    /// later one of that name sees none on departed machines. A block volume appears once, on its primary's machine.
    fn visible_volumes(&self) -> impl Iterator<Item = (&PeerId, &Volume)> {
        let is_first = self.incarnation_of(self.namespace) == 0;
        self.brain.index().volumes.iter().filter(move |(owner, volume)| {
            self.local_name(&volume.name).is_some()
                && (is_first || !self.has_departed(owner))
                && self.brain.index().volumes.is_listed(owner, volume)
        })
    }

    /// The volumes of the view's namespace, sorted by name.
    pub fn volumes(&self) -> Vec<VolumeRow> {
        let row = |(owner, volume): (&PeerId, &Volume)| {
            let counts = volumes::volume_counts(&self.brain.env, owner, volume);
            let state = match self.brain.members().state(owner) {
                State::Left => "gone",
                _ if !counts => "given up",
                State::Down => "down",
                _ if self.brain.index().volumes.missing.has(owner, &volume.id) => VOLUME_MISSING,
                State::Alive | State::Suspect => "here",
            };
            VolumeRow {
                name: unqualify(&volume.name).1.into(),
                id: volume.id.hex(),
                machine: self.brain.state().machine_name(owner),
                state: state.into(),
                made_at: rfc3339(volume.made_at),
                services: if counts { self.users_of_volume(&volume.name) } else { Vec::new() },
                bytes: None,
                files: None,
                path: None,
            }
        };
        let mut rows: Vec<VolumeRow> = self.visible_volumes().map(row).collect();
        self.mark_awaited(&mut rows);
        rows.order_by(|one, other| (&one.name, &one.machine, &one.id).cmp(&(&other.name, &other.machine, &other.id)));
        rows
    }

    /// This peer's own volumes, in all namespaces.
    pub fn own_volumes(&self) -> Vec<Volume> {
        self.brain.index().volumes.of(&self.brain.me()).cloned().collect()
    }

    /// The secrets of the view's namespace, sorted by name.
    pub fn secrets(&self) -> Vec<SecretRow> {
        let row = |secret: &Secret| {
            let name = self.local_name(&secret.name).filter(|name| registry_of(name).is_none() && *name != SECRET)?;
            Some(SecretRow { name: name.into(), set_at: rfc3339(secret.at), services: self.services_with_secret(name) })
        };
        self.brain.index().secrets.iter().filter(|secret| !is_cluster_secret(&secret.name)).filter_map(row).collect()
    }

    /// Whether a secret is set in the view's namespace.
    pub fn has_secret(&self, name: &str) -> bool {
        self.brain.index().secrets.get(&qualify(self.namespace, name)).is_some()
    }

    /// The stored names of all secrets and registry credentials, each with the time at which it was set.
    pub fn secret_versions(&self) -> Vec<(String, u64)> {
        self.brain.index().secrets.iter().map(|secret| (secret.name.clone(), secret.at)).collect()
    }

    /// The registries with stored credentials.
    pub fn logins(&self) -> Vec<LoginRow> {
        let row = |secret: &Secret| {
            let (namespace, name) = crate::model::namespace::unqualify(&secret.name);
            let registry = registry_of(name).filter(|_| namespace == self.namespace)?.to_string();
            Some(LoginRow { registry, set_at: rfc3339(secret.at) })
        };
        self.brain.index().secrets.iter().filter_map(row).collect()
    }

    fn services_with_secret(&self, name: &str) -> Vec<String> {
        use crate::model::volume::Content;
        let mut found = Vec::new();
        for (document, service) in self.services_within(Reach::Namespace) {
            let (app, spec) = (&document.app, &document.spec.services[service]);
            let is_it = |content: &Content| matches!(content, Content::Sealed(named) if named.of(&app.name) == name);
            let is_unmounted = spec.unmounted_secrets().any(|named| named.of(&app.name) == name);
            if is_unmounted || spec.container.mounts.files.iter().any(|file| is_it(&file.content)) {
                found.push(format!("{}/{service}", app.name));
            }
        }
        found
    }

    /// The encrypted secret with this stored name, and its key as encrypted for this peer.
    pub fn secret(&self, name: &str) -> Option<(Secret, Option<Sealed>)> {
        let secret = self.brain.index().secrets.get(name)?;
        Some((secret.clone(), self.sealed_key(&secret.key)))
    }

    /// A key as encrypted for this peer.
    pub fn sealed_key(&self, key: &KeyId) -> Option<Sealed> {
        self.brain.index().secrets.sealed_to(key, &self.brain.me()).cloned()
    }

    /// The key for encrypting new secrets, if one exists.
    pub fn secret_key(&self) -> Option<KeyId> {
        self.brain.state().current_key()
    }

    /// The creation time of a key, or 0 if it is new.
    pub fn secret_key_made(&self, key: &KeyId) -> u64 {
        self.brain.index().secrets.made_at(key)
    }

    /// A task of this machine that uses a volume.
    pub fn volume_user(&self, id: &VolumeId) -> Option<String> {
        self.brain.agent.user_of(id).map(|claim| self.brain.bidder().claims[&claim].claim.task.to_string())
    }

    /// The peers that a new key must be encrypted for.
    pub fn secret_readers(&self) -> Vec<PeerId> {
        self.brain.state().readers().into_iter().collect()
    }

    /// The keys that this peer must encrypt for other peers.
    pub fn secret_duty(&self) -> KeyMaintenance {
        resources::duty(&self.brain.env)
    }
}
