//! Builds an image in a task of the caller's namespace, and stores it.
//!
//! `bases` fetches the images that a Dockerfile names. `session` serves clients, and passes a build for another
//! architecture to a peer that can store it. `fitness` words what a builder lacks.

mod bases;
mod fitness;
pub mod session;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use rialto_builds::buildah::{Need, Version};
use rialto_builds::placement::{self, Search};
use rialto_builds::services::built_name;
use rialto_builds::{BuildRequest, Dockerfile};
use rialto_node_workers::Scoped;
use rialto_node_workers::builds::{Builder, base_name, main_command};
use rialto_node_workers::program::{Chunks, keep_end};
use rialto_node_workers::system_task::{new_change, new_name};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::wire::{OVER_DISK_LIMIT, PROTOCOL_V6};
use tokio::time::{Instant, timeout_at};

use crate::Shared;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{NoOptions, Options, Segment};
use crate::images::{self, ImportOptions};
use crate::machine_pools::runnable;
use bases::{Base, stored_digest};

/// The number of machines on which a build may be lost or fail to start.
const FAILURES_MAX: usize = 5;
/// How long a build waits for the machine that has its cache, and then for any machine.
const PREFERRED_WAIT: Duration = Duration::from_secs(10);
const OPEN_WAIT: Duration = Duration::from_secs(600);
/// A builder that is too old for a valid here-document is refused earlier, unless a base image's `ONBUILD` has it.
const HERE_DOCUMENT_HINT: &str = "a here-document needs a current builder, a space before `<<`, and a last line that \
                                  has only its delimiter";

/// The client or the source that has asked for a build.
pub trait Requester: Send + Sync {
    /// The archive of the contexts, from its start.
    fn context(&self) -> Chunks;
    fn started(&self, app: String) -> BoxFuture<'_, ()>;
    /// Takes a part of the output.
    fn show(&self, output: Vec<u8>) -> BoxFuture<'_, ()>;
}

/// Returns the name of the image. An error has the code `invalid` if the same build would fail again.
pub async fn build(
    api: &Shared,
    mut request: BuildRequest,
    requester: &dyn Requester,
    may_forward: bool,
) -> Result<String, Problem> {
    request.fault().map_or(Ok(()), |message| Err(Problem::invalid(message)))?;
    images::check_new_name(&built_name(&request.repository, &new_change().hex()))?;
    request.settings.builder.as_deref().map(crate::apps::validate::check_image_name).transpose()?;
    api.check_policy(&placement::task(&request, Vec::new(), Vec::new())).await.map_err(|problem| {
        let namespace = api.namespace();
        let cure = format!("a cluster administrator can run `rialto namespace update {namespace} --allow build`");
        let denied = Problem::new(ErrorCode::Denied, format!("namespace {namespace} does not allow builds")).hint(cure);
        if problem.body().code == ErrorCode::Denied { denied } else { problem }
    })?;
    let me = api.me;
    let asked = request.clone();
    let found = api.read(move |view| {
        placement::architecture(view, &asked).map(|name| (placement::storing_peer(view, me, &name), name))
    });
    let (peer, architecture) = found.await?.map_err(|message| Problem::new(ErrorCode::Unplaceable, message))?;
    if let Some(peer) = peer.filter(|peer| *peer != me && may_forward) {
        request.architectures = vec![architecture];
        // An older peer refuses these fields. It only loses the sharing between services.
        if !api.read(|view| view.all_support(PROTOCOL_V6)).await? {
            request.deploy.clear();
            request.cache.clear();
        }
        return session::forward(api, peer, &request, requester).await;
    }
    if request.deploy.is_empty() {
        request.deploy = new_change().hex();
    }
    let deadline = Instant::now() + Duration::from_millis(request.settings.deadline_ms);
    let mut dockerfile = Dockerfile::of(&request, &architecture).map_err(Problem::invalid)?;
    let fetching = timeout_at(deadline, bases::fetch(api, &request, &dockerfile, requester));
    let bases = fetching.await.map_err(|_| late(&request))??;
    let volumes = BTreeMap::from_iter(bases.iter().map(|(name, base)| (name.clone(), base.volumes.clone())));
    dockerfile.restore_volumes(&volumes);
    let local = bases.iter().map(|(name, base)| (name.clone(), base_name(&base.tag))).collect();
    let inputs = request.inputs(&architecture, &local, &request.deploy);
    let id = dockerfile.build_id(&inputs, &request.deploy);
    let image = built_name(&request.repository, &id);
    if stored_digest(api, &image).await?.is_none() {
        let copying = timeout_at(deadline, copy_from_sibling(api, request.sibling_names(&id), &image, requester));
        copying.await.map_err(|_| late(&request))??;
    }
    if stored_digest(api, &image).await?.is_none() {
        Job {
            api,
            request: &request,
            requester,
            architecture,
            bases,
            local,
            inputs,
            dockerfile,
            image: &image,
            deadline,
        }
        .run()
        .await?;
    }
    // A file that no step reads, or an unchanged download, changes the name but not the image.
    match request.current {
        Some(current) if stored_digest(api, &current).await? == stored_digest(api, &image).await? => Ok(current),
        _ => Ok(image),
    }
}

/// Stores the first of `siblings` that exists as `image`. They are builds of the same inputs for other services.
///
/// Each service needs a name of its own, by which `--no-build` and a plan recognize its earlier build.
async fn copy_from_sibling(
    api: &Shared,
    siblings: Vec<String>,
    image: &str,
    requester: &dyn Requester,
) -> Result<(), Problem> {
    for sibling in siblings {
        if stored_digest(api, &sibling).await?.is_none() {
            continue;
        }

        say(requester, format!("{image} has the same inputs as {sibling}, and is a copy of it")).await;
        let archive = images::archive::save(api.clone(), Segment(sibling), Options(NoOptions {})).await?.into_body();
        let options = ImportOptions { name: Some(image.into()), fallback: None };
        return images::import(api.clone(), Options(options), archive).await.map(drop);
    }
    Ok(())
}

fn late(request: &BuildRequest) -> Problem {
    let message = format!("it did not finish within {} s", request.settings.deadline_ms / 1000);
    Problem::invalid(message).hint("raise build.x-rialto.deadline")
}

/// The reason for a failure, from the end of the builder's output.
fn explained(end: &str, dockerfile: &str) -> Option<Problem> {
    let last = end.trim().lines().last()?.trim_start_matches("Error: ");
    // A dump of the step follows this error.
    if end.contains(", Original:") && dockerfile.contains("<<") {
        return Some(Problem::invalid("the builder has found an unknown instruction").hint(HERE_DOCUMENT_HINT));
    }
    // The builder has taken `COPY <<EOF` as the name of a file.
    if last.contains("/<<") && last.contains("no such file") {
        return Some(Problem::invalid(last).hint(HERE_DOCUMENT_HINT));
    }
    if end.contains("exited on killed") || last.ends_with("exit status 137") {
        return Some(
            Problem::invalid(last).hint("the step was killed; if it needs more memory, raise build.x-rialto.memory"),
        );
    }
    Some(Problem::invalid(last))
}

async fn say(requester: &dyn Requester, line: String) {
    requester.show((line + "\n").into_bytes()).await;
}

/// A build whose image the cluster lacks.
struct Job<'a> {
    api: &'a Shared,
    request: &'a BuildRequest,
    requester: &'a dyn Requester,
    architecture: String,
    bases: BTreeMap<String, Base>,
    /// The names of those images in the builder's store.
    local: BTreeMap<String, String>,
    inputs: String,
    dockerfile: Dockerfile,
    image: &'a str,
    deadline: Instant,
}

impl Job<'_> {
    /// Tries machines until one has built the image, or the build itself has failed.
    async fn run(&self) -> Result<(), Problem> {
        let needs = self.dockerfile.needs();
        let mut search = Search::default();
        if self.request.settings.builder.is_none() {
            search.oldest = Some(needs.iter().filter_map(Need::oldest).max().unwrap_or_default());
        }

        loop {
            let started = timeout_at(self.deadline, self.start(&mut search)).await.map_err(|_| late(self.request))?;
            let (machine, reason) = match started? {
                Ok(builder) => match self.attempt(builder, &needs, &search).await? {
                    None => return Ok(()),
                    Some(lost) => lost,
                },
                Err(failed) => failed,
            };
            let message = format!("{machine} could not build: {reason}");
            if search.failed.contains(&machine) || search.failed.len() + 1 == FAILURES_MAX {
                return Err(Problem::new(ErrorCode::Conflict, message));
            }
            say(self.requester, format!("{message}; trying again")).await;
            search.failed.push(machine);
        }
    }

    /// Fails or warns if the builder lacks something. The code is `unreachable` if another machine should try.
    async fn check(&self, found: fitness::Found<'_>, needs: &[Need], search: &Search) -> Result<(), Problem> {
        // A builder that does not say its version is trusted with nothing.
        let version = Version::parse(found.version).unwrap_or_default();
        let unmet = Vec::from_iter(needs.iter().filter(|need| !need.is_met_by(version)));
        if unmet.is_empty() {
            return Ok(());
        }

        let may_retry =
            search.failed.len() + 1 < FAILURES_MAX && !search.failed.iter().any(|name| name == found.machine);
        if may_retry && search.oldest.is_some_and(|oldest| version < oldest) {
            let asked = search.clone();
            let architecture = self.architecture.clone();
            let tried = found.machine.to_string();
            if self.api.read(move |view| asked.has_alternative(view, &architecture, &tried)).await? {
                return Err(Problem::new(ErrorCode::Unreachable, found.problem(&unmet).body().message.clone()));
            }
        }

        let required = Vec::from_iter(unmet.iter().copied().filter(|need| !need.is_optional()));
        if !required.is_empty() {
            return Err(found.problem(&required));
        }
        let warning = format!("warning: {}", sentence(&found.problem(&unmet)));
        say(self.requester, warning).await;
        Ok(())
    }

    /// The inner error has the machine on which the task has failed to start, and the reason.
    async fn start(&self, search: &mut Search) -> Result<Result<Builder, (String, String)>, Problem> {
        let scoped = Scoped::new(&self.api.context, self.api.namespace());
        loop {
            let asked = search.clone();
            let repository = self.request.cache_name().to_string();
            let architecture = self.architecture.clone();
            let constraints = self.api.read(move |view| asked.constraints(view, &repository, &architecture)).await?;
            let spec = placement::task(self.request, main_command(self.request), constraints);
            let spec = runnable(self.api, &new_name(SystemKind::Build), spec).await?;
            let why =
                match Builder::start(&scoped, spec, if search.is_open { OPEN_WAIT } else { PREFERRED_WAIT }).await? {
                    Ok(builder) => return Ok(Ok(builder)),
                    Err(why) => why,
                };
            match why.machine {
                Some(machine) => return Ok(Err((machine, why.reason))),
                None if search.is_open => {
                    return Err(Problem::new(ErrorCode::Conflict, format!("no machine has taken it: {}", why.reason)));
                }
                None => search.is_open = true,
            }
            say(self.requester, "waiting for room on a machine and in the quota; `rialto ps` shows the reason".into())
                .await;
        }
    }

    /// Returns the machine and the reason if another machine may succeed.
    async fn attempt(
        &self,
        builder: Builder,
        needs: &[Need],
        search: &Search,
    ) -> Result<Option<(String, String)>, Problem> {
        let app = builder.app();
        self.requester.started(app.into()).await;
        say(self.requester, format!("building {} on {} as {app}", self.image, builder.machine)).await;
        let result = timeout_at(self.deadline, self.build_with(&builder, needs, search)).await;
        let Err(mut problem) = result.unwrap_or_else(|_| Err(late(self.request))) else { return Ok(None) };
        builder.note(&format!("the build has failed: {}", sentence(&problem))).await;
        let Some(row) = builder.state().await? else { return Err(Problem::invalid(format!("{app} was removed"))) };
        if row.oom_killed {
            problem = Problem::invalid("it ran out of memory").hint("raise build.x-rialto.memory");
        } else if row.reason.as_deref() == Some(OVER_DISK_LIMIT) {
            problem = Problem::invalid(OVER_DISK_LIMIT).hint("remove data, or have the limit in `rialto usage` raised");
        } else if problem.body().code == ErrorCode::Unreachable || row.state != "running" {
            return Ok(Some((builder.machine, row.reason.unwrap_or_else(|| sentence(&problem)))));
        }
        let hint = problem.body().hint.clone();
        Err(problem.hint(hint.unwrap_or_else(|| format!("see `{} logs {app}`", cli_for(self.api.namespace())))))
    }

    async fn build_with(&self, builder: &Builder, needs: &[Need], search: &Search) -> Result<(), Problem> {
        let (cache, mut held) = builder.hold(self.request).await?;
        let version = cache.builder_version().to_string();
        let image = self.request.settings.builder.as_deref();
        self.check(fitness::Found { machine: &builder.machine, image, version: &version }, needs, search).await?;

        let steps = async {
            for base in self.bases.values() {
                if held.insert(base.tag.clone()) {
                    builder.add_base(&base.tag, base.archive(self.api).await?).await?;
                }
            }
            builder.add_context(self.requester.context()).await?;
            let files = builder.digests(self.dockerfile.mounted_paths()).await?;
            let dockerfile = self.dockerfile.text(&self.local, &files, &self.inputs);
            self.show(builder.build(self.request, &dockerfile).await?).await?;
            self.import(builder.export()).await
        };
        tokio::select! {
            result = steps => result,
            problem = cache.watch() => Err(problem),
        }
    }

    /// Passes the builder's output on. Its last line explains a failure.
    async fn show(&self, mut output: Chunks) -> Result<(), Problem> {
        let mut end = Vec::new();
        loop {
            match output.try_next().await {
                Ok(Some(chunk)) => {
                    keep_end(&mut end, &chunk);
                    self.requester.show(chunk).await;
                }
                Ok(None) => return Ok(()),
                Err(problem) if problem.body().code != ErrorCode::Invalid => return Err(problem),
                Err(problem) => {
                    let end = String::from_utf8_lossy(&end);
                    return Err(explained(&end, &self.request.dockerfile).unwrap_or(problem));
                }
            }
        }
    }

    async fn import(&self, archive: Chunks) -> Result<(), Problem> {
        // The import would report a lost machine as a damaged archive.
        let failure = Arc::new(OnceLock::new());
        let noted = failure.clone();
        let archive = archive.map_err(move |problem| std::io::Error::other(sentence(noted.get_or_init(|| problem))));
        let options = ImportOptions { name: Some(self.image.into()), fallback: None };
        let imported = images::import(self.api.clone(), Options(options), Body::from_stream(archive)).await;
        imported.map(drop).map_err(|problem| failure.get().cloned().unwrap_or(problem))
    }
}
