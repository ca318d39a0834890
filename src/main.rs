//! The entry point: picks the command from the program's name and arguments, runs it and returns its exit code.
//!
//! - [`cli`]: every subcommand and flag
//! - [`roles`]: the long-running processes of a cluster of several machines; [`up`]: all of them on one machine
//! - [`admin`]: commands that need the administrator's credential; [`user`]: commands that work through a mount
//! - [`machines`]: the commands for images and virtual machines
//! - [`node_admin`]: the commands that install and administer the machines, and their users
//! - [`monitor`]: the dashboard, health checks, alerts and metrics
//! - [`install`]: the program's links, units and manual pages
//! - [`term`]: output, errors, logs and the parsing of sizes and durations

#[macro_use]
mod term;
mod admin;
mod cli;
mod install;
mod machines;
mod monitor;
mod node_admin;
mod roles;
mod up;
mod user;

use std::ffi::{CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;

use term::errors;

/// glibc's allocator takes about a sixth of the processor time of metadata work.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A process that was started through `/proc/self/exe` would be called `exe` in `ps`.
fn name_process(name: &OsStr) {
    let named = CString::new(name.as_bytes())
        .map_err(std::io::Error::from)
        .and_then(|name| Ok(rustix::thread::set_name(&name)?));
    if let Err(error) = named {
        eprintln!("brickyard: cannot set the name of the process: {error}");
    }
}

fn main() -> ExitCode {
    let mut args: Vec<OsString> = std::env::args_os().collect();
    let name = args.first().and_then(|path| Path::new(path).file_name()).unwrap_or_default().to_owned();
    name_process(&name);
    if let Some(tool) = args.first().and_then(control::cli::called) {
        return tool(args.split_off(1));
    }
    if let Some(tool) = args.get(1).and_then(control::cli::called) {
        return tool(args.split_off(2));
    }
    if roles::mount::NAMES.iter().any(|known| name == *known) {
        return roles::mount::main(args.split_off(1));
    }
    if name == roles::mount::umount::PROGRAM {
        return roles::mount::umount::main(args.split_off(1));
    }
    if args.get(1).is_some_and(|a| a == roles::mount::keeper::NAME) {
        return roles::mount::keeper::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == "mount") {
        return roles::mount::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == "shepherd") {
        return control::shepherd::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == control::ha::stage::NAME) {
        return control::ha::stage::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == control::vm::host::runner::NAME) {
        return control::vm::host::runner::main(args.split_off(2));
    }
    match cli::run(args) {
        Ok(code) => code,
        Err(error) => {
            errors::say(&error);
            ExitCode::FAILURE
        }
    }
}
