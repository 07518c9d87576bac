//! Decides when a machine pool grows and shrinks. This crate performs no I/O.
