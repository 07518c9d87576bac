//! `rialto context login`: signs in at an identity provider, and stores the token in a context.

mod redirect;

use std::path::PathBuf;
use std::time::Duration;

use rialto_client::{Client, Context};
use rialto_operations::sign_in::{SignInCode, SignInExchange, SignedIn, SsoAccess};
use rialto_protocol::api::ErrorCode;

use self::redirect::Receiver;
use super::context::{argument_or_stdin, store};
use crate::args::{EndpointArgs, SignIn};
use crate::contexts::{Contexts, uses_ssh};
use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::{Output, report};
use crate::peer::{self, variable};

/// The time that the user has at the provider.
const TIMEOUT: Duration = Duration::from_secs(10 * 60);

pub async fn login(endpoint: &EndpointArgs, out: Output, options: SignIn) -> Result<(), Failure> {
    let selected = || peer::selected_context(endpoint);
    let name = options.name.clone().map_or_else(selected, |name| Ok(Some(name)))?.ok_or_else(|| {
        Failure::usage("no context is selected")
            .hint("create one with `rialto context login NAME --api https://HOST:PORT`")
    })?;
    let stored = Contexts::load()?.contexts.remove(&name);
    let api = || variable("RIALTO_API").map(|api| api.to_string_lossy().into_owned());
    let mut context = match (endpoint.api.clone(), stored) {
        (None, Some(stored)) if uses_ssh(&stored) => {
            let failure = Failure::new(Exit::Refused, format!("context {name} uses SSH, which needs no sign-in"));
            return Err(failure.hint("create another with `rialto context login NAME --api https://HOST:PORT`"));
        }
        (None, Some(stored)) => stored,
        (given, _) => {
            let missing = || Failure::new(Exit::NotFound, format!("context {name} not found"));
            let api = given.or_else(api).ok_or_else(|| missing().hint("create it with --api https://HOST:PORT"))?;
            new_context(&api, endpoint.ca_cert.clone()).await?
        }
    };
    let client = connect(&mut context).await?;
    let signed_in = match options.identity_token.clone() {
        Some(token) => {
            let mut body = SignInExchange::default();
            (body.identity_token, body.role) = (argument_or_stdin(token, "Identity token: ")?, options.role);
            client.exchange_identity(&body).await?.data
        }
        None => in_browser(&client, &options).await?,
    };
    let SignedIn { issued, alternatives, .. } = signed_in;
    context.token = issued.token;
    let (row, is_current) = (issued.row, store(&name, context, true)?);
    report(format!("signed in as {}, {}, until {}", row.user, SsoAccess::of_token(&row), human::time(&row.expires_at)));
    for access in alternatives {
        report(format!("with `--role {}` you would be {access}", access.role));
    }
    if !is_current && selected()?.as_ref() != Some(&name) {
        report(format!("select the context with `rialto context use {name}` or --context"));
    }
    if variable("RIALTO_API_TOKEN").is_some() {
        report("warning: RIALTO_API_TOKEN is set, and overrides the context's token");
    }
    out.data(&row, String::new)
}

/// Returns a client without a token, because a peer would refuse an expired one.
async fn connect(context: &mut Context) -> Result<Client, Failure> {
    context.token.clear();
    context.connect().await.map_err(|error| Failure::usage(error.to_string()))
}

/// Builds a context without a token. If the peers use the cluster's own root, it follows that root and their addresses.
async fn new_context(api: &str, root: Option<PathBuf>) -> Result<Context, Failure> {
    let mut given = Context::default();
    given.addresses = api.split(',').map(str::trim).filter(|one| !one.is_empty()).map(String::from).collect();
    let root = root.or_else(|| variable("RIALTO_CA_CERT").map(PathBuf::from));
    given.root = root.as_deref().map(peer::read_certificates).transpose()?;
    let info = connect(&mut given).await?.tls().await?;
    let mut following = given.clone();
    (following.root, following.server_name) = (info.root, info.server_name);
    let has_own_root = following.server_name.is_some() && connect(&mut following).await?.tls().await.is_ok();
    Ok(if has_own_root { following } else { given })
}

async fn in_browser(client: &Client, options: &SignIn) -> Result<SignedIn, Failure> {
    let offered = client.sign_in_options().await.map_err(|error| match error.code() {
        Some(ErrorCode::Unauthorized) => super::sso::unsupported(),
        _ => error.into(),
    });
    let offered = offered?.data;
    let provider = choose_provider(&offered.providers, options.provider.as_deref())?;
    let host = if offered.redirect_localhost.contains(&provider) { "localhost" } else { "127.0.0.1" };
    let receiver = Receiver::bind(options.port).await?;
    let redirect_uri = receiver.uri(host)?;
    let start = client.begin_sign_in(&provider, &redirect_uri).await?.data;
    let page = if options.no_open { None } else { super::ui::open(&start.url).ok() };
    report(format!("sign in at {provider}{}:", if page.is_some() { " in your browser" } else { "" }));
    report(format!("  {}", start.url));
    report("if the browser runs on another machine, paste the address of the page that fails to load");
    let timed_out = |_| Failure::new(Exit::TimedOut, "the provider has not redirected the browser within 10 minutes");
    let (mut parameters, browser) =
        tokio::time::timeout(TIMEOUT, receiver.wait(&start.state)).await.map_err(timed_out)?;
    let result = match parameters.remove("code") {
        Some(value) => {
            let mut code = SignInCode::default();
            (code.provider, code.redirect_uri, code.verifier) = (provider, redirect_uri, start.verifier);
            (code.code, code.iss, code.role) = (value, parameters.remove("iss"), options.role);
            client.finish_sign_in(&code).await.map(|answer| answer.data).map_err(Failure::from)
        }
        None => {
            let why = parameters.remove("error_description").or_else(|| parameters.remove("error"));
            Err(Failure::new(Exit::Refused, format!("{provider} refused the sign-in: {}", why.unwrap_or_default())))
        }
    };
    if let Some(browser) = browser {
        let text = match &result {
            Ok(signed_in) => format!("Signed in to Rialto as {}. You can close this page.", signed_in.issued.row.user),
            Err(failure) => format!("The sign-in has failed: {}", failure.message),
        };
        redirect::respond(browser, "200 OK", &text).await;
    }
    result
}

fn choose_provider(offered: &[String], wanted: Option<&str>) -> Result<String, Failure> {
    let choose = format!("choose one with --provider: {}", offered.join(", "));
    match (wanted, offered) {
        (_, []) => Err(Failure::new(Exit::Refused, "the cluster has no identity provider for people")
            .hint("a cluster administrator can add one with `rialto sso create`")),
        (None, [only]) => Ok(only.clone()),
        (None, _) => Err(Failure::usage("the cluster has several identity providers").hint(choose)),
        (Some(name), _) if offered.iter().any(|one| one == name) => Ok(name.into()),
        (Some(name), _) => {
            Err(Failure::new(Exit::NotFound, format!("identity provider {name} not found")).hint(choose))
        }
    }
}
