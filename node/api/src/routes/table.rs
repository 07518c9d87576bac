//! The route table. Every route states who may call it and what it does.

use axum::Json;
use rialto_protocol::api::{
    AppEvent, AppEvents, Changed, ClusterBackupStatus, Envelope, EventRow, Events, Explanation, FrameworkEvent,
    ImageDetail, LockLine, LockQueue, LogLine, Overview, PullLine, SnapshotRow, TaskRow, TransferLine, VolumeBackups,
    VolumeMoveRow, VolumeRow,
};
use rialto_protocol::model::access::Role;
use rialto_recovery::api::RecoveryLine;

use super::route::{Section, delete, get, patch, post, put};
use crate::backup_secrets;
use crate::cluster::scheduled_backups;
use crate::http::authorize::Access;
use crate::openapi::signature::{AnyMedia, Cbor, Ndjson, OpenMetrics, PrometheusText, ServerSentEvents, Session};
use crate::{
    apps, cluster, compose, dashboard, dependents, files, frameworks, hard_limits, images, locks, namespaces, openapi,
    secrets, tasks, tokens, usage, volume_moves, volume_snapshots, volumes,
};

/// Needs no credentials.
const PUBLIC: Access = Access::Public;
/// Open to every authenticated caller. The response must reveal nothing about other namespaces.
pub(super) const ANY_USER: Access = Access::AnyNamespace(Role::Viewer);
/// Reads from the request's namespace.
pub(super) const VIEWER: Access = Access::Namespace(Role::Viewer);
/// Changes something in the request's namespace, or enters a task or a volume.
pub(super) const DEPLOYER: Access = Access::Namespace(Role::Deployer);
/// Open to the admins of any namespace. The handler must confine the request to their namespaces.
pub(super) const ANY_ADMIN: Access = Access::AnyNamespace(Role::Admin);
/// Open to cluster administrators only.
pub(super) const CLUSTER: Access = Access::Cluster;

/// The usual JSON response.
pub(super) type Reply<T> = Json<Envelope<T>>;

/// Returns all routes. Each also needs a row in the access test, `rialtod/tests/peer/api/access.rs`.
pub fn sections() -> Vec<Section> {
    vec![
        cluster_routes(),
        super::findings::section(),
        super::forecast::section(),
        super::usage::section(),
        super::history::section(),
        monitoring_routes(),
        super::notify::section(),
        machine_routes(),
        super::machine_pools::section(),
        super::upgrade::section(),
        token_routes(),
        super::audit::section(),
        super::sign_on::section(),
        namespace_routes(),
        app_routes(),
        compose_routes(),
        super::sources::section(),
        super::app_backups::section(),
        super::routing::section(),
        task_routes(),
        super::outputs::section(),
        super::forwarding::section(),
        framework_routes(),
        image_routes(),
        volume_routes(),
        file_routes(),
        secret_routes(),
        lock_routes(),
        super::lock_values::section(),
        peer_routes(),
    ]
}

fn cluster_routes() -> Section {
    let introduction = "The state of the responding peer and of the cluster.";
    let routes = vec![
        get("/v1/healthz", PUBLIC, cluster::machines::healthz).for_peers().about(
            "Check the peer's health. The status is 200 while the peer is responsive. It is 503 with the code \
             `internal` and `where: disk` while its [disk is full](clusters/operations.md#full-disk), and with `busy` \
             and `where: membership` after its [removal](clusters/operations.md#removing-a-machine).",
        ),
        get("/v1/tls", PUBLIC, cluster::tls::info).about(
            "Get the cluster's TLS root and addresses. See [The cluster's root](teams/users.md#the-clusters-root).",
        ),
        get("/v1/version", ANY_USER, cluster::machines::version).about("Get the peer's version."),
        get("/v1/openapi.json", ANY_USER, openapi::serve).about("Get the OpenAPI description of this API."),
        get("/v1/status", ANY_USER, cluster::machines::status).about(
            "Summarize the cluster. Tasks and warnings cover all namespaces for a cluster administrator, and \
             otherwise the request's.",
        ),
        get("/v1/events", VIEWER, cluster::events::list).returns::<(Reply<Events>, Ndjson<EventRow>)>().about(
            "List this peer's events in the namespace. In `default`, a cluster administrator also gets those \
             of machines and the cluster.",
        ),
        get("/v1/doctor", CLUSTER, cluster::doctor::examine).about("Run the peer's diagnostic checks."),
        get("/v1/doctor/workers", CLUSTER, cluster::workers::list)
            .about("List the peer's background workers, with the last success and error of each."),
        post("/v1/doctor/probe", CLUSTER, cluster::probe::run)
            .about("Test the task network. See [Testing the network](clusters/network.md#testing-the-network)."),
        get("/v1/rebalance", CLUSTER, cluster::rebalance::plan).about("Plan moves that even out the load."),
        post("/v1/rebalance", CLUSTER, cluster::rebalance::begin).about("Start the planned moves."),
        get("/v1/ledger", CLUSTER, apps::explain::ledger)
            .returns::<Cbor>()
            .about("Download the whole ledger. `rialto simulate` reads it."),
        post("/v1/backup", CLUSTER, cluster::backup::create).returns::<Vec<u8>>().about(
            "Take a backup. The response is the [backup file](data/back-up.md#back-up-the-cluster). Its header \
             `rialto-backup` holds JSON with `taken_at`, `apps`, `secrets`, `logins`, `lock_keys`, `volumes` and \
             `warnings`.",
        ),
        get("/v1/backup/schedule", CLUSTER, scheduled_backups::read)
            .about("Get the state of the [scheduled backup](data/back-up.md#back-up-the-cluster)."),
        put("/v1/backup/schedule", CLUSTER, scheduled_backups::set)
            .for_peers()
            .returns::<Reply<ClusterBackupStatus>>()
            .about("Schedule backups of the cluster. A machine first opens or creates the repository."),
        delete("/v1/backup/schedule", CLUSTER, scheduled_backups::remove)
            .about("End the scheduled backups. The cluster forgets the passphrase, and the repository stays."),
        post("/v1/backup/run", CLUSTER, scheduled_backups::request)
            .about("Request a scheduled backup now. It has ended once `requested` is false."),
        get("/v1/backup/stored", CLUSTER, scheduled_backups::list)
            .for_peers()
            .returns::<Reply<VolumeBackups>>()
            .about("List the scheduled backups of the cluster at their target. The list has the form of a volume's."),
        get("/v1/overview", ANY_USER, dashboard::overview::read)
            .returns::<(Reply<Overview>, Ndjson<Overview>)>()
            .about(
                "Get or follow all machines with their tasks. Without `namespace`, it covers all of the caller's. A \
             stream sends a line at least every few seconds.",
            ),
        post("/v1/foresee", CLUSTER, dashboard::foresee::run)
            .about("Predict the effect of losing or adding machines. See [What if](start/dashboard.md#what-if)."),
        get("/v1/dependents", VIEWER, dependents::list).about(
            "List the users of an object. See [Removing objects that are in \
             use](start/cli.md#removing-objects-that-are-in-use). Only a cluster administrator may ask about a \
             machine.",
        ),
    ];
    Section { name: "Peer and cluster", introduction, routes }
}

fn monitoring_routes() -> Section {
    use crate::metrics::{self, discovery};
    let introduction = "These routes serve [Prometheus](clusters/monitoring.md), so their responses have no envelope.";
    let routes = vec![
        get("/metrics", CLUSTER, metrics::all).returns::<(OpenMetrics, PrometheusText)>().about(
            "Get the peer's [metrics](reference/metrics.md). `Accept` selects the \
             [format](clusters/monitoring.md#metrics).",
        ),
        get("/v1/prometheus/metrics", VIEWER, metrics::of_namespace)
            .returns::<(OpenMetrics, PrometheusText)>()
            .about("Get the peer's metrics of one namespace. They cover its quota, services, routes and tasks."),
        get("/v1/prometheus/peers", ANY_USER, discovery::peers)
            .about("List the peers as targets. See [Discovering peers](clusters/monitoring.md#discovering-peers)."),
        get("/v1/prometheus/tasks", VIEWER, discovery::tasks).about(
            "List the tasks that serve metrics. See \
             [Discovering tasks](clusters/monitoring.md#discovering-tasks).",
        ),
    ];
    Section { name: "Monitoring", introduction, routes }
}

fn machine_routes() -> Section {
    let introduction = "`{machine}` is a name, an ID or an ID prefix of at least six digits. If it [matches \
        several](start/cli.md#names), the response is 409 and lists their IDs.";
    let routes = vec![
        get("/v1/machines", ANY_USER, cluster::machines::list).about("List the machines."),
        post("/v1/machines/unfreeze", CLUSTER, cluster::machines::unfreeze).about("End a replacement hold."),
        get("/v1/tolerance", ANY_USER, cluster::tolerance::get).about("Get the tolerance for short outages."),
        put("/v1/tolerance", CLUSTER, cluster::tolerance::set)
            .about("Set the tolerance for short outages. An omitted field gets its default."),
        delete("/v1/machines/{machine}", CLUSTER, cluster::machines::remove).about(
            "Remove a machine. See [Removing a machine](clusters/operations.md#removing-a-machine) and \
             [Responding to a stolen key](clusters/security.md#responding-to-a-stolen-key).",
        ),
        get("/v1/machines/{machine}/usage", ANY_USER, usage::machine::read)
            .for_peers()
            .returns::<Reply<usage::machine::MachineUsage>>()
            .about("Get a machine's reservations and use in the last hour. The machine must be reachable."),
        get("/v1/machines/{machine}/drain", CLUSTER, cluster::machines::drain_report)
            .about("Predict or follow a drain. See [Draining a machine](clusters/operations.md#draining-a-machine)."),
        post("/v1/machines/{machine}/drain", CLUSTER, cluster::machines::drain)
            .for_peers()
            .returns::<Reply<cluster::machines::Drained>>()
            .about("Drain a machine. The machine must be reachable."),
        post("/v1/machines/{machine}/undrain", CLUSTER, cluster::machines::undrain)
            .for_peers()
            .returns::<Reply<cluster::machines::Drained>>()
            .about("End a machine's drain. The machine must be reachable."),
        patch("/v1/machines/{machine}/labels", CLUSTER, cluster::labels::change)
            .for_peers()
            .returns::<Reply<rialto_protocol::api::MachineRow>>()
            .about("Set or remove labels of a machine. The machine must be reachable."),
        post("/v1/machines/{machine}/confirm", CLUSTER, cluster::hardware::confirm)
            .for_peers()
            .returns::<Reply<cluster::hardware::Confirmed>>()
            .about(
                "Confirm a machine's new hardware. The machine must be reachable. See [Confirming new \
             hardware](clusters/failures.md#confirming-new-hardware).",
            ),
        post("/v1/machines/{machine}/declare-off", CLUSTER, hard_limits::declare_off).about(
            "Free the rights of a machine that is down. It needs a quorum. See [Dead \
             machines](teams/namespaces.md#dead-machines).",
        ),
        get("/v1/invitations", CLUSTER, cluster::invitations::list).about("List the open invitations."),
        post("/v1/invitations", CLUSTER, cluster::invitations::create).about("Create an invitation."),
        delete("/v1/invitations/{invitation}", CLUSTER, cluster::invitations::revoke).about(
            "Revoke an invitation. `{invitation}` is an ID, a prefix of at least six digits, or the token. See \
             [Revocation and partitions](clusters/security.md#revocation-and-partitions).",
        ),
    ];
    Section { name: "Machines", introduction, routes }
}

fn token_routes() -> Section {
    let introduction = "See [Users](teams/users.md).";
    let routes = vec![
        get("/v1/whoami", ANY_USER, tokens::whoami).about("Describe the caller."),
        get("/v1/tokens", ANY_ADMIN, tokens::list).about(
            "List the tokens that the caller manages. With `namespace`, it lists only the tokens for that \
             namespace.",
        ),
        post("/v1/tokens", ANY_ADMIN, tokens::create).about("Create a token."),
        delete("/v1/tokens/{token}", ANY_ADMIN, tokens::revoke).about(
            "Revoke a token. `{token}` is an ID, a prefix of at least six digits, or the token. See [When a \
             token ends](teams/users.md#when-a-token-ends).",
        ),
    ];
    Section { name: "Tokens", introduction, routes }
}

fn namespace_routes() -> Section {
    let introduction = "See [Namespaces](teams/namespaces.md) and [Quotas](teams/namespaces.md#quotas).";
    let routes = vec![
        get("/v1/namespaces", ANY_USER, namespaces::list).about("List the namespaces that the caller has access to."),
        post("/v1/namespaces", CLUSTER, namespaces::create)
            .about("Create a namespace. The status is 409 if it exists."),
        get("/v1/namespaces/{name}", ANY_USER, namespaces::one).about("Get a namespace."),
        patch("/v1/namespaces/{name}", CLUSTER, namespaces::change)
            .about("Change a namespace's quota or policy. Maps of amounts are merged, and `null` removes an entry."),
        delete("/v1/namespaces/{name}", CLUSTER, namespaces::remove)
            .about("Remove a namespace. It must be [empty](teams/namespaces.md#removing-a-namespace)."),
        get("/v1/namespaces/{name}/rights", CLUSTER, hard_limits::rights).about(
            "List the rights under a hard limit. It lists the 200 machines with the most \
             [rights](teams/namespaces.md#hard-limits), and needs a quorum.",
        ),
    ];
    Section { name: "Namespaces", introduction, routes }
}

fn app_routes() -> Section {
    let introduction = "Every change to an app carries `change`, an ID that the client generates. Repeating a \
        request with the same ID has no further effect. See [Deploying an \
        app](programs/api.md).";
    let routes = vec![
        get("/v1/apps", VIEWER, apps::list).about("List the apps."),
        get("/v1/apps/{app}", VIEWER, apps::one).about("Get an app."),
        put("/v1/apps/{app}", DEPLOYER, apps::deploy).about(
            "Deploy an app. Services that the spec omits are removed. It fails with `unplaceable` if a service \
             would change to an [image that its registry lacks](apps/images.md#tags-are-pinned-to-digests).",
        ),
        delete("/v1/apps/{app}", DEPLOYER, apps::remove).about("Remove an app."),
        post("/v1/apps/{app}/check", DEPLOYER, apps::admission::check)
            .about("Check whether a deploy would be refused. It changes nothing and asks no registry."),
        post("/v1/apps/{app}/deploy", DEPLOYER, apps::admission::deploy).about(
            "Deploy an app and set its secrets. A refusal changes neither. `remarks` names the secrets that have \
             changed.",
        ),
        post("/v1/apps/{app}/images", DEPLOYER, apps::resolve::resolve).about("Resolve image names without deploying."),
        post("/v1/apps/{app}/scale", DEPLOYER, apps::scale)
            .about("Scale services. 0 replicas stops the tasks and keeps the app."),
        post("/v1/apps/{app}/stop", DEPLOYER, apps::stops::stop).about("Stop services. It scales them to 0 replicas."),
        post("/v1/apps/{app}/start", DEPLOYER, apps::stops::start).about(
            "Start stopped services. Each gets the replicas that it had before, and its schedule or autoscaling resumes.",
        ),
        post("/v1/apps/{app}/restart", DEPLOYER, apps::restart).about("Restart tasks as a rollout."),
        post("/v1/apps/{app}/retry", DEPLOYER, apps::retry::retry)
            .about("Run the failed and cancelled tasks of a run again. The tasks that have succeeded stay finished."),
        get("/v1/apps/{app}/wait", VIEWER, apps::wait).about(
            "Wait until an app runs or has finished. A wait for `running` ends when the most recently deployed \
             revision runs and passes its health check, if it has one. The status is 422 if the condition can \
             never be met. Its `where` is `depends_on` if the cause is a job that has failed. `finished` also \
             covers failed and stopped tasks. A wait for `succeeded` has the status 409 unless the latest run of each \
             job succeeds.",
        ),
        get("/v1/changes/{change}", VIEWER, apps::results::of_change).about(
            "Wait for the [result](apps/results.md) of a change. `{change}` is its ID, or its first or last digits. \
             The state is `open` after the timeout, or if the change waits only for a user. Only a cluster \
             administrator finds a drain.",
        ),
        get("/v1/apps/{app}/result", VIEWER, apps::results::of_app)
            .about("Judge an app's present definition like a change, or the restart of one task. Nothing is recorded."),
        get("/v1/apps/{app}/history", VIEWER, apps::history).about("List an app's revisions."),
        get("/v1/apps/{app}/history/{revision}", VIEWER, apps::revisions::one)
            .about("Compare a revision with the one before it and with the current one. `{revision}` is a full ID."),
        get("/v1/apps/{app}/schedules", VIEWER, apps::schedules::list).about("List the next scheduled runs."),
        get("/v1/schedules", VIEWER, apps::schedules::all).about("List the schedules with their last and next runs."),
        get("/v1/apps/{app}/secrets", VIEWER, secrets::outdated)
            .about("List the secrets that changed after each service was rolled out."),
        post("/v1/apps/{app}/rollback", DEPLOYER, apps::rollback).about(
            "Restore an earlier revision. The revision can be of any generation. A removed app returns as a \
             new generation.",
        ),
        get("/v1/apps/{app}/rollout", VIEWER, apps::rollouts::list).about("Get the last rollout of each service."),
        post("/v1/apps/{app}/rollout", DEPLOYER, apps::rollouts::order)
            .about("Pause, resume, promote or roll back a rollout."),
        get("/v1/apps/{app}/events", VIEWER, apps::events::list)
            .returns::<(Reply<AppEvents>, (Ndjson<AppEvent>, ServerSentEvents))>()
            .about("List or follow an app's events. See [App events](programs/api.md#app-events)."),
        post("/v1/apps/{app}/run", DEPLOYER, apps::rollouts::run)
            .about("Run a job once more. Its tasks are named `r` plus the first seven digits of `change`."),
        get("/v1/apps/{app}/runs", VIEWER, apps::job_runs::list).about(
            "Get the latest [run](programs/batch.md#runs-and-their-results) of each job, or wait for its result. A run \
             is still `queued` or `running` after the timeout.",
        ),
        post("/v1/apps/{app}/cancel", DEPLOYER, apps::job_runs::cancel)
            .about("Cancel runs, or one task of a run. `changed` is false if they had already ended."),
        post("/v1/runs", DEPLOYER, apps::runs::run)
            .returns::<(Reply<Changed>, Ndjson<LogLine>)>()
            .about("Start a single run. See [Runs and logs](programs/api.md#runs-and-logs)."),
        get("/v1/explain/{name}", VIEWER, apps::explain::explain)
            .for_peers()
            .returns::<Reply<Explanation>>()
            .about("Explain why tasks are pending. `{name}` is an app, a service or a task."),
    ];
    Section { name: "Apps", introduction, routes }
}

fn compose_routes() -> Section {
    let introduction = "The peer parses Compose files for clients that cannot. Files and variables resolve only within \
        the upload. See [Deploying from the browser](start/dashboard.md#deploying-from-the-browser).";
    let routes = vec![
        post("/v1/compose/plan", DEPLOYER, compose::plan)
            .about("Plan the deploy of uploaded files. Errors in the files are listed in a response with status 200."),
        post("/v1/compose/deploy", DEPLOYER, compose::deploy)
            .about("Deploy uploaded files. It also sets their secrets and ships the paths that they mount."),
        get("/v1/apps/{app}/definition", DEPLOYER, compose::definition::read)
            .about("Get an app as a Compose file. To deploy an edited copy, send the original as the upload's `base`."),
    ];
    Section { name: "Compose files", introduction, routes }
}

fn task_routes() -> Section {
    let introduction = "`{task}` is `APP.SERVICE.SLOT`.";
    let routes = vec![
        get("/v1/tasks", VIEWER, tasks::list)
            .about("List tasks. It lists the live and pending tasks, and the last 100 finished."),
        get("/v1/tasks/{task}", VIEWER, tasks::one).about("Get a task, or wait for it."),
        post("/v1/tasks/{task}/restart", DEPLOYER, tasks::restart::restart)
            .for_peers()
            .returns::<Reply<TaskRow>>()
            .about("Restart a task. It returns the attempt that is being stopped."),
        get("/v1/tasks/{task}/exec", DEPLOYER, tasks::sessions::exec)
            .for_peers()
            .returns::<Session>()
            .about("Run a command in a task."),
        post("/v1/tasks/{task}/command", DEPLOYER, tasks::command::run)
            .returns::<Ndjson<tasks::command::CommandLine>>()
            .about("Run a command in a task and stream its output. It has no input, and a disconnect ends it."),
        post("/v1/tasks/{task}/terminal", DEPLOYER, tasks::terminal::open)
            .returns::<Ndjson<tasks::terminal::TerminalLine>>()
            .about("Run a command in a terminal and stream its output. A disconnect ends it."),
        post("/v1/terminals/input", DEPLOYER, tasks::terminal::input)
            .for_peers()
            .returns::<Reply<tasks::terminal::TerminalInputTaken>>()
            .about("Type in a terminal or resize it. Only the credential that opened the terminal may."),
        get("/v1/tasks/{task}/setup", VIEWER, tasks::setup::read).about(
            "Get a task's image, command, variables and mounts. `{task}` is a full claim ID, or a name for the \
             task's next attempt. A framework's task needs the role `deployer`.",
        ),
        get("/v1/tasks/{task}/copy", DEPLOYER, tasks::sessions::copy)
            .for_peers()
            .returns::<Session>()
            .about("Copy files to or from a task."),
        get("/v1/tasks/{task}/attach", DEPLOYER, tasks::sessions::attach)
            .for_peers()
            .returns::<Session>()
            .about("Attach to a task's process."),
        super::logs::read(),
        super::logs::search(),
        get("/v1/stats", VIEWER, tasks::stats::read).for_peers().about("Get the resource usage of running tasks."),
    ];
    Section { name: "Tasks", introduction, routes }
}

fn framework_routes() -> Section {
    let introduction = "Programs that manage their own tasks. See [Frameworks](programs/frameworks.md).";
    let routes = vec![
        get("/v1/frameworks", VIEWER, frameworks::list).about("List the open frameworks."),
        get("/v1/frameworks/{framework}", VIEWER, frameworks::one)
            .about("Get a framework. The response has its groups, its tasks and the event cursor of that state."),
        put("/v1/frameworks/{framework}", DEPLOYER, frameworks::open).about(
            "Open a framework. Without `epoch`, the call takes over an open framework and its tasks. With `epoch`, \
             it renews that epoch.",
        ),
        delete("/v1/frameworks/{framework}", DEPLOYER, frameworks::close)
            .about("Close a framework and stop its tasks."),
        put("/v1/frameworks/{framework}/groups/{group}", DEPLOYER, frameworks::set_group)
            .about("Create or change a group of workers. See [Groups](programs/frameworks.md#groups)."),
        post("/v1/frameworks/{framework}/tasks", DEPLOYER, frameworks::submit)
            .about("Add named tasks. An id that is already known and not acknowledged is ignored."),
        delete("/v1/frameworks/{framework}/tasks/{id}", DEPLOYER, frameworks::kill)
            .about("Stop a framework's task. A pending task is cancelled."),
        get("/v1/frameworks/{framework}/events", VIEWER, frameworks::events::read)
            .returns::<Ndjson<FrameworkEvent>>()
            .about(
                "Read a framework's events. An empty line is a heartbeat. A stream that fails ends with the line \
                 `{\"failed\": ERROR}`. See [Events](programs/frameworks.md#events).",
            ),
        post("/v1/frameworks/{framework}/ack", DEPLOYER, frameworks::ack)
            .about("Acknowledge events. The cluster then drops the tasks that had finished at the cursor."),
    ];
    Section { name: "Frameworks", introduction, routes }
}

fn image_routes() -> Section {
    let introduction = "See [Images](apps/images.md).";
    let routes = vec![
        get("/v1/images", VIEWER, images::list).about("List the images."),
        post("/v1/images", DEPLOYER, images::import).about(
            "Import an image. The body is a tar archive of an OCI layout, or the output of `docker save`. The \
             response waits for the image's [copies](apps/images.md#copies).",
        ),
        get("/v1/builds", DEPLOYER, crate::builds::session::open)
            .for_peers()
            .returns::<Session>()
            .about("Build an image in the cluster. See [the session of a build](design/builds.md#the-session)."),
        get("/v1/images/{name}", VIEWER, images::inspect::inspect)
            .for_peers()
            .returns::<Reply<ImageDetail>>()
            .about("Get an image and its configuration."),
        delete("/v1/images/{name}", DEPLOYER, images::pulls::remove)
            .for_peers()
            .about("Remove an image from all machines."),
        get("/v1/images/{name}/archive", DEPLOYER, images::archive::save)
            .returns::<Vec<u8>>()
            .about("Download an image as a tar archive that `POST /v1/images` and `docker load` read."),
        post("/v1/images/{name}/pull", DEPLOYER, images::pulls::pull)
            .returns::<Ndjson<PullLine>>()
            .about("Pull an image to this machine."),
        get("/v1/pulls", VIEWER, images::pull_progress::list).for_peers().about("List the pulls in progress."),
        post("/v1/blobs/gc", CLUSTER, images::pulls::collect).for_peers().about("Delete unused blobs on all machines."),
        get("/v1/logins", VIEWER, images::logins::list).about("List the registries with stored credentials."),
        put("/v1/logins/{registry}", DEPLOYER, images::logins::set)
            .about("Store the credentials of a registry. The peer tests them first."),
        delete("/v1/logins/{registry}", DEPLOYER, images::logins::remove)
            .about("Remove the credentials of a registry."),
    ];
    Section { name: "Images and registries", introduction, routes }
}

fn volume_routes() -> Section {
    let introduction = "`{name}` is a volume's name or ID.";
    let routes = vec![
        get("/v1/volumes", VIEWER, volumes::list).about("List the volumes."),
        post("/v1/volumes", DEPLOYER, volumes::make)
            .for_peers()
            .returns::<Reply<VolumeRow>>()
            .about("Create a volume."),
        get("/v1/volumes/{name}", VIEWER, volumes::one)
            .for_peers()
            .returns::<Reply<VolumeRow>>()
            .about("Get a volume. The response includes the size if it can be measured within 3 s."),
        delete("/v1/volumes/{name}", DEPLOYER, volumes::remove)
            .for_peers()
            .returns::<Reply<VolumeRow>>()
            .about("Delete a volume and its data. The volume must be unused."),
        post("/v1/volumes/{name}/release", DEPLOYER, volumes::release).returns::<Reply<VolumeRow>>().about(
            "Release a volume whose machine is down. It also lets the tasks of an \
             [awaited](recovery/everything-gone.md#4-bring-back-the-remaining-volumes) volume start.",
        ),
        get("/v1/volumes/{name}/copy", DEPLOYER, volumes::copy)
            .for_peers()
            .returns::<Session>()
            .about("Copy a volume's data. The session reads or writes the path `/` as a tar archive."),
        get("/v1/volumes/{name}/restore", DEPLOYER, crate::volume_restores::restore)
            .for_peers()
            .returns::<Session>()
            .about(
                "Restore a volume. The session writes the path `/`, with the rules of a \
                 [restore](data/restore.md#rules-of-every-restore). The peer sends notes as error output, and then the \
                 machine's name as output when it is ready for the archive.",
            ),
        post("/v1/volumes/{name}/backups", DEPLOYER, crate::volume_backups::start)
            .for_peers()
            .returns::<Ndjson<rialto_protocol::api::VolumeBackupLine>>()
            .about("Take a [backup](data/back-up.md) now. It continues if the client disconnects."),
        get("/v1/volumes/{name}/backups", DEPLOYER, crate::volume_backups::list)
            .about("List the backups in a volume's repository. The volume need not exist."),
        get("/v1/volumes/{name}/dumps/{id}", DEPLOYER, crate::volume_backups::download_dump)
            .returns::<Session>()
            .about("Read a backup that holds a dump. `{id}` can be `latest`. The session reads the path `/`."),
        post("/v1/volumes/{name}/restore", DEPLOYER, crate::volume_restores::from::restore)
            .for_peers()
            .returns::<Ndjson<TransferLine>>()
            .about(
                "Restore a volume from a snapshot or a backup. The rules of a \
                 [restore](data/restore.md#rules-of-every-restore) apply. It is abandoned if the client leaves.",
            ),
        get("/v1/volumes/{name}/snapshots", VIEWER, volume_snapshots::list)
            .about("List a volume's snapshots. The list includes those of released volumes with that name."),
        post("/v1/volumes/{name}/snapshots", DEPLOYER, volume_snapshots::take)
            .for_peers()
            .returns::<Ndjson<TransferLine>>()
            .about("Take a [snapshot](data/back-up.md#snapshots). It is abandoned if the client leaves."),
        get("/v1/volumes/{name}/snapshots/{id}", DEPLOYER, volume_snapshots::copy)
            .for_peers()
            .returns::<Session>()
            .about("Read a snapshot. The session reads the path `/` as a tar archive."),
        delete("/v1/volumes/{name}/snapshots/{id}", DEPLOYER, volume_snapshots::delete)
            .for_peers()
            .returns::<Reply<SnapshotRow>>()
            .about("Delete a snapshot. Nothing may be reading it."),
        post("/v1/volumes/{name}/move", DEPLOYER, volume_moves::start)
            .for_peers()
            .returns::<Reply<VolumeMoveRow>>()
            .about(
                "Start to move a volume. The response does not wait for the \
             [move](data/volumes.md#moving-a-volume) to end.",
            ),
        post("/v1/volumes/{name}/promote", DEPLOYER, crate::mirrors::promote)
            .for_peers()
            .returns::<Reply<rialto_protocol::api::VolumeDetails>>()
            .about("Ask a copy of a block volume to become its primary. The epoch rises when it has."),
        post("/v1/volumes/{name}/scrub", DEPLOYER, crate::mirrors::scrub)
            .for_peers()
            .returns::<Reply<rialto_protocol::api::VolumeDetails>>()
            .about("Start to verify the checksums of a block volume's copies."),
        get("/v1/volume-moves", VIEWER, volume_moves::list).about("List the current and recent moves."),
        get("/v1/volume-moves/{id}", VIEWER, volume_moves::one)
            .for_peers()
            .returns::<Reply<VolumeMoveRow>>()
            .about("Get a move. The response includes the progress if the source responds within 1 s."),
        delete("/v1/volume-moves/{id}", DEPLOYER, volume_moves::cancel)
            .for_peers()
            .returns::<Reply<VolumeMoveRow>>()
            .about("Cancel a move. The volumes must not belong to the target yet."),
    ];
    Section { name: "Volumes", introduction, routes }
}

fn file_routes() -> Section {
    let introduction = "`rialto deploy` uses these routes for [local paths](apps/files-and-secrets.md#local-paths). \
        Shipped content is an image named `rialto-files/APP/PATH:DIGEST`. `POST /v1/images` uploads it, and may \
        omit the blobs that the peer has.";
    let routes = vec![
        post("/v1/files/missing", DEPLOYER, files::missing).about("List the blobs that this peer lacks."),
        post("/v1/files/{name}/copies", DEPLOYER, files::copies)
            .for_peers()
            .about("Store shipped content on three machines. The response follows when the copies are durable."),
        post("/v1/apps/{app}/volumes", DEPLOYER, files::place_volumes).about(
            "Choose machines for an app's new volumes. It creates nothing. The response lists the volumes that the \
             client fills, and those that must be created together.",
        ),
    ];
    Section { name: "Local paths", introduction, routes }
}

fn secret_routes() -> Section {
    let introduction = "No response contains the value of a secret.";
    let routes = vec![
        get("/v1/secrets", VIEWER, secrets::list).about("List the secrets."),
        put("/v1/secrets/{name}", DEPLOYER, secrets::set).about(
            "Set a secret. `remarks` names the tasks that keep an old value. A new value for a secret of backups \
                 must open their repositories.",
        ),
        delete("/v1/secrets/{name}", DEPLOYER, secrets::remove)
            .about("Remove a secret, unless it has the password of backups."),
        post("/v1/secrets/{name}/compare", DEPLOYER, secrets::compare).for_peers().about(
            "Test whether a value would change a secret. It stores nothing. A comparison confirms a guessed \
             value, so a viewer may not make one.",
        ),
        post("/v1/backup-secrets/check", DEPLOYER, backup_secrets::check).about(
            "Validate the secrets of an app's backups, and try new values on the repositories. It stores nothing, and \
             fails as the deploy would.",
        ),
        post("/v1/backup-secrets/{name}/rotate", DEPLOYER, backup_secrets::rotate)
            .returns::<Ndjson<RecoveryLine>>()
            .about(
                "Set a secret, and give its password to all repositories that use it. It continues if the client \
             disconnects. Repeating it finishes an interrupted rotation.",
            ),
    ];
    Section { name: "Secrets", introduction, routes }
}

fn lock_routes() -> Section {
    let introduction = "Sessions and queues belong to the [namespace](programs/locks.md#namespaces) of the request. A \
        session is a [lease](programs/locks.md#fencing-tokens-and-lease-expiry), which its owner must renew \
        in time. A queue is a lock or an election. Joining a queue under `_rialto/`, and using, \
        renewing or ending a singleton's session, is [denied](programs/locks.md#keys-that-rialto-uses).";
    let routes = vec![
        get("/v1/locks", ANY_USER, locks::status::read).for_peers().about(
            "Get the state of the lock group. A peer that does not vote asks the voters. If none answers, it reports \
             no quorum and its own copy of the store, and `unanswered` has the voters that it last knew of. If it \
             knows of none, the code is `unreachable`.",
        ),
        post("/v1/locks/force-new-group", CLUSTER, locks::force).about(
            "Start a new lock group from this peer's state. See [Recovering from quorum \
             loss](programs/locks.md#recovering-from-quorum-loss).",
        ),
        post("/v1/locks/sessions", DEPLOYER, locks::sessions::grant).at_voter().about("Create a session."),
        delete("/v1/locks/sessions/{session}", DEPLOYER, locks::sessions::end).at_voter().about("End a session."),
        post("/v1/locks/sessions/{session}/renew", DEPLOYER, locks::sessions::renew)
            .at_voter()
            .about("Renew a session."),
        get("/v1/locks/queues", VIEWER, locks::queues::list)
            .at_voter()
            .about("List the queues that have a holder or waiters."),
        get("/v1/locks/queues/{name}", VIEWER, locks::queues::one)
            .at_voter()
            .returns::<(Reply<LockQueue>, Ndjson<LockQueue>)>()
            .about("Get or follow a queue."),
        post("/v1/locks/queues/{name}", DEPLOYER, locks::queues::wait)
            .at_voter()
            .returns::<Ndjson<LockLine>>()
            .about("Join a queue. A client that stops reading leaves the queue."),
        delete("/v1/locks/queues/{name}", DEPLOYER, locks::queues::end).at_voter().about(
            "Break a lock. It ends the session of the holder, and returns the holder's entry. It accepts any \
             name, also under `_rialto/`.",
        ),
    ];
    Section { name: "Locks", introduction, routes }
}

fn peer_routes() -> Section {
    let introduction = "Peers send these requests to each other. Clients do not need them.";
    let routes = vec![
        get("/v1/backup/position", CLUSTER, cluster::backup::position)
            .for_peers()
            .about("Report how far this peer has read each member's records."),
        get("/v1/backup/locks", CLUSTER, cluster::backup::locks)
            .for_peers()
            .about("Download this voter's lock store as CBOR."),
        post("/v1/doctor/steps", CLUSTER, cluster::probe::step).for_peers().about("Perform a step of a network test."),
        post("/v1/usage/measure", CLUSTER, usage::measure)
            .for_peers()
            .about("Sum the use of this machine and the listed ones."),
        get("/v1/volume-moves/{id}/data", CLUSTER, volume_moves::data)
            .for_peers()
            .returns::<Session>()
            .about("Send one pass of a volume to the target of its move. Only the move's source may."),
        get("/v1/images/{name}/manifest", CLUSTER, images::manifest)
            .for_peers()
            .returns::<AnyMedia>()
            .about("Download an image's manifest."),
        get("/v1/blobs/{digest}", CLUSTER, images::blob).for_peers().returns::<Vec<u8>>().about("Download a blob."),
        post("/v1/blobs/{digest}/turn", CLUSTER, images::turn)
            .for_peers()
            .about("Elect the peer that downloads a blob from its registry."),
        post("/v1/registries/gate", CLUSTER, images::gate::decide).for_peers().about(
            "Coordinate a registry request. See [Rate limits and retries](apps/images.md#rate-limits-and-retries).",
        ),
    ];
    Section { name: "Between peers", introduction, routes }
}
