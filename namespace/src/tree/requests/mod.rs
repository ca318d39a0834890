//! Requests that read the tree or its change journal, and involve no lease.

mod journal;
mod moves;
mod queries;
