//! Routes the requests of clients.

use crate::action::Action;
use crate::brain::edits::Purpose;
use crate::brain::requests::{self, Origin};
use crate::brain::{Brain, cluster, copies, resources, steward, volumes};
use crate::effect::Reply;
use crate::event::{ClientRequest, Request};
use crate::ledger::index::Image;
use crate::model::access::Scope;
use crate::model::namespace::qualify;

/// The user in events about a request that names none.
const UNNAMED_USER: &str = "an administrator";

impl Brain {
    /// Passes a request to the component that handles it and replies to it.
    pub(super) fn route_request(&mut self, id: u64, request: ClientRequest) {
        let env = &mut self.env;
        match request {
            ClientRequest::Request(request) => self.requested(id, &Scope::administrator(UNNAMED_USER), request),

            // Apps.
            ClientRequest::Services { scope, change, app, action } => {
                let origin = Origin { request: id, change, by: scope };
                self.requests.change_services(env, &origin, &app, action);
            }
            ClientRequest::FetchRuns { namespace, name } => self.confined.fetch(env, id, (namespace, name)),

            // Volumes.
            ClientRequest::VolumeRestored { scope, name, id: volume } => {
                resources::volume_restored(env, &mut self.agent, id, &scope, &name, volume)
            }
            ClientRequest::VolumeBackup { name, event } => resources::note_backup(env, id, &name, event),
            ClientRequest::PromoteCopy { scope, name, accept_data_loss } => {
                copies::promote(env, id, &scope, &name, accept_data_loss)
            }
            ClientRequest::MakeBlockVolume { scope, name, size } => {
                let stored = qualify(&scope.namespace, &name);
                let is_new = volumes::holder(env, &stored).is_none() && !env.state.is_awaited(&stored);
                let request = Box::new(Request::VolumeMake { name });
                self.requested(id, &scope, Request::Scoped { scope: scope.clone(), request });
                if is_new {
                    copies::make_block(&mut self.env, &mut self.agent, &stored, size);
                }
            }
            ClientRequest::ScrubVolume { scope, name } => copies::scrub(env, id, &scope, &name),

            // Routes and addresses.
            ClientRequest::RouteSettings { user, change } => resources::change_route_settings(env, id, &user, change),
            ClientRequest::Certificates(change) => resources::change_certificates(env, id, change),
            ClientRequest::Floating { address, change } => resources::change_floating(env, id, address, change),
            ClientRequest::RulesApplied { withdrawn } => {
                self.agent.rules_applied(env, withdrawn);
                env.cx.emit(Action::Reply { request: id, reply: Ok(Reply::Done) });
            }

            // The cluster.
            ClientRequest::ClusterBackup { at, change } => resources::change_backups(env, id, at, change),
            ClientRequest::Retire { peer } => cluster::retire(env, &mut self.retention, id, peer),
            ClientRequest::DepartKeepingTokens { user, peer, force } => {
                env.cx.set_user(Some(user));
                cluster::depart_keeping_tokens(env, id, peer, force);
                env.cx.set_user(None);
            }
            ClientRequest::Pool { name, change } => resources::change_pool(env, id, &name, change),
            ClientRequest::Drain(change) => cluster::change_drain(env, &mut self.agent, id, change),
            ClientRequest::Setting(change) => resources::change_setting(env, id, &change),
            ClientRequest::Restore { namespace, app, change } => {
                resources::change_restore(env, id, &namespace, &app, change);
            }
        }
    }

    /// Passes on a request that takes its namespace and its user from `scope`, and replies if it is refused.
    fn requested(&mut self, id: u64, scope: &Scope, request: Request) {
        let env = &mut self.env;
        let origin = |change, user| Origin { request: id, change, by: build!(Scope { user, ..scope.clone() }) };
        let refused = match request {
            Request::Scoped { scope, request } => {
                if let Err(refusal) = requests::check_write_share(env, &scope.namespace, &request) {
                    return env.cx.emit(Action::Reply { request: id, reply: Err(refusal) });
                }
                env.cx.set_user(Some(scope.user.clone()));
                env.cx.set_payer(Some(scope.namespace.clone()));
                self.requested(id, &scope, *request);
                self.env.cx.set_user(None);
                self.env.cx.set_payer(None);
                return;
            }
            Request::SetNamespace(namespace) => resources::set_namespace(env, id, &scope.user, namespace),
            Request::RemoveNamespace { name } => resources::remove_namespace(env, id, &scope.user, &name),
            Request::Deploy { change, author, app, spec } => {
                self.requests.deploy(env, &origin(change, author), &app, spec, false)
            }
            Request::Scale { change, author, app, service, replicas } => {
                self.requests.scale(env, &origin(change, author), &app, service, replicas, Purpose::Plain)
            }
            Request::Renew { change, author, app, service } => {
                self.requests.renew(env, &origin(change, author), &app, service)
            }
            Request::Remove { change, author, app } => self.requests.remove(env, &origin(change, author), &app),
            Request::Rollback { change, author, app, to } => {
                self.requests.roll_back(env, &origin(change, author), &app, &to)
            }
            Request::Run { change, author, app, service } => {
                self.requests.run_once(env, &origin(change, author), &app, &service)
            }
            Request::Rollout { change, author, app, service, word } => {
                self.requests.order_rollout(env, &origin(change, author), &app, service.as_deref(), word)
            }
            Request::Framework { name, call } => {
                return self.frameworks.call_framework(env, &mut self.journals, id, scope, &name, call);
            }
            Request::Unfreeze => cluster::unfreeze_all(env, id),
            Request::Depart { peer, force, last } => cluster::depart(env, &mut self.retention, id, peer, force, last),
            Request::Drain { on } => cluster::drain(env, &mut self.agent, id, &scope.user, on),
            Request::LabelMachine(changes) => cluster::label_machine(env, &mut self.agent, id, changes),
            Request::Relocate(all) => {
                steward::relocate(env, all);
                env.cx.reply_when_durable(id, Reply::Done);
                Ok(())
            }
            Request::Restart(claim) => self.agent.restart(env, id, &scope.namespace, claim),
            Request::ShutDown => {
                self.cluster.shut_down(env, &mut self.agent);
                env.cx.reply_when_durable(id, Reply::Done);
                Ok(())
            }
            Request::Invite { invitation, secret_hash, uses, ttl_ms } => {
                self.cluster.invite(env, id, invitation, secret_hash, Some(uses), ttl_ms)
            }
            Request::InviteReusable { invitation, secret_hash, ttl_ms } => {
                self.cluster.invite(env, id, invitation, secret_hash, None, ttl_ms)
            }
            Request::Revoke { invitation, inviter } => cluster::revoke(env, id, invitation, inviter),
            Request::CreateToken { id: token, body, by } => cluster::create_token(env, id, token, body, &by),
            Request::RevokeToken { grant, by } => cluster::revoke_token(env, id, &grant, &by),
            Request::Admit { key, cluster, invitation, secret_hash } => {
                self.cluster.admit(env, id, key, cluster, invitation, secret_hash)
            }
            Request::Image { name, digest, bytes, layers, present, brought } => {
                let name = qualify(&scope.namespace, &name);
                requests::record_image(
                    env,
                    id,
                    &name,
                    present.then_some(Image { digest, bytes, at: 0, layers }),
                    brought,
                )
            }
            Request::VolumeMake { name } => resources::volume_make(env, &mut self.agent, id, &scope.namespace, &name),
            Request::VolumeRemove { id: volume, force } => {
                resources::volume_remove(env, &mut self.agent, id, &scope.namespace, &volume, force)
            }
            Request::VolumeRelease { name } => resources::volume_release(env, id, &scope.namespace, &name),
            Request::VolumeMove { id: name, volume, to } => {
                self.moves.start_move(env, &self.agent, &self.steward, id, &scope.namespace, (name, volume, to))
            }
            Request::CancelMove(name) => self.moves.cancel_move(env, id, &scope.namespace, name),
            Request::Secret { secret, anew } => resources::secret_put(env, id, secret, anew),
            Request::Seal(seal) => resources::seal_put(env, id, seal),
            Request::Identify(host) => self.identity.identify(env, id, host),
            Request::ConfirmHardware => self.identity.confirm_hardware(env, &mut self.agent, id),
            Request::Describe(description) => {
                cluster::describe(env, &mut self.agent, &mut self.cluster, &self.repaired, id, description)
            }
            Request::SetOverflow(setting) => self.resources.set_overflow(env, id, setting),
            Request::SetListeners(listeners) => resources::set_listeners(env, id, listeners),
            Request::AdvertiseTls(listener) => cluster::advertise_tls(env, id, listener),
            Request::RequireProtocol { protocol, feature } => {
                env.require_protocol(protocol, &feature).map(|()| env.cx.reply_when_durable(id, Reply::Done))
            }
            Request::Restarting { until } => cluster::announce_restart(env, &mut self.agent, id, until),
        };

        if let Err(refusal) = refused {
            env.cx.emit(Action::Reply { request: id, reply: Err(refusal) });
        }
    }
}
