//! The keys of a route.

use super::Shape::{Duration, Either, Integer, Needs, OneOf, OneOrMore, Switch, Text};
use super::{Level, supported};

pub const ROUTE: Level = Level {
    name: "a route",
    path: "services.NAME.x-rialto.routes",
    keys: &[
        supported("host", Text, "a name, `*.NAME` for one more label, or `auto` for a name below the cluster domain"),
        supported("path", Text, "a prefix of whole segments, such as `/api`; default `/`"),
        supported(
            "port",
            Integer(1, u16::MAX as i64),
            "default: the only TCP port in `ports` and `expose`, else `PORT` in `environment`, else that of `health`",
        ),
        supported("protocol", OneOf(&["http", "h2c"]), "`h2c`: the tasks speak HTTP/2 without TLS"),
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
