//! Lists the routes of a service.

use super::{Settings, duration, quoted, size};
use crate::model::ServiceSpec;
use crate::model::volume::Named;

const KEY: &str = "x-rialto.routes";

/// Each option of a route has a key of its own, because a long value would be shortened.
pub(super) fn list(all: &mut Settings, service: &ServiceSpec) {
    let secret = |named: &Named| match named {
        Named::Own(name) => name.clone(),
        Named::Shared { name, external } => format!("{name} ({})", if *external { "external" } else { "shared" }),
    };
    for route in &service.options().routes {
        let address = route.address();
        let key = |name: &str| format!("{KEY}[{address}].{name}");
        all.list(KEY, [&address]);
        all.optional(key("port"), route.port);
        all.optional(key("protocol"), route.h2c.then_some("h2c").or(route.https.then_some("https")));
        all.unless_default(key("strip_prefix"), &route.strip_prefix);
        all.unless_default(key("plain_http"), &route.plain_http);
        if let Some(redirect) = &route.redirect {
            all.set(key("redirect.to"), quoted(&redirect.to));
            all.set(key("redirect.status"), redirect.status);
            all.unless_default(key("redirect.keep_path"), &redirect.keep_path);
        }
        all.optional(key("max_body"), route.max_body_bytes.map(size));
        all.optional(key("response_timeout"), route.response_timeout_ms.map(duration));
        all.optional(key("idle_timeout"), route.idle_timeout_ms.map(duration));
        all.list(key("allow"), &route.allow);
        all.optional(key("basic_auth"), route.basic_auth.as_ref().map(secret));
        all.optional(key("certificate"), route.certificate.as_ref().map(secret));
        all.unless_default(key("sticky"), &route.sticky);
        all.unless_default(key("compress"), &route.compress);
        all.mapping(key("request_headers"), &route.request_headers);
        all.mapping(key("response_headers"), &route.response_headers);
        if let Some(auth) = &route.forward_auth {
            all.optional(key("forward_auth.app"), auth.app.as_deref().map(quoted));
            all.set(key("forward_auth.service"), quoted(&auth.service));
            all.set(key("forward_auth.port"), auth.port);
            all.set(key("forward_auth.path"), quoted(&auth.path));
            all.list(key("forward_auth.headers"), &auth.headers);
        }
        if let Some(passthrough) = &route.passthrough {
            all.set(key("passthrough.port"), passthrough.port);
            all.unless_default(key("passthrough.proxy_protocol"), &passthrough.proxy_protocol);
        }
    }
}
