//! The hosts, processes and mounts of MooseFS or GlusterFS.
//!
//! A server runs in mount, UTS and PID namespaces of its own. The mount namespace replaces the machine's state directories
//! with directories of the benchmark. The PID namespace ends the daemons that a server forks when the server ends.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use brickyard_tests::cluster::{Workshop, mounts_below, unmount_below};
use brickyard_tests::hardware::{Hardware, ModelDisk};
use brickyard_tests::hosts::Process;
use brickyard_tests::netns::{Host, World};
use brickyard_tests::{Run, wait};
use rustix::mount::UnmountFlags;

/// The longest wait for a server or a mount.
pub const READY_LIMIT: Duration = Duration::from_secs(120);

/// Arguments: the host name, the host's directory, the directories to replace, `--`, and the command.
/// The shell stays as process 1, because a server that changes its user loses the signal for its parent's death.
const ISOLATE: &str = r#"
    hostname "$1"; root=$2; shift 2
    while [ "$1" != -- ]; do mkdir -p "$root$1"; mount --no-mtab --bind "$root$1" "$1"; shift; done; shift
    "$@"; exit"#;

/// A host for a server, with a directory of its own.
#[derive(Debug)]
pub struct ServerHost {
    pub host: Host,
    pub dir: PathBuf,
    name: String,
    private_dirs: &'static [&'static str],
}

impl ServerHost {
    /// The prefix that makes a command run on this host and see its private directories.
    fn enter(&self) -> Vec<OsString> {
        let mut prefix = self.host.enter();
        let unshare = ["unshare", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"];
        prefix
            .extend(unshare.into_iter().chain(["sh", "-ec", ISOLATE, "sh", &self.name]).map(OsString::from));
        prefix.push(self.dir.clone().into());
        prefix.extend(self.private_dirs.iter().chain(&["--"]).map(OsString::from));
        prefix
    }

    /// A command on this host.
    pub fn run(&self, program: &str) -> Run {
        let enter = self.enter();
        Run::new(&enter[0]).args(&enter[1..]).arg(program)
    }
}

/// The processes of a peer. Dropping it kills them and removes their data.
#[derive(Debug)]
pub struct PeerCluster {
    /// The servers, in the order of their start.
    pub servers: Vec<Process>,
    clients: Vec<Client>,
    hardware: Hardware,
    /// The model disks of the servers.
    pub disks: Vec<ModelDisk>,
    world: World,
    workshop: Workshop,
}

#[derive(Debug)]
struct Client {
    process: Process,
    mountpoint: PathBuf,
}

impl PeerCluster {
    /// A network without hosts.
    pub fn new(hardware: Hardware) -> Result<PeerCluster> {
        let world = World::on(hardware)?;
        let workshop = Workshop::new()?;
        Ok(PeerCluster {
            servers: Vec::new(),
            clients: Vec::new(),
            hardware,
            disks: Vec::new(),
            world,
            workshop,
        })
    }

    /// Adds a host for file data. Its directory is on a disk like a brick's.
    pub fn add_disk_host(&mut self, name: &str, private_dirs: &'static [&'static str]) -> Result<ServerHost> {
        let host = self.add_host(name, private_dirs)?;
        self.disks.extend(self.hardware.mount_data_disk(&host.dir)?);
        Ok(host)
    }

    /// Adds a host for metadata. Its directory is on a disk like a namespace server's.
    pub fn add_metadata_host(
        &mut self,
        name: &str,
        private_dirs: &'static [&'static str],
    ) -> Result<ServerHost> {
        let host = self.add_host(name, private_dirs)?;
        self.disks.extend(self.hardware.mount_namespace_disk(&host.dir)?);
        Ok(host)
    }

    /// Adds a host on which each of `private_dirs` is an empty directory.
    fn add_host(&mut self, name: &str, private_dirs: &'static [&'static str]) -> Result<ServerHost> {
        let (host, dir) = (self.world.host()?, self.workshop.dir(name)?);
        Ok(ServerHost { host, dir, name: name.to_owned(), private_dirs })
    }

    /// Starts a server that stays in the foreground, and waits until it listens on a TCP port.
    pub fn start_server(
        &mut self,
        on: &ServerHost,
        program: &str,
        args: Vec<OsString>,
        port: u16,
    ) -> Result<()> {
        let mut server = Process::entering(&on.name, &on.host, on.enter(), Path::new(program), args);
        server.spawn()?;
        let listening = wait_for(&mut server, "listen", || {
            let sockets = on.host.run("ss").args(["-Hltn", &format!("sport = :{port}")]).ok()?;
            Ok(!sockets.stdout.is_empty())
        });
        self.servers.push(server);
        listening
    }

    /// Adds a client on a new host. `args` gets the mount point, and must keep the program in the foreground.
    pub fn add_client(&mut self, program: &str, args: impl Fn(&Path) -> Vec<OsString>) -> Result<()> {
        let name = format!("mount{}", self.clients.len() + 1);
        let mountpoint = self.workshop.dir(&name)?;
        let process = Process::new(&name, &self.world.host()?, Path::new(program), args(&mountpoint));
        self.clients.push(Client { process, mountpoint });
        Ok(())
    }

    /// Mounts all clients.
    pub fn mount(&mut self) -> Result<()> {
        for Client { process, mountpoint } in &mut self.clients {
            process.spawn()?;
            wait_for(process, "mount", || Ok(!mounts_below(mountpoint).is_empty()))?;
        }
        Ok(())
    }

    /// Unmounts all clients, and waits until their processes have ended.
    pub fn unmount(&mut self) -> Result<()> {
        for Client { mountpoint, .. } in &self.clients {
            rustix::mount::unmount(mountpoint, UnmountFlags::empty())
                .with_context(|| format!("cannot unmount {}", mountpoint.display()))?;
        }
        self.clients.iter_mut().try_for_each(|client| client.process.wait_end().map(drop))
    }

    /// The mount points of the clients.
    pub fn mountpoints(&self) -> Vec<PathBuf> {
        self.clients.iter().map(|client| client.mountpoint.clone()).collect()
    }

    /// The servers and the clients.
    pub fn processes(&self) -> Vec<&Process> {
        self.servers.iter().chain(self.clients.iter().map(|client| &client.process)).collect()
    }
}

impl Drop for PeerCluster {
    fn drop(&mut self) {
        let hosts: Vec<Host> = self.processes().iter().map(|process| process.host().clone()).collect();
        self.disks.clear();
        unmount_below(self.workshop.path());
        self.clients.clear();
        self.servers.clear();
        // The daemons in a PID namespace end a moment later, and may create files until then.
        for host in hosts {
            let what = format!("the end of all processes on {}", host.label());
            if let Err(error) = wait::until_true(&what, READY_LIMIT, || Ok(host.pids()?.is_empty())) {
                eprintln!("{error:#}");
            }
        }
    }
}

/// Waits for a condition. The error has the process's log if the process ends or the deadline passes.
fn wait_for(process: &mut Process, verb: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    wait::until_true(verb, READY_LIMIT, || match process.try_end()? {
        Some(status) => bail!("the process ended with {status}"),
        None => condition(),
    })
    .with_context(|| format!("{} did not {verb}; its log:\n{}", process.name(), process.log().tail(20)))
}
