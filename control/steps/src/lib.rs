//! The processes at the server end of a [stream](ha::stream): the tasks of a step, and the command of an interactive job.
//!
//! | module | owns |
//! |---|---|
//! | [`relay`] | serving a stream, and the rule that a success waits for the files |
//! | [`tasks`] | starting, measuring and ending the tasks of a step on one host |
//! | [`x11`] | forwarding X connections between a task and the user's display |

mod process;
pub mod relay;
pub mod tasks;
mod tie;
pub mod x11;

pub use process::{raise_file_limit, read_burst};
pub use tasks::CGROUPS_VARIABLE;
