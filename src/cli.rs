//! Every subcommand and option of `brickyard`, in one place: names outsiders depend on.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;

use anyhow::Result;
use clap::{ArgGroup, Args, CommandFactory, Parser, Subcommand, ValueEnum};
use wire::handshake::PROTOCOL_VERSION;

use crate::admin::connection::default_credential;
use crate::admin::control_directory::advise;
use crate::admin::{
    backup, bricks, check, credentials, masters, members, salvage, services, sessions, status, stuck,
};
use crate::roles::{agent, brick, listen_address, master, member, token};
use crate::term::{errors, logging};
use crate::user::{clone, ha, quota, trash, watch};
use crate::{install, machines, monitor, node_admin, up};

/// What `--version` says: programs of the same protocol work together, whatever else is new in one.
static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{}, protocol {PROTOCOL_VERSION}", env!("CARGO_PKG_VERSION")));

#[derive(Debug, Parser)]
#[command(
    name = "brickyard",
    version = VERSION.as_str(),
    about = "A replicated cluster filesystem, with a batch scheduler and virtual machines on it",
    after_help = "The commands of the scheduler are subcommands too, and run by their own names where \
                  they are linked: qsub, qstat, qdel, qhold, qrls, qmod, qacct, qalter, qresub, qhost, \
                  qconf, qrsh, qlogin. Each has its own --help.",
    propagate_version = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(flatten)]
    log: LogOptions,
    #[command(subcommand)]
    command: Command,
}

/// How a long-running command logs, on standard error.
#[derive(Debug, Clone, Args)]
pub struct LogOptions {
    /// Form of log lines
    #[arg(long, global = true, value_enum, default_value = "text")]
    pub log_format: LogFormat,
    /// What to log: a level (error, warn, info, debug, trace) or a filter such as
    /// "warn,brickyard_namespace=debug"
    #[arg(long, global = true, env = "BRICKYARD_LOG", default_value = "info", hide_env_values = true)]
    pub log: String,
}

/// Form of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a whole cluster on this machine, in the foreground, and mount it
    ///
    /// Makes the cluster in DIR the first time and continues it afterwards. Prints
    /// "ready: MNT" on standard output when the mount is usable, and then the dashboard's address. Ctrl-C or SIGTERM unmounts and
    /// stops cleanly.
    Up(UpOptions),
    /// Make a cluster of several machines, and exit
    ///
    /// DIR gets the cluster's authority, the administrator's credential (DIR/admin.cred) and the
    /// first namespace member, which `brickyard namespace --dir DIR` runs.
    Init(member::InitOptions),
    /// Make a join token for one more machine, and print it
    Token(token::Options),
    /// List, revoke and renew the credentials of machines and administrators
    #[command(subcommand)]
    Credential(credentials::Order),
    /// Run a namespace member (names, the cluster map, who is alive), or look after those of a running cluster
    ///
    /// Three or five members go on when one or two are gone. The first is made by `brickyard init`, the
    /// others by `add`, or by starting them with --listen, --join and --token; from then on --dir is enough.
    Namespace(member::NamespaceOptions),
    /// Serve one or more bricks, or look after those of a running cluster
    ///
    /// The first time with --listen, --join and --token; from then on --dir is enough.
    Brick(brick::Options),
    /// Show bricks, chains and mounts of a running cluster
    Status(StatusOptions),
    /// Show who waits for which lock, and who holds it
    ///
    /// A lock of a machine that is gone is given up by itself when its time is over; `setfattr -n user.brickyard.lock.break -v GENERATION
    /// FILE` on a mount breaks one that somebody does not let go. `getfattr --only-values -n user.brickyard.lock FILE` shows all locks on
    /// a file.
    Stuck(StuckOptions),
    /// Show the mounts of a running cluster, and end the session of one that is gone
    #[command(subcommand)]
    Session(sessions::Order),
    /// Show and limit what directories hold in all and users have
    #[command(subcommand)]
    Quota(quota::Order),
    /// Verify the namespace and all bricks of a running cluster against each other
    ///
    /// Exit code 0: consistent; 1: problems, each listed; 2: it could not be checked; 3: consistent, after
    /// bad blocks were put right from other copies, or after --repair mended all that was wrong; 4: consistent, but notes
    /// tell of data that is lost, or may be. Of several the first of 2, 1, 4, 3 that applies.
    Check(CheckOptions),
    /// Get plain files off a brick directory, with no cluster
    ///
    /// For a disk that was pulled, or a cluster that is no more. Exit code 0: everything on this brick
    /// was salvaged; 1: some of it is lost or may be older than it was, as listed.
    Salvage(salvage::SalvageOptions),
    /// Tell what changes in a directory of a mount, one JSON object a line
    ///
    /// Whoever remembers the last index and asks --since it misses nothing and is told nothing twice: a backup, a mirror.
    /// Exit code 0: ended by a signal, by its reader, or since DIR was removed; 3: changes are missing, since what
    /// was asked for is not kept any more: look at all of DIR, then go on from the index that the last line tells.
    Watch(watch::WatchOptions),
    /// Keep removed files for some time, and get them back
    ///
    /// A removed file is moved to DIR/.trash/DATE, where DIR is the nearest directory above it of which root has said so (`brickyard trash keep
    /// DIR --for 30d`). What lies there are ordinary files: ls, cp and mv do as well as these commands.
    #[command(subcommand)]
    Trash(trash::Order),
    /// Copy a file or a tree within one mount, sharing its blocks
    ///
    /// The copy takes no space until either side is changed, but quotas count it in full. Files below 256 KiB are copied.
    /// Nothing is overwritten: DST must not exist, or must be a directory that has no entry with SRC's name.
    ///
    /// Like `cp -a`, it keeps modes, times, links, holes, special files, extended attributes and ACLs. It keeps owners when
    /// root runs it. It follows no symbolic link in the tree, and is not a snapshot of a tree that is being changed.
    ///
    /// Exit code 0: the copy is complete and durable; 1: it was refused, or the listed entries are missing from it.
    Clone(clone::CloneOptions),
    /// Back up a directory of a mount, incrementally and with dated versions
    Backup(backup::BackupOptions),
    /// Restore files from a backup, or list its versions
    Restore(backup::RestoreOptions),
    /// Run the scheduler's master, or look after the masters of a cluster
    ///
    /// Run it on two or three machines. One is active, and the others take over when it dies, hangs or is cut off.
    Master(master::Options),
    /// Run the agent, which runs jobs, services and virtual machines on this machine
    Agent(agent::Options),
    /// Keep programs running on a set of hosts, with failover
    #[command(subcommand)]
    Service(services::Order),
    /// Run a command on one of several machines at a time
    #[command(subcommand)]
    Ha(ha::Order),
    /// List, install, update and switch the cluster's machines, and run commands on them
    Node(node_admin::node::Options),
    /// Boot and install the listed nodes over the network
    ///
    /// It runs dnsmasq for DHCP, DNS and TFTP, and serves the images over HTTP. It answers only the MAC addresses of
    /// `brickyard node list`.
    BootServer(node_admin::boot_server::Options),
    /// Give users one account on all nodes
    User(node_admin::user::Options),
    /// Build, import, check and export the images of nodes and virtual machines
    Image(machines::image::Options),
    /// Run and control virtual machines
    Vm(machines::vm::Options),
    /// Run a group of virtual machines from one file, or shut the real cluster down
    Cluster(machines::cluster::Options),
    /// Give each student of a course an isolated virtual machine
    Lab(machines::lab::Options),
    /// Take a host out of service
    Host(machines::host::Options),
    /// Serve the read-only dashboard, and send alerts
    Dashboard(monitor::serve::Options),
    /// Check the cluster and print one line, as a Nagios plugin
    ///
    /// Exit code 0: OK; 1: WARNING; 2: CRITICAL, also if the mount or the namespace does not answer in time; 3: UNKNOWN.
    Health(monitor::health::Options),
    /// Show and silence the alerts of the dashboard on this machine
    Alert(monitor::alert::Options),
    /// Record metrics of your own, and show those of a host
    Metric(monitor::metric::Options),
    /// Install this program with its links, systemd units, manual pages and shell completion
    ///
    /// It starts no service, and touches neither data nor configuration.
    Install(install::Options),
    #[command(name = control::vm::host::supervisor::NAME, hide = true)]
    VmSupervisor(agent::VmSupervisorOptions),
    #[command(name = control::services::supervisor::NAME, hide = true)]
    Supervisor(agent::SupervisorOptions),
}

/// What calls to the namespace travel over; calls to bricks always go over TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TransportKind {
    /// TLS over TCP: a third of QUIC's time for a small call on one machine.
    Tls,
    /// QUIC: one UDP port, survives changes of address.
    Quic,
}

/// Options of `brickyard up`.
#[derive(Debug, Clone, Args)]
pub struct UpOptions {
    /// Directory that holds the cluster's data; made if it does not exist
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Empty directory to mount the filesystem on
    #[arg(long, value_name = "MNT")]
    pub mount: PathBuf,
    /// Bricks of a new cluster [default: 6]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub bricks: Option<u32>,
    /// Copies of every file's bytes in a new cluster [default: 2]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    pub replicas: Option<u8>,
    /// Members of the namespace; this version runs one
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=1))]
    pub namespaces: u8,
    /// Address and port to listen on: the namespace there, the bricks on the ports that follow;
    /// port 0 takes free ones
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:0", value_parser = listen_address)]
    pub listen: SocketAddr,
    /// What calls to the namespace travel over
    #[arg(long, value_enum, default_value = "tls")]
    pub transport: TransportKind,
    /// Jobs to run at a time [default: one a core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub slots: Option<u32>,
    /// Only the filesystem: no master, no agent, no dashboard
    #[arg(long)]
    pub no_scheduler: bool,
    /// Where the dashboard listens [default: 127.0.0.1:7080, or else a free port]
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address, conflicts_with_all = ["no_scheduler", "no_dashboard"])]
    pub dashboard: Option<SocketAddr>,
    /// The dashboard's users, as `htpasswd -B` writes them; an address other than the loopback needs this
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_scheduler", "no_dashboard"])]
    pub dashboard_passwords: Option<PathBuf>,
    /// No dashboard and no alerts
    #[arg(long)]
    pub no_dashboard: bool,
    /// Make the missing directory of this brick anew though nobody else has all of its data, and give that data up;
    /// repeat it for several
    #[arg(long, value_name = "BRICK")]
    pub replace: Vec<u32>,
    /// Let other machines mount it, too (mount.brickyard); without it this mount has the cluster for
    /// itself and is faster, since its kernel may remember names and data
    #[arg(long)]
    pub shared: bool,
}

/// How the parser calls the two ways to say which cluster is meant.
pub const WHICH: &str = "<--data <DIR>|--cred <FILE>>";

/// Which cluster a command is for.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("which").required(default_credential().is_none()).args(["data", "cred"])))]
pub struct ClusterOptions {
    /// Data directory of a cluster started by `brickyard up`, or directory of its namespace
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The administrator's credential, on any machine [default: admin.cred in /etc/brickyard or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    pub cred: Option<PathBuf>,
    /// Where the namespace is, if not where the credential says
    #[arg(long, value_name = "ADDR:PORT,...", conflicts_with = "data")]
    pub join: Option<String>,
    /// One JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// Options of `brickyard status`.
#[derive(Debug, Clone, Args)]
pub struct StatusOptions {
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Options of `brickyard stuck`.
#[derive(Debug, Clone, Args)]
pub struct StuckOptions {
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Options of `brickyard check`.
#[derive(Debug, Clone, Args)]
pub struct CheckOptions {
    #[command(flatten)]
    pub cluster: ClusterOptions,
    /// Also read every chunk on every brick against its checksums and its copies
    #[arg(long)]
    pub data_too: bool,
    /// Mend what can be mended without a guess, while the cluster is in use, and tell each thing that was done. No file is
    /// lost by it: what has lost its name is kept in /lost+found. Exits with 3 if all is consistent then (with 4 if data is lost)
    #[arg(long)]
    pub repair: bool,
}

/// Runs what the arguments ask for.
///
/// # Errors
/// What kept it from being done, to be printed in one line.
pub fn run(args: Vec<OsString>) -> Result<ExitCode> {
    let cli = match Cli::try_parse_from(&args) {
        Ok(cli) => cli,
        // For Nagios, the usual exit code 2 means CRITICAL.
        Err(error) if error.use_stderr() && args.get(1).is_some_and(|name| name == "health") => {
            return Ok(monitor::health::unknown(
                &errors::refusal(&error, &Cli::command(), &args).unwrap_or_default(),
            ));
        }
        Err(error) => return Ok(errors::of_command_line(&error, &Cli::command(), &args)?),
    };
    match cli.command {
        Command::Up(options) => {
            logging::start(&cli.log)?;
            up::run(options, &cli.log)
        }
        Command::Init(options) => {
            logging::start(&quieter(cli.log))?;
            member::init(&options)
        }
        Command::Token(options) => token::run(&options),
        Command::Credential(order) => credentials::run(order),
        Command::Namespace(mut options) => match options.verb.take() {
            Some(member::Verb::Order(order)) => members::run(order),
            Some(member::Verb::Move(options)) => {
                logging::start(&quieter(cli.log))?;
                member::moving::run(&options)
            }
            Some(member::Verb::Add(member)) => {
                logging::start(&cli.log)?;
                member::add(&member)
            }
            None => {
                logging::start(&cli.log)?;
                member::run(&options)
            }
        },
        Command::Brick(mut options) => {
            match options.verb.take() {
                Some(brick::Verb::Order(order)) => return bricks::run(order),
                Some(brick::Verb::Add(bricks)) => (options.bricks, options.prepare) = (bricks, true),
                None => {}
            }
            logging::start(&cli.log)?;
            brick::run(options)
        }
        Command::Status(options) => status::run(&options),
        Command::Stuck(options) => stuck::run(&options),
        Command::Session(order) => sessions::run(order),
        Command::Quota(order) => quota::run(order),
        Command::Check(options) => check::run(&options),
        Command::Salvage(options) => salvage::run(&options),
        Command::Watch(options) => watch::run(&options),
        Command::Trash(order) => trash::run(&order),
        Command::Clone(options) => clone::run(&options),
        Command::Backup(options) => backup::run_backup(&options),
        Command::Restore(options) => backup::run_restore(&options),
        Command::Master(master::Options { order: Some(order), .. }) => masters::run(order).map_err(advise),
        Command::Master(options) => {
            logging::start(&cli.log)?;
            master::run(options)
        }
        Command::Agent(options) => {
            logging::start(&cli.log)?;
            agent::run(options, &cli.log)
        }
        Command::Service(order) => services::run(order).map_err(advise),
        Command::Ha(order) => {
            logging::start(&cli.log)?;
            ha::run(order)
        }
        Command::Node(options) => node_admin::node::run(options, &cli.log),
        Command::BootServer(options) => {
            logging::start(&cli.log)?;
            node_admin::boot_server::run(options)
        }
        Command::User(options) => node_admin::user::run(options),
        Command::Image(options) => machines::image::run(options),
        Command::Vm(options) => machines::vm::run(options),
        Command::Cluster(options) => machines::cluster::run(options),
        Command::Lab(options) => machines::lab::run(options),
        Command::Host(options) => machines::host::run(options),
        Command::Dashboard(options) => {
            logging::start(&cli.log)?;
            monitor::serve::run(options)
        }
        Command::Health(options) => Ok(monitor::health::run(options)),
        Command::Alert(options) => monitor::alert::run(options),
        Command::Metric(options) => monitor::metric::run(options),
        Command::Install(options) => install::run(&options, Cli::command()),
        Command::VmSupervisor(options) => {
            logging::start(&cli.log)?;
            agent::supervise_vm(options)
        }
        Command::Supervisor(options) => {
            logging::start(&cli.log)?;
            agent::supervise(options)
        }
    }
}

/// What is wrong with a command line, and the definitions it was read by; `None` if it is understood.
#[cfg(test)]
pub fn misunderstood(args: &[OsString]) -> Option<(clap::Command, clap::Error)> {
    Some((Cli::command(), Cli::try_parse_from(args).err()?))
}

/// What a command that does one thing logs unless told otherwise: what went wrong.
fn quieter(mut log: LogOptions) -> LogOptions {
    if log.log == "info" {
        log.log = "warn".to_owned();
    }
    log
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The definitions contradict each other nowhere.
    #[test]
    fn definitions_are_sound() {
        Cli::command().debug_assert();
    }

    /// One line for each subcommand, flag and value of an enumerated flag.
    fn surface(command: &clap::Command, path: &str, lines: &mut Vec<String>) {
        lines.push(path.to_owned());
        for arg in command.get_arguments() {
            let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
            let mut names: Vec<_> = longs.map(|long| format!("--{long}")).collect();
            names.extend(arg.get_short().map(|short| format!("-{short}")));
            names.extend(arg.get_index().map(|index| format!("ARG{index}")));
            for name in names {
                lines.push(format!("{path} {name}"));
                lines.extend(
                    arg.get_possible_values().iter().map(|v| format!("{path} {name} {}", v.get_name())),
                );
            }
        }
        for sub in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
            surface(sub, &format!("{path} {}", sub.get_name()), lines);
        }
    }

    #[test]
    fn every_released_subcommand_and_flag_exists() {
        let (mut command, mut lines) = (Cli::command(), Vec::new());
        command.build();
        surface(&command, "brickyard", &mut lines);
        let released = include_str!("../tests/released/commands.txt").lines();
        let missing: Vec<_> = released.filter(|line| !lines.iter().any(|now| now == line)).collect();
        assert_eq!(missing, [""; 0]);
    }

    /// Who reads the help or the page for users learns of every command of the scheduler, there with an example.
    #[test]
    fn every_tool_is_named() {
        let help = Cli::command().render_help().to_string();
        let page = include_str!("../docs/user/jobs.md");
        for (name, _) in control::cli::COMMANDS {
            assert!(help.contains(name), "{name} is not in the help");
            assert!(page.contains(&format!("`{name}`")), "{name} is not on the page");
            assert!(page.lines().any(|l| l.starts_with(&format!("{name} "))), "{name} has no example");
        }
    }
}
