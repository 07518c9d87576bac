//! The receivers of logs.
