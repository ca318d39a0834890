//! The process that loads libpmix for one step. Its standard input is a socket to the server, and it ends when that closes.

use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;

use super::channel::{self, Ready, Setup};
use super::library::{Library, Proc, Value};
use super::{port, upcalls};
use crate::plan::Plan;

/// The variables on which the server and its clients must agree. The other stores of libpmix are files, whose paths are
/// unknown until the library runs.
pub const SHARED_SETTINGS: [(&str, &str); 3] = [
    ("PMIX_GDS_MODULE", "hash"),
    ("PMIX_SECURITY_MODE", "native"),
    ("PMIX_BFROP_BUFFER_TYPE", "PMIX_BFROP_BUFFER_NON_DESC"),
];

/// The variables of the server alone.
pub const OWN_SETTINGS: [(&str, &str); 2] = [
    ("PMIX_MCA_gds", "hash"),
    // hwloc finds processors, memory and network devices without its plugins, which would probe the GPUs.
    ("HWLOC_PLUGINS_PATH", "/nonexistent"),
];

/// The name that the servers of a step have in PMIx.
pub fn server_namespace(plan: &Plan) -> String {
    format!("{}-servers", plan.namespace())
}

/// Runs the hidden subcommand [`NAME`](super::NAME).
pub fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    // A signal for the whole job is meant for the tasks, and they need this process until they end.
    nix::sys::signal::SigSet::all().thread_block()?;
    let socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let Setup { plan, library, directory, key } = channel::read(&socket)?;
    let library = Library::load(&library)?;
    let major_version = library.major_version()?;
    upcalls::start(&library, &plan, socket.try_clone()?, &settings(&plan, &directory))?;
    let address = port::lock(&key)
        .map_err(|error| format!("can't lock the port of libpmix with a TCP signature: {error}"))?;
    let namespace = plan.namespace();
    let ranks = &plan.own_host().ranks;
    library.register_program(&namespace, ranks.len(), &facts(&plan, &directory))?;
    for rank in ranks {
        library.register_task(&Proc::new(&namespace, *rank))?;
    }
    channel::write(&socket, &Ready { address, major_version })?;
    while let Ok(order) = channel::read(&socket) {
        upcalls::obey(&library, order)?;
    }
    Ok(library.stop()?)
}

fn settings(plan: &Plan, directory: &Path) -> Vec<(&'static str, Value)> {
    let directory = || Value::text(directory.as_os_str().as_bytes());
    vec![
        ("pmix.srv.nspace", Value::text(server_namespace(plan))),
        ("pmix.srv.rank", Value::Rank(plan.own as u32)),
        ("pmix.hname", Value::text(&*plan.own_host().name)),
        ("pmix.srvr.tmpdir", directory()),
        ("pmix.sys.tmpdir", directory()),
        ("pmix.tcp.disipv6", Value::Flag(true)),
        // Otherwise each rank probes the processors and the PCI devices, which is most of its start.
        ("pmix.srvr.share", Value::Flag(true)),
    ]
}

/// What a task can ask about its program. libpmix derives the facts of each rank from the two maps.
fn facts(plan: &Plan, directory: &Path) -> Vec<(&'static str, Value)> {
    let list = |ranks: &[u32]| ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let hosts = || plan.hosts.iter().filter(|host| !host.ranks.is_empty());
    let names: Vec<&str> = hosts().map(|host| host.name.as_str()).collect();
    let ranks: Vec<String> = hosts().map(|host| list(&host.ranks)).collect();
    let own = &plan.own_host().ranks;
    vec![
        ("pmix.jobid", Value::text(format!("{}.{}", plan.job, plan.step))),
        ("pmix.univ.size", Value::Count(plan.size())),
        ("pmix.job.size", Value::Count(plan.size())),
        ("pmix.max.size", Value::Count(plan.size())),
        ("pmix.job.napps", Value::Count(1)),
        ("pmix.appnum", Value::Count(0)),
        ("pmix.nmap", Value::text(format!("pmix[{}]", names.join(",")))),
        ("pmix.pmap", Value::text(format!("pmix[{}]", ranks.join(";")))),
        ("pmix.local.size", Value::Count(own.len() as u32)),
        ("pmix.node.size", Value::Count(own.len() as u32)),
        ("pmix.lpeers", Value::text(list(own))),
        ("pmix.tmpdir", Value::text(directory.as_os_str().as_bytes())),
        ("pmix.nsdir", Value::text(directory.join("program").as_os_str().as_bytes())),
        ("pmix.tdir.rmclean", Value::Flag(true)),
    ]
}
