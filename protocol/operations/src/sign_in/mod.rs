//! Identity providers and their rules.
