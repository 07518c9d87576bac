//! `rialto route status` and `rialto route update`: show and change the cluster's settings for routes.

use rialto_client::Client;
use rialto_protocol::model::route::RouteSettingsChange;

use crate::amounts::NONE;
use crate::args::RouteConfig;
use crate::exit::Failure;
use crate::output::Output;
use crate::table;

pub async fn config(client: &Client, out: Output, args: RouteConfig) -> Result<(), Failure> {
    let mut change = RouteSettingsChange::default();
    change.domain = args.domain.map(|domain| if domain == NONE { String::new() } else { domain });
    change.trusted_proxies = args.trust.map(|ranges| if ranges == [NONE] { Vec::new() } else { ranges });
    change.access_log = (args.access_log || args.no_access_log).then_some(args.access_log);
    let settings = match change == RouteSettingsChange::default() {
        true => client.route_settings().await?.data,
        false => client.change_route_settings(&change).await?.data,
    };
    let or_none = |text: String| if text.is_empty() { NONE.into() } else { text };
    out.data(&settings, || {
        table::pairs(&[
            ("domain", or_none(settings.domain.clone().unwrap_or_default())),
            ("trusted proxies", or_none(settings.trusted_proxies.join(", "))),
            ("access log", if settings.access_log { "on" } else { "off" }.into()),
        ])
    })
}
