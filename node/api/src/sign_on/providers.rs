//! Adds, lists and removes identity providers and their rules. A removal revokes the tokens that it concerns.

use futures::{StreamExt, TryStreamExt, stream};
use rialto_operations::sign_in::{
    Provider, Rule, SsoAccess, SsoProviderBody, SsoProviderRow, SsoProviders, SsoRemoval, SsoRuleBody, SsoRuleRow,
};
use rialto_protocol::api::{ErrorCode, TokenRow};
use rialto_protocol::base::codec::encode;
use rialto_protocol::base::ids::TokenId;
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::app::is_dns_label;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::model::token::Grant;
use rialto_protocol::wire::PROTOCOL_TRUST;

use super::{Answer, connect, creator_of, detached, no_such_provider, problem, secret_of};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment};
use crate::http::validity::catch_up;

/// The maximum length of a provider's name, which is also a part of its users' names.
const NAME_BYTES_MAX: usize = 20;
const SECRET_BYTES_MAX: usize = 4 << 10;
/// The number of hexadecimal digits in a rule's ID.
const ID_DIGITS: usize = 12;
/// The revocations that share a wait for the disk.
const REVOCATIONS_AT_ONCE: usize = 32;

pub async fn list(api: Shared, _: Options<NoOptions>) -> Answer<SsoProviders> {
    api.answer(|view| Ok(SsoProviders::of(&view))).await
}

pub async fn add(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<SsoProviderBody>,
) -> Answer<SsoProviderRow> {
    let SsoProviderBody { name, spec, client_secret, replace, .. } = body;
    api.trail.target(&name);
    if !is_dns_label(&name) || name.len() > NAME_BYTES_MAX {
        let message = format!("invalid name: use at most {NAME_BYTES_MAX} lower-case letters, digits and hyphens");
        return Err(Problem::invalid(message).at("name"));
    }
    if let Some((field, message)) = spec.fault() {
        return Err(Problem::invalid(message).at(field));
    }
    if client_secret.as_ref().is_some_and(|secret| spec.ci || !(1..=SECRET_BYTES_MAX).contains(&secret.len())) {
        let message = format!("a client secret has 1 to {SECRET_BYTES_MAX} bytes, and a provider for CI jobs has none");
        return Err(Problem::invalid(message).at("client_secret"));
    }
    let all = api.read(|view| SsoProviders::of(&view).providers).await?;
    let conflict = |message: String| Problem::new(ErrorCode::Conflict, message);
    let is_same_kind = |row: &SsoProviderRow| row.spec.issuer == spec.issuer && row.spec.ci == spec.ci;
    let is_twin = |row: &&SsoProviderRow| row.name != name && is_same_kind(row) && row.spec.audience == spec.audience;
    if let Some(twin) = all.iter().find(is_twin) {
        return Err(conflict(format!("provider {} has the same issuer and audience", twin.name)));
    }
    let keeps_secret = match all.iter().find(|row| row.name == name) {
        Some(_) if !replace => {
            return Err(
                conflict(format!("provider {name} already exists")).hint("pass --force to replace its settings")
            );
        }
        Some(old) if !is_same_kind(old) => {
            let message = format!("the rules of provider {name} are for another issuer or another kind of user");
            return Err(conflict(message).hint("remove the provider first"));
        }
        old => old.is_some_and(|old| old.has_secret && old.spec.audience == spec.audience),
    };
    if spec.trust_email || spec.redirect_localhost {
        let feature = if spec.trust_email { "--trust-email" } else { "--redirect-localhost" };
        api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_TRUST, feature: feature.into() }).await?;
    }
    connect(&api, &spec).map_err(problem)?.check().await.map_err(problem)?;
    api.trail.detail(&format!("{}{}", spec.issuer, if spec.trust_email { ", trusting its addresses" } else { "" }));
    let provider = Provider::new(spec, keeps_secret || client_secret.is_some());
    detached(async move {
        // The setting comes first, because it is refused while an older peer could not read the secret.
        change(&api, SettingChange::set(api.user(), CLUSTER, &name, &provider)).await?;
        if client_secret.is_some() || !keeps_secret {
            ignore_missing(api.secrets.put(secret_of(&name), client_secret.map(String::into_bytes)).await)?;
        }
        api.answer(move |view| {
            let row = SsoProviders::of(&view).providers.into_iter().find(|row| row.name == name);
            row.ok_or_else(|| no_such_provider(&name))
        })
        .await
    })
    .await
}

/// Removes the provider itself last, so that a repeated request completes an interrupted one.
pub async fn remove(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Answer<SsoRemoval> {
    catch_up(&api.handle).await?;
    let wanted = name.clone();
    let rules = api.read(move |view| {
        view.setting::<Provider>(CLUSTER, &wanted).ok_or_else(|| no_such_provider(&wanted))?;
        let own = view.settings_in::<Rule>(CLUSTER).into_iter().filter(|rule| rule.value.provider == wanted);
        Ok::<Vec<String>, Problem>(own.map(|rule| rule.name).collect())
    });
    let rules = rules.await??;
    detached(async move {
        for id in rules {
            ignore_missing(change(&api, SettingChange::remove::<Rule>(api.user(), CLUSTER, id)).await)?;
        }
        let removal = revoke(&api, &name, None).await?;
        ignore_missing(api.secrets.put(secret_of(&name), None).await)?;
        change(&api, SettingChange::remove::<Provider>(api.user(), CLUSTER, &name)).await?;
        api.answer_with(removal).await
    })
    .await
}

pub async fn add_rule(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(mut body): extract::Json<SsoRuleBody>,
) -> Answer<SsoRuleRow> {
    if body.namespaces.is_empty() && !body.cluster_admin {
        body.namespaces.push(api.namespace().into());
    }
    let rule = api.read(move |view| {
        let spec = view.setting::<Provider>(CLUSTER, &name).ok_or_else(|| no_such_provider(&name))?.value.spec;
        if let Some((field, message)) = body.fault(&spec) {
            return Err(Problem::invalid(message).at(field));
        }
        Rule::new(&view, &name, &spec, body).map_err(|missing| Problem::not_found(format!("namespace {missing}")))
    });
    let rule = rule.await??;
    // The same rule gets the same ID, so adding it again changes nothing.
    let id = blake3::hash(&encode(&rule)).to_hex()[..ID_DIGITS].to_string();
    change(&api, SettingChange::set(api.user(), CLUSTER, &id, &rule)).await?;
    let added = api.answer(move |view| Ok(rule.row(&view, id))).await?;
    api.trail.detail(&format!("rule {}: {}", added.data.id, added.data));
    Ok(added)
}

pub async fn remove_rule(api: Shared, Segment(id): Segment, _: Options<NoOptions>) -> Answer<SsoRemoval> {
    catch_up(&api.handle).await?;
    let found = api.read(move |view| {
        let missing = || Problem::not_found(format!("rule {id}")).hint("`rialto sso rule ls` lists the rules");
        let rule = view.setting::<Rule>(CLUSTER, &id).ok_or_else(missing)?.value;
        Ok::<_, Problem>((rule.provider.clone(), rule.row(&view, id)))
    });
    let (provider, rule) = found.await??;
    api.trail.detail(&rule.to_string());
    detached(async move {
        change(&api, SettingChange::remove::<Rule>(api.user(), CLUSTER, rule.id)).await?;
        api.answer_with(revoke(&api, &provider, Some(rule.access)).await?).await
    })
    .await
}

/// Revokes the valid tokens from a provider: all of them, or those that a rule with some access may have given.
async fn revoke(api: &Shared, provider: &str, access: Option<SsoAccess>) -> Result<SsoRemoval, Problem> {
    let (creator, by) = (creator_of(provider), api.caller.authority.clone());
    let grants = api.read(move |view| {
        let is_concerned = |row: &&TokenRow| {
            row.created_by == creator
                && access.as_ref().is_none_or(|access| access.may_have_given(&SsoAccess::of_token(row)))
        };
        let rows = view.tokens(&by, false).tokens;
        let grants = rows.iter().filter(is_concerned).filter_map(|row| view.token(&TokenId::from_hex(&row.id)?));
        grants.map(|(grant, _)| grant).collect::<Vec<Grant>>()
    });
    let grants = grants.await?;
    let mut removal = SsoRemoval::default();
    removal.revoked = grants.len() as u64;
    let revoke_one = |grant: Grant| {
        let (handle, by) = (api.handle.clone(), api.caller.authority.clone());
        async move { handle.request(Request::RevokeToken { grant, by }).await.map(drop) }
    };
    let requests: Vec<_> = grants.into_iter().map(revoke_one).collect();
    stream::iter(requests).buffer_unordered(REVOCATIONS_AT_ONCE).try_collect::<()>().await?;
    Ok(removal)
}

async fn change(api: &Shared, change: SettingChange) -> Result<(), RequestError> {
    api.handle.submit(ClientRequest::Setting(change)).await.map(drop)
}

fn ignore_missing<T>(result: Result<T, RequestError>) -> Result<(), RequestError> {
    match result {
        Ok(_) | Err(RequestError::NotFound(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
