//! Validates templates and pins their images, as a deploy does for services.
//!
//! A framework may send one template with every task. Each call checks equal templates once, and the result of an image
//! lookup serves the calls that follow it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_protocol::api::ErrorCode;
use rialto_protocol::framework::limits::TEMPLATES_MAX;
use rialto_protocol::model::{AppSpec, PullPolicy, ServiceSpec};
use tokio::sync::OnceCell;

use crate::Shared;
use crate::apps::HOST;
use crate::apps::resolve::Lookups;
use crate::apps::validate::check_spec;
use crate::http::error::Problem;

/// The name under which the checks for apps see a template.
const SERVICE: &str = "template";
/// How long the result of an image lookup is reused.
const REUSE_TIME: Duration = Duration::from_secs(10);
/// The maximum number of remembered lookups.
const REMEMBERED_MAX: usize = 1_024;

/// A lookup of an image name. A new epoch repeats it, so a restarted framework gets an image that was just imported.
#[derive(Clone, PartialEq, Eq)]
struct Lookup {
    namespace: String,
    framework: String,
    epoch: u64,
    digest: Option<String>,
    pull: PullPolicy,
}

/// The result of a lookup. Concurrent calls wait for the same one.
struct Resolved {
    image: String,
    digest: Option<String>,
    architectures: Vec<String>,
    at: Instant,
}

type Pending = Arc<OnceCell<Resolved>>;

/// The recent lookups, by image name.
#[derive(Default)]
pub struct ResolvedImages(Mutex<BTreeMap<String, Vec<(Lookup, Pending)>>>);

impl ResolvedImages {
    fn entry(&self, image: &str, lookup: &Lookup) -> Pending {
        // An empty entry that no call holds belongs to a lookup that failed.
        let is_current = |entry: &Pending| match entry.get() {
            Some(resolved) => resolved.at.elapsed() < REUSE_TIME,
            None => Arc::strong_count(entry) > 1,
        };
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut same_image = all.get(image).into_iter().flatten();
        if let Some((_, entry)) = same_image.find(|(other, entry)| other == lookup && is_current(entry)) {
            return entry.clone();
        }
        all.retain(|_, entries| {
            entries.retain(|(_, entry)| is_current(entry));
            !entries.is_empty()
        });
        let entry = Pending::default();
        if all.values().map(Vec::len).sum::<usize>() < REMEMBERED_MAX {
            all.entry(image.into()).or_default().push((lookup.clone(), entry.clone()));
        }
        entry
    }
}

/// The templates of one call.
pub struct Templates<'a> {
    api: &'a Shared,
    framework: &'a str,
    epoch: u64,
    /// Each distinct template as it was sent, and as the brain receives it.
    prepared: Vec<(Arc<ServiceSpec>, Arc<ServiceSpec>)>,
}

impl<'a> Templates<'a> {
    pub fn new(api: &'a Shared, framework: &'a str, epoch: u64) -> Self {
        Self { api, framework, epoch, prepared: Vec::new() }
    }

    /// Validates a template and pins its image. `task` is the index of its task in a batch.
    pub async fn prepare(&mut self, template: &mut Arc<ServiceSpec>, task: Option<usize>) -> Result<(), Problem> {
        if let Some((_, prepared)) = self.prepared.iter().rfind(|(sent, _)| *sent == *template) {
            *template = prepared.clone();
            return Ok(());
        }
        if self.prepared.len() >= TEMPLATES_MAX {
            let problem = Problem::invalid(format!("the batch has more than {TEMPLATES_MAX} different templates"));
            return Err(problem.at("tasks").hint("set `command` and `environment` in the tasks, not in templates"));
        }
        let checked = self.checked(ServiceSpec::clone(template)).await;
        let prepared = Arc::new(checked.map_err(|problem| relocate(problem, task))?);
        self.prepared.push((std::mem::replace(template, prepared.clone()), prepared));
        Ok(())
    }

    async fn checked(&self, template: ServiceSpec) -> Result<ServiceSpec, Problem> {
        let has_binds = !template.container.mounts.binds.is_empty();
        let mut spec = AppSpec { services: [(SERVICE.to_owned(), template)].into(), ..AppSpec::default() };
        check_spec(&spec)?;
        if has_binds {
            self.api.check_policy(&spec).await?;
            self.api.check_bind_mounts(&spec).await?;
        }
        let mut template = spec.services.remove(SERVICE).unwrap_or_default();
        if template.image != HOST {
            let (namespace, framework) = (self.api.namespace().to_owned(), self.framework.to_owned());
            let digest = template.image_digest.clone();
            let lookup = Lookup { namespace, framework, epoch: self.epoch, digest, pull: template.pull };
            let entry = self.api.resolved_images.entry(&template.image, &lookup);
            let resolved = entry.get_or_try_init(|| self.resolve(&template)).await?;
            (template.image, template.image_digest) = (resolved.image.clone(), resolved.digest.clone());
            template.placement.image_architectures.clone_from(&resolved.architectures);
        }
        Ok(template)
    }

    /// Resolves an image name as for a new app.
    async fn resolve(&self, template: &ServiceSpec) -> Result<Resolved, Problem> {
        let spec = AppSpec { services: [(SERVICE.to_owned(), template.clone())].into(), ..AppSpec::default() };
        let (spec, _) = self.api.resolved("", spec, false, &mut Lookups::new()).await?;
        let mut spec = self.api.with_architectures("", spec).await?;
        let lost = || Problem::new(ErrorCode::Internal, "the image lookup returned no template");
        let ServiceSpec { image, image_digest, placement, .. } = spec.services.remove(SERVICE).ok_or_else(lost)?;
        let name = image.clone();
        let digest = match image_digest {
            Some(digest) => Some(digest),
            None => self.api.read(move |view| view.find_image(&name).ok()).await?,
        };
        Ok(Resolved { image, digest, architectures: placement.image_architectures, at: Instant::now() })
    }
}

/// Replaces an error's place in an app by its place in the request.
fn relocate(problem: Problem, task: Option<usize>) -> Problem {
    let place = problem.body().place.as_deref().unwrap_or_default();
    let field = place.strip_prefix("spec.services.").unwrap_or(SERVICE);
    let place = task.map_or_else(|| field.to_owned(), |index| format!("tasks[{index}].{field}"));
    problem.at(place)
}
