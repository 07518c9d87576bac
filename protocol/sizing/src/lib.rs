//! Summaries of measured use, and the reservations that they recommend. This crate performs no I/O.
