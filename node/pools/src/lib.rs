//! Runs the providers of machine pools.
