//! The entry point: picks the command from the program's name and arguments, runs it and returns its exit code.
//!
//! - [`roles`]: the servers and mounts of a cluster, each in its own process
//! - [`up`]: all of them on one machine
//! - `early_start`: runs a job command before the constructors of the servers' libraries
//! - `libstdcxx`: the one function that libstdc++ needs and an older glibc lacks
//!
//! The crate `cli` has the arguments and all other commands. Optimised code is slow to compile, so little belongs here.

#[cfg(all(target_env = "gnu", not(test)))]
#[allow(unsafe_code)]
mod early_start;
#[allow(unsafe_code)]
mod libstdcxx;
mod roles;
mod up;

use std::ffi::{CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;

use cli::launch::{Launch, mount};
use cli::term::errors;
use cli::term::logging::LogOptions;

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

fn launch(command: Launch, log: &LogOptions) -> anyhow::Result<ExitCode> {
    ha::oom::protect();
    match command {
        Launch::Up(options) => up::run(options, log),
        Launch::Init(options) => roles::namespace_server::init(&options),
        Launch::Namespace(options) => roles::namespace_server::run(&options),
        Launch::NamespaceAdd(options) => roles::namespace_server::add(&options),
        Launch::NamespaceMove(options) => roles::namespace_server::move_to(&options),
        Launch::Brick(options) => roles::brick::run(options),
        Launch::Master(options) => roles::master::run(options),
        Launch::Agent(options) => roles::agent::run(options, log),
        Launch::Supervisor(options) => roles::agent::supervise(options),
        Launch::VmSupervisor(options) => roles::agent::supervise_vm(options),
    }
}

fn main() -> ExitCode {
    let mut args: Vec<OsString> = std::env::args_os().collect();
    let name = args.first().and_then(|path| Path::new(path).file_name()).unwrap_or_default().to_owned();
    name_process(&name);
    if let Some((at, tool)) =
        args.iter().take(2).enumerate().find_map(|(at, arg)| Some((at, commands::called(arg)?)))
    {
        if let Err(error) = cli::process::arguments::hide(commands::public::masked) {
            eprintln!("warning: other users can see this command's variables: {error:#}");
        }
        return tool(args.split_off(at + 1));
    }
    if mount::NAMES.iter().any(|known| name == *known) {
        return roles::mount::main(args.split_off(1));
    }
    if name == mount::UMOUNT_PROGRAM {
        return roles::mount::umount::main(args.split_off(1));
    }
    if args.get(1).is_some_and(|a| a == roles::mount::keeper::NAME) {
        return roles::mount::keeper::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == roles::mount::parent::NAME) {
        return roles::mount::parent::main();
    }
    if args.get(1).is_some_and(|a| a == "mount") {
        return roles::mount::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == "shepherd") {
        return scheduler::shepherd::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == commands::drmaa::NAME) {
        return commands::drmaa::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == pmi::NAME) {
        return pmi::main();
    }
    if args.get(1).is_some_and(|a| a == ha::stage::NAME) {
        return ha::stage::main(args.split_off(2));
    }
    if args.get(1).is_some_and(|a| a == vm::host::runner::NAME) {
        return vm::host::runner::main(args.split_off(2));
    }
    match cli::run(args, launch) {
        Ok(code) => code,
        Err(error) => {
            errors::report(&error);
            ExitCode::FAILURE
        }
    }
}
