//! The compressed logs of ended tasks, and the search of logs.
