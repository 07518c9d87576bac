//! Targets, incidents and their messages.
