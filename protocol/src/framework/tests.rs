//! Tests of the table, its journal and its merges.
