//! The forwarding of tasks' logs by OTLP over HTTP.
