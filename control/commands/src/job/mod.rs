//! What the commands of all dialects share: options, submissions, changes and the view of the queue.

pub(crate) mod change;
pub(crate) mod exported;
pub(crate) mod feasible;
pub(crate) mod kept;
pub(crate) mod options;
pub(crate) mod outcomes;
pub mod public;
pub(crate) mod refusal;
pub(crate) mod request;
pub(crate) mod select;
pub(crate) mod submit;
pub(crate) mod view;
