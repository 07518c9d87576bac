//! Writes the daemon's log to standard error, as text or as one JSON object per line.

mod journal;
mod targets;

use std::fmt;
use std::io::{IsTerminal, Write, stderr};

use rialto_node_base::sys::process::wall_ms;
use rialto_protocol::base::time::rfc3339;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

use crate::config::{LogFormat, Settings};

/// The variable that holds the log filter.
pub(crate) const FILTER_VARIABLE: &str = "RIALTO_LOG";
/// The log filter unless `RIALTO_LOG` is set. It quiets libraries that are verbose at the info level.
const FILTER: &str = "info,automerge=warn,hickory_proto=warn,libp2p_swarm=warn,netlink_packet_route=error";

/// Installs the process's logger. It must be called only once.
pub fn start(format: LogFormat) {
    install(format, std::env::var(FILTER_VARIABLE).ok().as_deref());
}

/// Like [`start`], with the format and the filter of `settings`.
pub fn start_with(settings: &Settings) {
    install(settings.config.log_format, settings.log_filter.as_deref());
}

fn install(format: LogFormat, filter: Option<&str>) {
    let filter = filter.and_then(targets::filter).unwrap_or_else(|| EnvFilter::new(FILTER));
    let is_journal = journal::is_connected();
    let writer = if is_journal { BoxMakeWriter::new(journal::Journal) } else { BoxMakeWriter::new(stderr) };
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_target(false);
    // The fields of a span are text in both formats.
    let log = log.fmt_fields(debug_fn(text_field).delimited(" "));

    match format {
        // The journal adds its own time stamp.
        LogFormat::Text if is_journal => log.with_ansi(false).without_time().init(),
        LogFormat::Text => log.with_ansi(stderr().is_terminal()).init(),
        LogFormat::Json => log.event_format(Json).init(),
    }

    if is_journal || format == LogFormat::Json {
        std::panic::set_hook(Box::new(move |panic| report_fatal(format, &panic.to_string())));
    }
}

/// Writes an error that ends the process or a thread. No filter suppresses it.
pub fn report_fatal(format: LogFormat, message: &str) {
    let text = match format {
        LogFormat::Text => format!("rialtod: {message}"),
        LogFormat::Json => {
            let mut line = JsonLine::new("error", "rialtod");
            line.push("message", message);
            line.to_string()
        }
    };

    if journal::is_connected() {
        let _ = journal::Entry::new(Level::ERROR, stderr()).write_all(text.as_bytes());
    } else {
        eprintln!("{text}");
    }
}

/// Writes one field of a text line. Control characters are escaped, so that a user's text cannot forge a line.
fn text_field(out: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }
    let text = format!("{value:?}");
    text.chars().try_for_each(|c| if c.is_control() { write!(out, "{}", c.escape_debug()) } else { out.write_char(c) })
}

struct Json;

impl<S, N> FormatEvent<S, N> for Json
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let metadata = event.metadata();
        let mut line =
            JsonLine::new(&metadata.level().as_str().to_ascii_lowercase(), &targets::released(metadata.target()));
        event.record(&mut line);

        // A library may open spans of its own within that of a request or a worker, so take the outermost.
        if let Some(span) = context.event_scope().and_then(|scope| scope.from_root().next()) {
            let extensions = span.extensions();
            let fields = extensions.get::<FormattedFields<N>>().map_or("", |fields| fields.fields.as_str());
            line.push("span", format!("{}{{{fields}}}", span.name()));
        }

        writeln!(out, "{line}")
    }
}

/// The fields of one line, in order.
struct JsonLine(Vec<(String, Value)>);

impl JsonLine {
    fn new(level: &str, target: &str) -> Self {
        let mut line = Self(Vec::new());
        line.push("time", rfc3339(wall_ms()));
        line.push("level", level);
        line.push("target", target);
        line
    }

    /// Adds a field. A name that is already taken gets a trailing underscore.
    fn push(&mut self, name: &str, value: impl Into<Value>) {
        let mut name = name.to_owned();
        while self.0.iter().any(|(taken, _)| *taken == name) {
            name.push('_');
        }
        self.0.push((name, value.into()));
    }
}

impl Visit for JsonLine {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field.name(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field.name(), value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field.name(), value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field.name(), value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field.name(), value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field.name(), value);
    }
}

impl fmt::Display for JsonLine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields: Vec<String> =
            self.0.iter().map(|(name, value)| format!("{}:{value}", Value::from(&**name))).collect();
        // JSON allows the control characters from U+007F up unescaped, but terminals act on them.
        let mut write =
            |c: char| if c.is_control() { write!(out, "\\u{:04x}", u32::from(c)) } else { write!(out, "{c}") };
        format!("{{{}}}", fields.join(",")).chars().try_for_each(&mut write)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_json_line_names_its_span_and_keeps_its_own_fields() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap()));
        let log = log.fmt_fields(debug_fn(text_field).delimited(" ")).event_format(Json).finish();
        tracing::subscriber::with_default(log, || {
            tracing::info_span!("request", id = 7, app = %"shop").in_scope(|| tracing::info!(id = 1, "inside"));
            tracing::info!("outside");
        });

        let text = std::fs::read_to_string(file.path()).unwrap();
        let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines[0]["span"], "request{id=7 app=shop}");
        assert!(lines[0]["message"] == "inside" && lines[0]["id"] == 1, "{text}");
        assert!(lines[1].get("span").is_none(), "{text}");
    }
}
