//! `brickyard drmaa`: does for `libdrmaa.so` all that needs the cluster's files. It answers one request, and ends.
//!
//! | request | reply |
//! |---|---|
//! | `contact` | the control directory |
//! | `submit TASKS NAME=VALUE...` | the ids. `TASKS` is empty or `FIRST-LAST:STEP`. |
//! | `state ID` | one of the numbers `DRMAA_PS_*` |
//! | `control ACTION one\|all ID...` | nothing. With `all`, jobs to which the action does not apply are left out. |
//! | `wait any\|all MILLISECONDS ID...` | the id, the status and the usage of each job that has ended |
//!
//! A running application keeps its library through an upgrade, so these requests must keep their meaning.

mod control;
mod jobs;
mod native;
mod protocol;
mod start_time;
mod submit;

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};

use crate::{Failure, find, finish};
use jobs::TaskRef;
use protocol::{Code, Error};

/// The hidden subcommand that runs [`main`].
pub const NAME: &str = "drmaa";

/// Answers the request on standard input.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let serve = || {
        // This process has its own process group. Under `stty tostop` a warning would stop it for ever.
        SigSet::from(Signal::SIGTTOU).thread_block().map_err(std::io::Error::from)?;
        let is_misused = !args.is_empty() || std::io::stdin().is_terminal();
        let request = if is_misused { None } else { protocol::read(&mut std::io::stdin().lock()) };
        let request = request.ok_or_else(|| Failure::new("only libdrmaa.so runs this command"))?;
        let mut out = std::io::stdout().lock();
        Ok(out.write_all(&protocol::encode(answer(&request))).and_then(|()| out.flush())?)
    };
    finish(NAME, serve())
}

fn answer(request: &[String]) -> Result<Vec<String>, Error> {
    let words: Vec<&str> = request.iter().map(String::as_str).collect();
    let parse = |ids: &[&str]| ids.iter().map(|id| TaskRef::parse(id)).collect::<Result<Vec<_>, _>>();
    match &words[..] {
        ["contact"] => Ok(vec![
            std::path::absolute(find::layout()?.root()).map_err(Failure::from)?.display().to_string(),
        ]),
        ["submit", tasks, attributes @ ..] => submit::submit(tasks, attributes),
        ["state", id] => Ok(vec![jobs::state(TaskRef::parse(id)?)?.to_string()]),
        ["control", action, which, ids @ ..] => {
            control::apply(action, &parse(ids)?, *which == "all").map(|()| Vec::new())
        }
        ["wait", how_many, timeout_ms, ids @ ..] => {
            jobs::wait(&parse(ids)?, *how_many == "all", timeout_ms.parse().ok().map(Duration::from_millis))
        }
        _ => Err(Error::new(
            Code::Internal,
            "the program is older than libdrmaa.so, and does not know its request",
        )),
    }
}
