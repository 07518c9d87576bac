//! The keys of a route.

use super::Shape::{Duration, Either, Integer, Named, Needs, OneOf, OneOrMore, OrNothing, Switch, Text};
use super::{Level, Shape, supported};

const PORT: Shape = Integer(1, u16::MAX as i64);
const HEADERS: Shape = Named(&OrNothing(&Text));

pub const ROUTE: Level = Level {
    name: "a route",
    path: "services.NAME.x-rialto.routes",
    keys: &[
        supported("host", Text, "a name, `*.NAME` for one more label, or `auto` for a name below the cluster domain"),
        supported("path", Text, "a prefix of whole segments, such as `/api`; default `/`"),
        supported(
            "port",
            PORT,
            "default: the only TCP port in `ports` and `expose`, else `PORT` in `environment`, else that of `health`",
        ),
        supported("protocol", OneOf(&["http", "h2c", "https"]), "what the tasks speak; `h2c` is HTTP/2 without TLS"),
        supported("strip_prefix", Switch, "the tasks get the path without the prefix"),
        supported("plain_http", Switch, "serve HTTP too, instead of redirecting it to HTTPS"),
        supported("redirect", Either(&[Text, Needs(&REDIRECT, &["to"])]), "send every request to this URL or path"),
        supported("max_body", Text, "the largest body of a request, such as `10m`; default: no limit"),
        supported(
            "response_timeout",
            Duration,
            "the longest wait for a response to begin; default `60s`, `0s` for none",
        ),
        supported("idle_timeout", Duration, "the longest silence in a body or a WebSocket"),
        supported("allow", OneOrMore, "the addresses and ranges of the clients that may use the route"),
        supported("basic_auth", Text, "a top-level secret with one line `USER:PASSWORD` for each user"),
        supported("certificate", Text, "a top-level secret with the certificate chain and its key, in PEM format"),
        supported("sticky", Switch, "a cookie keeps each client at one task"),
        supported("compress", Switch, "compress text for the clients that accept that"),
        supported("request_headers", HEADERS, "set these headers for the task; an empty value removes one"),
        supported("response_headers", HEADERS, "set these headers for the client; an empty value removes one"),
        supported("forward_auth", Needs(&FORWARD_AUTH, &["service", "port"]), "a service decides on each request"),
        supported(
            "passthrough",
            Either(&[PORT, Needs(&PASSTHROUGH, &["port"])]),
            "give the host's TLS connections to this port unopened; `port` gets its plain HTTP, by default 80",
        ),
    ],
};

pub const FORWARD_AUTH: Level = Level {
    name: "forward_auth",
    path: "services.NAME.x-rialto.routes.forward_auth",
    keys: &[
        supported("service", Text, "the service that gets the headers of each request first"),
        supported("app", Text, "the service's app in the same namespace; default: this one"),
        supported("port", PORT, "the port in the service's containers"),
        supported("path", Text, "the path and query that the proxy asks for; default `/`"),
        supported("headers", OneOrMore, "the headers that an admitted request takes from the service's response"),
    ],
};

pub const PASSTHROUGH: Level = Level {
    name: "passthrough",
    path: "services.NAME.x-rialto.routes.passthrough",
    keys: &[
        supported("port", PORT, "the port in the container that speaks TLS"),
        supported("proxy_protocol", Switch, "name the client at the start of each connection, in the PROXY protocol"),
    ],
};

pub const REDIRECT: Level = Level {
    name: "a redirect",
    path: "services.NAME.x-rialto.routes.redirect",
    keys: &[
        supported("to", Text, "a URL or an absolute path"),
        supported("status", Integer(301, 308), "301, 302, 303, 307 or 308; default 308"),
        supported("keep_path", Switch, "append the request's path and query; default: only to a URL without a path"),
    ],
};
