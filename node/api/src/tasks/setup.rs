//! `GET /v1/tasks/{task}/setup`: the image, command, variables and mounts of one task.

use std::collections::BTreeMap;

use axum::Json;
use rialto_node_base::background::spawn_blocking;
use rialto_protocol::api::credentials::masked_json;
use rialto_protocol::api::{Envelope, ErrorCode};
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::access::Role;
use rialto_protocol::model::volume::Content;
use rialto_protocol::view::TaskService;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, switch};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetupOptions {
    /// Shows the values that look like credentials. For an outdated task, it needs the role `deployer`.
    #[serde(default, deserialize_with = "switch")]
    unmasked: bool,
}

/// The response of `GET /v1/tasks/{task}/setup`. It lacks the image's defaults and the variables that Rialto adds.
#[derive(Serialize, JsonSchema)]
pub struct TaskSetup {
    image: String,
    image_digest: Option<String>,
    /// Overrides the image's entrypoint.
    entrypoint: Option<Vec<String>>,
    /// Overrides the image's command unless it is empty.
    command: Vec<String>,
    user: Option<String>,
    working_dir: Option<String>,
    environment: BTreeMap<String, String>,
    mounts: Vec<TaskMount>,
    /// Whether a value that looks like a credential is masked.
    masked: bool,
}

/// One mount of a task.
#[derive(Serialize, JsonSchema)]
struct TaskMount {
    /// The path in the container.
    target: String,
    /// `volume`, `bind`, `shipped`, `filesystem`, `tmpfs`, `config` or `secret`.
    kind: String,
    /// The name of the volume or secret, or the path or device that is mounted.
    source: Option<String>,
    read_only: bool,
}

pub async fn read(
    api: Shared,
    Segment(name): Segment,
    Options(SetupOptions { unmasked }): Options<SetupOptions>,
) -> Result<Json<Envelope<TaskSetup>>, Problem> {
    let unknown = Problem::not_found(format!("the setup of task {name}")).at("task");
    let Some(task) = api.read(move |view| view.task_service(&name)).await? else { return Err(unknown) };
    // No other route shows these values to a viewer.
    let is_restricted = task.task().app.is_framework() || (unmasked && task.is_outdated());
    if is_restricted && api.caller.scope.role < Role::Deployer {
        return Err(Problem::new(ErrorCode::Denied, "only a deployer may read these values of the task"));
    }
    let permits = match task.is_outdated() {
        true => Some((api.follower()?, api.pools.histories.take(api.namespace()).await)),
        false => None,
    };
    let setup = spawn_blocking(move || {
        let _permits = permits;
        task.spec().map(|spec| describe(&task, spec))
    });
    let mut setup = setup.await.ok().flatten().ok_or(unknown)?;
    if !unmasked {
        mask(&mut setup);
    }
    api.answer_with(setup).await
}

fn describe(task: &TaskService, spec: ServiceSpec) -> TaskSetup {
    let ServiceSpec { image, image_digest, command, environment, container, .. } = spec;
    let fill = |text: &str| if container.templates { task.fill(text) } else { text.to_owned() };
    let (app, all, mut mounts) = (&task.task().app.name, &container.mounts, Vec::new());
    let mut add = |target: &str, kind: &str, source: Option<String>, read_only: bool| {
        mounts.push(TaskMount { target: target.into(), kind: kind.into(), source, read_only });
    };
    // The volume for the copy of a shipped file is part of that mount.
    for volume in all.volumes.iter().filter(|volume| all.shipped.iter().all(|shipped| shipped.path != volume.path)) {
        add(&volume.path, "volume", volume.name.as_ref().map(|name| task.fill(&name.of(app))), volume.read_only);
    }
    for bind in &all.binds {
        add(&bind.path, "bind", Some(fill(&bind.host)), bind.read_only);
    }
    for shipped in &all.shipped {
        add(&shipped.path, "shipped", Some(shipped.source.clone()), shipped.read_only);
    }
    for filesystem in &all.filesystems {
        add(&filesystem.path, "filesystem", Some(fill(&filesystem.device)), filesystem.read_only);
    }
    for tmpfs in &container.tmpfs {
        let options = all.tmpfs_options.get(&tmpfs.path);
        add(&tmpfs.path, "tmpfs", None, options.is_some_and(|options| options.iter().any(|option| option == "ro")));
    }
    for file in &all.files {
        match &file.content {
            Content::Sealed(name) => add(&file.path, "secret", Some(name.of(app)), true),
            _ => add(&file.path, "config", None, true),
        }
    }
    mounts.sort_by(|one, other| one.target.cmp(&other.target));
    let environment = environment.into_iter().map(|(name, value)| (name, fill(&value))).collect();
    let (entrypoint, user, working_dir) = (container.entrypoint, container.user, container.working_dir);
    TaskSetup { image, image_digest, entrypoint, command, user, working_dir, environment, mounts, masked: false }
}

fn mask(setup: &mut TaskSetup) {
    for (name, value) in &mut setup.environment {
        if let Value::String(shown) = masked_json(&format!("environment.{name}"), json!(value)) {
            setup.masked |= shown != *value;
            *value = shown;
        }
    }
    for words in setup.entrypoint.iter_mut().chain([&mut setup.command]) {
        if let Value::String(mask) = masked_json("command", json!(words)) {
            (*words, setup.masked) = (vec![mask], true);
        }
    }
}
