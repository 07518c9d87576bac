//! The encrypted tunnel between machines.
