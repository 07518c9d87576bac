//! The framework API, `/v1/frameworks`: programs that manage their own tasks.
//!
//! `templates` validates templates and resolves their images, and `events` streams the changes of tasks. The brain
//! checks everything else.

pub mod events;
mod templates;

use axum::Json;
use rialto_protocol::api::{
    AckEvents, Envelope, ErrorCode, FrameworkDetail, FrameworkReceipt, Frameworks, OpenFramework, SubmitTasks,
};
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::framework::{Call, GroupRequest, Outcome};
use rialto_protocol::model::access::Role;
use rialto_protocol::view::new_work::Work;
use serde::Deserialize;

use crate::Shared;
use crate::apps::validate::check_app_name;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, Segments, switch};
pub use templates::ResolvedImages;
use templates::Templates;

type Receipt = Result<Json<Envelope<FrameworkReceipt>>, Problem>;

pub async fn list(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Frameworks>>, Problem> {
    api.answer(|view| {
        let mut list = Frameworks::default();
        list.frameworks = view.frameworks();
        Ok(list)
    })
    .await
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InspectOptions {
    /// Reads without keeping the framework alive.
    #[serde(default, deserialize_with = "switch")]
    passive: bool,
}

pub async fn one(
    api: Shared,
    Segment(name): Segment,
    Options(InspectOptions { passive }): Options<InspectOptions>,
) -> Result<Json<Envelope<FrameworkDetail>>, Problem> {
    check_name(&name)?;
    if !passive {
        api.keep_alive(&name).await;
    }
    api.answer(move |view| view.framework(&name).map_err(Problem::from)).await
}

pub async fn open(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<OpenFramework>,
) -> Receipt {
    check_name(&name)?;
    let failover_ms = body.failover_seconds.saturating_mul(1_000);
    let driver = api.caller.task().map(|(app, service)| (app.to_owned(), service.to_owned()));
    api.call(name, Call::Open { failover_ms, priority: body.priority, epoch: body.epoch, driver }).await
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloseOptions {
    /// Refuses the request unless this is the current epoch.
    epoch: Option<u64>,
}

pub async fn close(
    api: Shared,
    Segment(name): Segment,
    Options(CloseOptions { epoch }): Options<CloseOptions>,
) -> Receipt {
    check_name(&name)?;
    api.call(name, Call::Close { epoch }).await
}

pub async fn set_group(
    api: Shared,
    Segments(name, group): Segments,
    _: Options<NoOptions>,
    extract::Json(mut request): extract::Json<GroupRequest>,
) -> Receipt {
    check_name(&name)?;
    api.check_framework_load(&name, || Work::Workers { group: group.clone(), want: request.want }).await?;
    if let Some(template) = &mut request.template {
        Templates::new(&api, &name, request.epoch).prepare(template, None).await?;
    }
    api.call(name, Call::Group { name: group, request }).await
}

pub async fn submit(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(mut body): extract::Json<SubmitTasks>,
) -> Receipt {
    check_name(&name)?;
    let work = || Work::Tasks { ids: body.tasks.iter().map(|task| task.id.clone()).collect() };
    api.check_framework_load(&name, work).await?;

    let mut templates = Templates::new(&api, &name, body.epoch);
    for (index, task) in body.tasks.iter_mut().enumerate() {
        if let Some(template) = &mut task.template {
            templates.prepare(template, Some(index)).await?;
        }
    }
    api.call(name, Call::Submit { epoch: body.epoch, tasks: body.tasks }).await
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KillOptions {
    /// Refuses the request unless this is the current epoch.
    epoch: Option<u64>,
    /// The time between SIGTERM and SIGKILL, in seconds. The default is the template's.
    grace: Option<f64>,
}

pub async fn kill(
    api: Shared,
    Segments(name, id): Segments,
    Options(KillOptions { epoch, grace }): Options<KillOptions>,
) -> Receipt {
    check_name(&name)?;
    if grace.is_some_and(|seconds| seconds.is_nan() || seconds < 0.0) {
        return Err(Problem::invalid("`grace` must be a number of seconds, and not negative").at("grace"));
    }
    let grace_ms = grace.map(|seconds| (seconds * 1_000.0).round() as u64);
    api.call(name, Call::Kill { epoch, id, grace_ms }).await
}

pub async fn ack(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<AckEvents>,
) -> Receipt {
    check_name(&name)?;
    api.call(name, Call::Ack { epoch: body.epoch, cursor: body.cursor }).await
}

/// Frameworks and apps share their names.
fn check_name(name: &str) -> Result<(), Problem> {
    check_app_name(name).map_err(|problem| problem.at("framework"))
}

impl Shared {
    /// Sends a call to the brain and waits for its outcome.
    async fn call(&self, name: String, call: Call) -> Receipt {
        // Both reach the brain together, which saves a round trip to its thread.
        let (reply, envelope) = tokio::join!(
            self.request(Request::Framework { name, call }),
            self.answer_with(FrameworkReceipt::default())
        );
        match reply? {
            Reply::Framework(Outcome::Accepted { epoch, created, workers }) => {
                let mut envelope = envelope?;
                let receipt = &mut envelope.0.data;
                (receipt.epoch, receipt.created, receipt.workers) = (epoch, created, workers);
                Ok(envelope)
            }
            Reply::Framework(Outcome::Refused(refusal)) => Err(refusal.into()),
            other => {
                tracing::error!(?other, "unexpected reply from the brain to a framework's call");
                Err(Problem::new(ErrorCode::Internal, "unexpected internal reply to the framework's call"))
            }
        }
    }

    /// Like [`Shared::check_load`]. A refused call counts as contact, because a silent framework loses its tasks.
    async fn check_framework_load(&self, name: &str, work: impl FnOnce() -> Work) -> Result<(), Problem> {
        let checked = self.check_load(name, None, work).await;
        if checked.is_err() {
            self.keep_alive(name).await;
        }
        checked
    }

    /// Counts a read as contact with the framework. A viewer cannot be the framework, so its reads do not count.
    async fn keep_alive(&self, name: &str) {
        if self.caller.scope.role >= Role::Deployer {
            // The read itself reports a missing framework.
            let _ = self.request(Request::Framework { name: name.into(), call: Call::Touch }).await;
        }
    }
}
