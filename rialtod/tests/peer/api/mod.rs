//! Tests of the HTTP API with real brains.

mod access;
mod audit;
mod calls;
mod compose;
mod dashboard;
mod explain;
mod fixture;
mod follow;
mod frameworks;
mod membership;
mod metrics;
mod openapi;
mod overload;
mod results;
mod samples;
mod tenants;
mod tokens;
