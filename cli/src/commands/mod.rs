//! The commands. Most submodules implement the command of the same name.
//!
//! `deadline` enforces `--timeout`, and `disk_watch` reports a full disk while a command waits. `reminder` ends
//! a long silence. `change` waits for the result of a deploy, a rollback, a restart or a scale.
//!
//! `lock_session` and `lock_program` hold a lease and supervise a child for `lock` and `elect`. `watch` implements
//! `--watch`, and `wait` also has the retry helpers that other commands use. `in_use` warns before a removal.
//! `ids` serves `invite` and `token`. `sign_in` implements `context login`.
//! `resume` continues a followed stream at another peer. `project` completes names from the local Compose file.

mod address;
mod advise;
mod app;
mod app_backups;
mod audit;
mod backup;
mod backups;
mod change;
mod check;
mod config;
mod context;
mod cp;
mod deadline;
mod deploy;
mod disk_watch;
mod doctor;
mod elect;
mod events;
mod exec;
mod explain;
mod fetch;
mod forecast;
mod foresee;
mod framework;
mod history;
mod ids;
mod image;
mod in_use;
mod inspect;
mod invite;
mod job;
mod job_cancel;
mod job_result;
mod job_retry;
mod lock;
mod lock_program;
mod lock_session;
mod locks;
mod log_receiver;
mod login;
mod logs;
mod machine;
mod namespace;
mod notify;
mod past;
mod plan;
mod pool;
mod port;
mod port_forward;
mod project;
mod ps;
mod rebalance;
mod reminder;
mod restart;
mod resume;
mod rights;
mod rm;
mod rollback;
mod rollout;
mod rotate_password;
mod route;
mod run;
mod scale;
mod schedules;
mod secret;
mod sign_in;
mod source;
mod sso;
mod start;
mod stats;
mod status;
mod stop;
mod token;
mod top;
mod ui;
mod upgrade;
mod usage;
mod version;
mod volume;
mod volume_backups;
mod volume_copies;
mod volume_move;
mod volume_restore;
mod volume_snapshots;
mod wait;
mod watch;

use rialto_client::Client;

use self::deadline::Deadline;
use crate::args::{Args, CliCommand, Locks, Machine};
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::peer;

/// Runs the parsed command.
pub async fn perform(args: Args) -> Result<Exit, Failure> {
    let out = Output { format: args.output };
    if let CliCommand::Completion(completion) = &args.subcommand {
        let mut script = Vec::new();
        clap_complete::generate(completion.shell, &mut crate::args::visible_grammar(), "rialto", &mut script);
        out.text(&String::from_utf8_lossy(&script))?;
        return Ok(Exit::Done);
    }
    if let CliCommand::Man(man) = &args.subcommand {
        let failed = |error| Failure::new(Exit::Failed, format!("cannot write to {}: {error}", man.dir.display()));
        return crate::args::write_man_pages(&man.dir).map(|()| Exit::Done).map_err(failed);
    }
    if let CliCommand::Plan(plan) = &args.subcommand
        && plan.offline
    {
        return plan::offline(out, plan).map(|()| Exit::Done);
    }
    if let CliCommand::Config(config) = &args.subcommand {
        return config::config(out, config).map(|()| Exit::Done);
    }
    if let CliCommand::Check(check) = &args.subcommand
        && check.is_offline()
    {
        return check::offline(out, check);
    }
    if let CliCommand::Advise(advise) = &args.subcommand
        && let Some(trace) = &advise.trace
    {
        return advise::score(out, trace).map(|()| Exit::Done);
    }
    if let CliCommand::Context(context) = args.subcommand {
        return context::context(&args.endpoint, out, context).await.map(|()| Exit::Done);
    }
    if let CliCommand::SshRelay(_) = args.subcommand {
        rialto_client::ssh::relay(peer::relayed_sockets(&args.endpoint)).await?;
        return Ok(Exit::Done);
    }
    // This command may have to create the cluster before it can connect.
    if let CliCommand::Machine(Machine::Add(add)) = &args.subcommand {
        let command = Box::pin(machine::add(&args.endpoint, args.namespace, out, add));
        let added =
            if reminder::applies_to(&args.subcommand) { reminder::during(command).await } else { command.await };
        return added.map(|()| Exit::Done);
    }
    let client = peer::client(&args.endpoint).await?;
    let client = crate::namespace::select(client, args.namespace)?;
    let (may_wait, reminds) = (disk_watch::may_wait(&args.subcommand), reminder::applies_to(&args.subcommand));
    let command = Box::pin(dispatch(client.clone(), out, args.subcommand));
    let command = async { if reminds { reminder::during(command).await } else { command.await } };
    if may_wait { disk_watch::during(&client, command).await } else { command.await }
}

async fn dispatch(client: Client, out: Output, mut command: CliCommand) -> Result<Exit, Failure> {
    project::complete_names(&client, &mut command).await?;
    // These show the missing machines themselves.
    let shows_machines =
        matches!(command, CliCommand::Status(_) | CliCommand::Machine(_) | CliCommand::Top(_) | CliCommand::Locks(_));
    match command {
        CliCommand::Run(run) => return run::run(&client, out, *run).await,
        CliCommand::Deploy(deploy) => {
            Deadline::enforce(deploy.timeout, async |deadline| deploy::deploy(&client, out, deploy, deadline).await)
                .await?
        }
        CliCommand::Source(action) => source::source(&client, out, *action).await?,
        CliCommand::Plan(plan) => plan::plan(&client, out, &plan).await?,
        CliCommand::Check(check) => return check::check(&client, out, &check).await,
        CliCommand::Wait(wait) => {
            return Deadline::enforce(wait.timeout, async |deadline| wait::wait(&client, out, wait, deadline).await)
                .await;
        }
        CliCommand::Restart(restart) => {
            Deadline::enforce(restart.timeout, async |deadline| restart::restart(&client, out, restart, deadline).await)
                .await?
        }
        CliCommand::Down(down) => rm::down(&client, out, down).await?,
        CliCommand::History(history) => history::history(&client, out, history).await?,
        CliCommand::Rollback(rollback) => rollback::rollback(&client, out, rollback).await?,
        CliCommand::Rollout(rollout) => rollout::rollout(&client, out, rollout).await?,
        CliCommand::Job(job) => return job::job(&client, out, job).await,
        CliCommand::Framework(action) => framework::framework(&client, out, action).await?,
        CliCommand::Ps(ps) => ps::ps(&client, out, ps).await?,
        CliCommand::App(app) => app::app(&client, out, app).await?,
        CliCommand::Inspect(inspect) => inspect::inspect(&client, out, inspect).await?,
        CliCommand::Logs(logs) => return logs::logs(&client, out, logs).await,
        CliCommand::Exec(exec) => return token::explain_closed(&client, exec::exec(&client, exec).await).await,
        CliCommand::Attach(attach) => return token::explain_closed(&client, exec::attach(&client, attach).await).await,
        CliCommand::Cp(cp) => token::explain_closed(&client, cp::cp(&client, cp).await).await?,
        CliCommand::Port(port) => port::port(&client, out, port).await?,
        CliCommand::PortForward(forward) => port_forward::port_forward(&client, out, forward).await?,
        CliCommand::LogReceiver(action) => log_receiver::log_receiver(&client, out, action).await?,
        CliCommand::Stats(stats) => stats::stats(&client, out, stats).await?,
        CliCommand::Top(top) => top::top(&client, out, top).await?,
        CliCommand::Stop(stop) => {
            Deadline::enforce(stop.timeout, async |deadline| stop::stop(&client, out, stop, deadline).await).await?
        }
        CliCommand::Start(start) => {
            Deadline::enforce(start.timeout, async |deadline| start::start(&client, out, start, deadline).await).await?
        }
        CliCommand::Rm(rm) => rm::rm(&client, out, rm).await?,
        CliCommand::Scale(scale) => {
            Deadline::enforce_any(scale.waiting.limit(), async |deadline| {
                scale::scale(&client, out, scale, deadline).await
            })
            .await?
        }
        CliCommand::Usage(asked) => match asked.since {
            Some(since) => past::hours(&client, out, since, asked.by).await?,
            None => usage::usage(&client, out).await?,
        },
        CliCommand::Advise(advise) => advise::advise(&client, out, advise).await?,
        CliCommand::Explain(explain) => explain::explain(&client, out, explain).await?,
        CliCommand::Foresee(foresee) => foresee::foresee(&client, out, foresee).await?,
        CliCommand::Forecast(forecast) => forecast::forecast(&client, out, forecast).await?,
        CliCommand::Rebalance(rebalance) => rebalance::rebalance(&client, out, rebalance).await?,
        CliCommand::Lock(lock) | CliCommand::Locks(Locks::Run(lock)) => {
            return token::explain_closed(&client, lock::lock(&client, lock).await).await;
        }
        CliCommand::Elect(elect) => {
            return token::explain_closed(&client, elect::elect(&client, out, elect).await).await;
        }
        CliCommand::Locks(locks) => locks::locks(&client, out, locks).await?,
        CliCommand::Status(status) => status::status(&client, out, &status).await?,
        CliCommand::Machine(machine) => machine::machine(&client, out, machine).await?,
        CliCommand::Notify(action) => notify::notify(&client, out, action).await?,
        CliCommand::Pool(action) => pool::pool(&client, out, *action).await?,
        CliCommand::Address(action) => address::address(&client, out, action).await?,
        CliCommand::Invite(invite) => invite::invite(&client, out, invite).await?,
        CliCommand::Upgrade(upgrade) => upgrade::upgrade(&client, out, upgrade).await?,
        CliCommand::Token(token) => token::token(&client, out, token).await?,
        CliCommand::Sso(action) => sso::sso(&client, out, action).await?,
        CliCommand::Whoami(_) => token::whoami(&client, out).await?,
        CliCommand::Audit(audit) => audit::audit(&client, out, audit).await?,
        CliCommand::Backup(backup) => backup::backup(&client, out, backup).await?,
        CliCommand::Backups(action) => backups::backups(&client, out, action).await?,
        CliCommand::Namespace(action) => namespace::namespace(&client, out, *action).await?,
        CliCommand::Image(image) => image::image(&client, out, image).await?,
        CliCommand::Registry(action) => login::registry(&client, out, action).await?,
        CliCommand::Snapshot(action) => volume_snapshots::snapshot(&client, out, action).await?,
        CliCommand::Login(login) => login::login(&client, out, login).await?,
        CliCommand::Logout(logout) => login::logout(&client, out, logout).await?,
        CliCommand::Volume(volume) => volume::volume(&client, out, volume).await?,
        CliCommand::Secret(secret) => secret::secret(&client, out, secret).await?,
        CliCommand::Route(action) => route::route(&client, out, action).await?,
        CliCommand::Events(events) => events::events(&client, out, events).await?,
        CliCommand::Doctor(doctor) => return doctor::doctor(&client, out, doctor).await,
        CliCommand::Ui(ui) => ui::ui(&client, out, ui).await?,
        CliCommand::Version(_) => version::version(&client, out).await?,
        CliCommand::Completion(_)
        | CliCommand::Man(_)
        | CliCommand::Config(_)
        | CliCommand::Context(_)
        | CliCommand::SshRelay(_) => {}
    }
    if !shows_machines && let Some((alive, known)) = client.minority() {
        crate::output::report(format!(
            "warning: this peer reaches only {alive} of {known} machines, so it may lack the changes of the others"
        ));
    }
    Ok(Exit::Done)
}
