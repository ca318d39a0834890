//! The subcommands of `brickyard`, and their dispatch. Their names are a public interface.

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::LazyLock;

use anyhow::Result;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use wire::version::PROTOCOL_VERSION;

use crate::admin::{
    backup, bricks, check, classes, credentials, import_slurm, io_limits, issued_tokens, masters, mirror,
    pools, salvage, servers, services, sessions, status, stuck,
};
use crate::connect::connection::ClusterOptions;
use crate::connect::control_directory::advise;
use crate::launch::{Launch, brick, namespace, scheduler, up};
use crate::term::errors;
use crate::term::help::{self, Group};
use crate::term::logging::{self, LogOptions};
use crate::user::{clone, ha, job, quota, snapshot, top, trash, volume, warm, watch};
use crate::{install, monitor, node_admin, setup, upgrade, vms};

/// The text of `--version`. The number is the newest protocol version that the program speaks.
static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{}, protocol {PROTOCOL_VERSION}", env!("CARGO_PKG_VERSION")));

/// The commands in the order of `--help` (`every_command_is_in_one_group`).
const GROUPS: &[Group] = &[
    Group { heading: "Set up a cluster", commands: "setup join leave token up install" },
    Group {
        heading: "Watch the cluster",
        commands: "status top health accept dashboard alert metric stuck session",
    },
    Group { heading: "Work with files", commands: "quota trash clone warm volume snapshot job watch ha" },
    Group { heading: "Administer storage", commands: "pool class check backup restore mirror salvage" },
    Group {
        heading: "Administer hosts and users",
        commands: "user io node host service credential upgrade import-slurm",
    },
    Group { heading: "Run virtual machines", commands: "vm image cluster lab" },
    Group {
        heading: "Run and administer single roles",
        commands: "init namespace brick master agent boot-server end-jobs ssh-rule",
    },
];

#[derive(Debug, Parser)]
#[command(
    name = "brickyard",
    version = VERSION.as_str(),
    about = "A replicated cluster filesystem, with a batch scheduler and virtual machines on it",
    after_help = "The scheduler's commands are subcommands too, and also run under their own names where they are linked: \
         qsub, qstat, qdel, qhold, qrls, qmod, qacct, qalter, qresub, qhost, qconf, qquota, qselect, qrsh, qlogin; \
         sbatch, squeue, scancel, sacct, sinfo, scontrol, srun, salloc, sacctmgr, sshare, sstat, seff, \
         sbcast, sprio, sreport. \
         Each has its own --help.",
    propagate_version = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(flatten)]
    log: LogOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
enum Command {
    /// Create a cluster, with this host as its first server
    ///
    /// It checks the host, starts the servers, mounts the filesystem, and prints the token for `brickyard join`. Run it
    /// again after an interruption, or to add a disk.
    Setup(setup::host::Options),
    /// Add this host to a cluster
    ///
    /// The host mounts the filesystem and runs jobs. With --disk it stores data too, and the second and third such host
    /// also become namespace servers and masters. Run it again after an interruption, or to add a disk.
    Join(setup::host::JoinOptions),
    /// Take this host out of its cluster
    ///
    /// It moves the data to other hosts, stops the units, unmounts the filesystem and revokes the host's credentials. It
    /// deletes no data. Run it again after an interruption.
    Leave(setup::leave::Options),
    /// Run a whole cluster on this host, in the foreground, and mount it
    ///
    /// The first run creates the cluster in DIR, and later runs reopen it. It prints "ready: MNT" on standard output
    /// when the mount is usable, and then the dashboard's address. Ctrl-C or SIGTERM unmounts and stops it cleanly.
    Up(up::UpOptions),
    /// Create a cluster for several hosts, and exit
    ///
    /// DIR gets the certificate authority, the administrator's credential (DIR/admin.cred) and the first namespace
    /// server. Start that server with `brickyard namespace --dir DIR`.
    Init(namespace::InitOptions),
    /// Create and print a join token for a new host, or list and revoke tokens
    Token(issued_tokens::Options),
    /// List, revoke and renew the credentials of hosts and administrators
    #[command(subcommand)]
    Credential(credentials::Command),
    /// Run a namespace server, which stores the metadata and the cluster map, or administer the servers
    ///
    /// Three servers survive the loss of one, and five the loss of two. `brickyard init` creates the first. Create the
    /// others with `add`, or start them with --listen, --join and --token. Later starts need only --dir.
    Namespace(namespace::NamespaceOptions),
    /// Serve one or more bricks, or administer the bricks of a running cluster
    ///
    /// The first start needs --listen, --join and --token. Later starts need only --dir.
    Brick(brick::Options),
    /// Create and change pools, which keep copies or an erasure code on one class of disks
    #[command(subcommand)]
    Pool(pools::Command),
    /// Choose the pools of directories, and convert their files
    ///
    /// A storage class names a pool for new data, and optionally one to which files move when they are cold.
    #[command(subcommand)]
    Class(classes::Command),
    /// Show pools, bricks, chains and mounts of a running cluster
    Status(status::Options),
    /// Show the jobs, VMs, users, hosts, directories and disks with the most I/O
    ///
    /// On a terminal it refreshes every 2 s until Ctrl-C. Otherwise it prints once. It reads the figures of the whole
    /// cluster through a mount. Only root sees the directories of other users.
    Top(top::Options),
    /// List the processes that wait for a lock, and the lock holders
    ///
    /// The locks of a failed host expire automatically. To break a lock that a running process does not release, run
    /// `setfattr -n user.brickyard.lock.break -v GENERATION FILE` on a mount. `getfattr --only-values -n
    /// user.brickyard.lock FILE` lists all locks on a file.
    Stuck(ClusterOptions),
    /// List the mounts of a running cluster, or end the session of a failed one
    #[command(subcommand)]
    Session(sessions::Command),
    /// Upgrade a running cluster without stopping it
    #[command(subcommand)]
    Upgrade(upgrade::Command),
    /// Show and set the quotas of directories and users
    #[command(subcommand)]
    Quota(quota::Command),
    /// Limit the I/O of a job or a user while it runs
    #[command(subcommand)]
    Io(io_limits::Command),
    /// Verify the namespace and all bricks of a running cluster against each other
    ///
    /// Exit code 0: consistent; 1: the listed problems were found; 2: the check failed; 3: consistent after corrupt
    /// blocks were restored from replicas, or after --repair fixed every problem; 4: consistent, but the notes report
    /// lost or possibly lost data. If several apply, the order of precedence is 2, 1, 4, 3.
    Check(check::CheckOptions),
    /// Extract files from a brick directory without a running cluster
    ///
    /// Use it on a disk that was pulled, or after the loss of a cluster. Exit code 0: everything on this brick was
    /// salvaged; 1: the listed data is lost or may be out of date.
    Salvage(salvage::SalvageOptions),
    /// Print the changes in a directory of a mount, one JSON object per line
    ///
    /// A backup or mirror that resumes with --since and the last index gets each change exactly once. Exit code 0: a
    /// signal arrived, the reader closed the pipe, or DIR was removed; 3: the journal no longer has the requested
    /// changes. In that case rescan DIR, and resume from the index in the last line.
    Watch(watch::WatchOptions),
    /// Keep removed files for some time, and restore them
    ///
    /// A removed file moves to DIR/.trash/DATE. DIR is the nearest directory above it for which root has run `brickyard
    /// trash keep DIR --for 30d`. The trash holds ordinary files, so ls, cp and mv work too.
    #[command(subcommand)]
    Trash(trash::Command),
    /// Copy a file or a tree within one mount, sharing its blocks
    ///
    /// The copy takes no space until either side is changed, but quotas count it in full. Files below 256 KiB are copied.
    /// Nothing is overwritten: DST must not exist, or must be a directory that has no entry with SRC's name.
    ///
    /// Like `cp -a`, it keeps modes, times, links, holes, special files, extended attributes and ACLs. It keeps owners when
    /// root runs it. It follows no symbolic link in the tree, and is not a snapshot of a tree that is being changed.
    ///
    /// Exit code 0: the copy is complete and durable; 1: it was rejected, or the listed entries are missing from it.
    Clone(clone::CloneOptions),
    /// Read trees into this host's page cache, so that later reads in any order are fast
    ///
    /// It reads 64 files at a time, in directory order. Below DIR it follows no symbolic link, opens no FIFO or device,
    /// and enters no other filesystem. It warns if the files are larger than the host's free memory.
    ///
    /// Exit code 0: every file was read; 1: the listed entries could not be read.
    Warm(warm::WarmOptions),
    /// Make directories volumes, which can have snapshots
    #[command(subcommand)]
    Volume(volume::Command),
    /// Take, schedule and compare the snapshots of a volume, and restore files from them
    ///
    /// A snapshot shows its volume at one moment, read-only at DIR/.snapshots/NAME. It takes no space until files change.
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Rerun and compare jobs that have frozen directories, and find the files that a job has created
    ///
    /// Submit such a job with `sbatch --freeze DIR --retain 14d`, or with `qsub -freeze DIR -retain 14d`.
    #[command(subcommand)]
    Job(job::Command),
    /// Keep a copy of a volume on a second cluster (root only)
    ///
    /// Both clusters must be mounted on this host. A run takes a snapshot of SOURCE, copies what has changed since the
    /// last run, and takes the same snapshot of TARGET. It can be interrupted at any point. Nothing else may write to
    /// TARGET.
    ///
    /// Exit code 0: the copy is complete and durable; 1: it is not, or --verify found differences.
    Mirror(mirror::Options),
    /// Back up a directory of a mount, incrementally and with dated versions
    ///
    /// If root backs up a directory in a volume, the version comes from a snapshot.
    Backup(backup::BackupOptions),
    /// Restore files from a backup, or list its versions
    Restore(backup::RestoreOptions),
    /// Run the scheduler's master, or administer the masters of a cluster
    ///
    /// Run it on two or three hosts. One is active, and another takes over when it dies, hangs or loses the network.
    Master(scheduler::MasterOptions),
    /// Run the agent, which runs jobs, services and VMs on this host
    Agent(scheduler::AgentOptions),
    /// End the jobs and VMs of this host in order, before it shuts down
    ///
    /// Stop the agent first. Jobs get SIGTERM and then SIGKILL, their epilogs run, and guests power off. Rerunnable jobs
    /// and VMs start again. The unit jobs-brickyard.service runs this command when it stops.
    EndJobs(scheduler::EndJobsOptions),
    /// Admit a login only if its user has a job on this host, and move the session into that job
    ///
    /// pam_exec runs this command for sshd, in the account and the session stack. It admits every user unless
    /// ssh_needs_job is on in scheduler.toml. Root, the system's accounts and the operators need no job.
    SshRule(scheduler::SshRuleOptions),
    /// Turn Slurm's configuration into the scheduler's settings
    ///
    /// It reads slurm.conf, gres.conf, cgroup.conf, and the accounts and QOS of sacctmgr. It names each setting that it
    /// cannot honour, and each value of the cluster that it replaces. It can be run again.
    ///
    /// Exit code 0: the settings are imported; 1: a file has a mistake, and nothing is changed.
    ImportSlurm(import_slurm::Options),
    /// Keep programs running on a set of hosts, with failover
    #[command(subcommand)]
    Service(services::Command),
    /// Run a command on one of several hosts at a time
    #[command(subcommand)]
    Ha(ha::Command),
    /// List, install, update and power the cluster's nodes, and run commands on them
    Node(node_admin::node::Options),
    /// Boot and install the listed nodes over the network
    ///
    /// It runs dnsmasq for DHCP, DNS and TFTP, and serves the images over HTTP. It answers only the MAC addresses of
    /// `brickyard node list`.
    BootServer(node_admin::boot_server::Options),
    /// Give users one account on all nodes
    User(node_admin::user::Options),
    /// Build, import, verify and export the images of nodes and VMs
    Image(vms::image::Options),
    /// Run and control virtual machines (VMs)
    Vm(vms::vm::Options),
    /// Run a group of VMs from one file
    Cluster(vms::cluster::Options),
    /// Give each student of a course an isolated VM
    Lab(vms::lab::Options),
    /// Prepare a host for work on it, or remove a dead one
    Host(crate::hosts::Options),
    /// Serve the read-only dashboard, and send alerts
    Dashboard(monitor::serve::Options),
    /// Check the cluster and print one line, as a Nagios plugin
    ///
    /// Exit code 0: OK; 1: WARNING; 2: CRITICAL, also if the mount or the namespace does not answer in time; 3: UNKNOWN.
    Health(monitor::health::Options),
    /// Accept a finding, so that it no longer counts against the cluster's health
    Accept(monitor::accept::Options),
    /// Show and silence the alerts of the dashboard on this host
    Alert(monitor::alert::Options),
    /// Record metrics of your own, and show those of a host
    Metric(monitor::metric::Options),
    /// Install this program with its links, systemd units, manual pages and shell completion
    ///
    /// It starts no service, and touches neither data nor configuration.
    Install(install::Options),
    #[command(name = vm::host::supervisor::NAME, hide = true)]
    VmSupervisor(scheduler::VmSupervisorOptions),
    #[command(name = ::services::supervisor::NAME, hide = true)]
    Supervisor(scheduler::SupervisorOptions),
}

/// Parses the arguments and runs the command. `launch` runs the commands that start a server.
///
/// # Errors
/// The command failed. The caller prints the error in one line.
pub fn run(args: Vec<OsString>, launch: fn(Launch, &LogOptions) -> Result<ExitCode>) -> Result<ExitCode> {
    crate::process::arguments::hide_tokens()?;
    let cli = match parse(&args) {
        Ok(cli) => cli,
        // For Nagios, the usual exit code 2 means CRITICAL.
        Err(error) if error.use_stderr() && args.get(1).is_some_and(|name| name == "health") => {
            return Ok(monitor::health::unknown(
                &errors::usage_error(&error, &Cli::command(), &args).unwrap_or_default(),
            ));
        }
        Err(error) => return Ok(errors::report_usage(&error, &Cli::command(), &args)),
    };
    let start = |command: Launch, log: &LogOptions| {
        logging::start(log)?;
        launch(command, log)
    };
    match cli.command {
        Command::Setup(options) => setup::host::setup(&options),
        Command::Join(options) => setup::host::join(&options),
        Command::Leave(options) => setup::leave::run(&options),
        Command::Up(options) => start(Launch::Up(options), &cli.log),
        Command::Init(options) => start(Launch::Init(options), &quieter(cli.log)),
        Command::Token(options) => issued_tokens::run(&options),
        Command::Credential(command) => credentials::run(command),
        Command::Namespace(mut options) => match options.command.take() {
            Some(namespace::Command::Admin(command)) => servers::run(command),
            Some(namespace::Command::Move(options)) => {
                start(Launch::NamespaceMove(options), &quieter(cli.log))
            }
            Some(namespace::Command::Add(server)) => start(Launch::NamespaceAdd(server), &quieter(cli.log)),
            None => start(Launch::Namespace(options), &cli.log),
        },
        Command::Brick(mut options) => {
            match options.command.take() {
                Some(brick::Command::Admin(command)) => return bricks::run(command),
                Some(brick::Command::MoveIndex(options)) => {
                    let index = store::dir::move_index(&options.dir, options.index_dir.as_deref())?;
                    crate::println!("the index of {} is in {}", options.dir.display(), index.display());
                    return Ok(ExitCode::SUCCESS);
                }
                Some(brick::Command::Add(bricks)) => (options.bricks, options.prepare) = (bricks, true),
                None => {}
            }
            let log = if options.prepare { quieter(cli.log) } else { cli.log };
            start(Launch::Brick(options), &log)
        }
        Command::Job(command) => job::run(&command),
        Command::Pool(command) => pools::run(command),
        Command::Class(command) => classes::run(command),
        Command::Status(options) => status::run(&options),
        Command::Top(options) => top::run(&options),
        Command::Stuck(options) => stuck::run(&options),
        Command::Session(command) => sessions::run(command),
        Command::Upgrade(command) => upgrade::run(command),
        Command::Quota(command) => quota::run(command),
        Command::Io(command) => io_limits::run(command),
        Command::Check(options) => check::run(&options),
        Command::Salvage(options) => salvage::run(&options),
        Command::Watch(options) => watch::run(&options),
        Command::Trash(command) => trash::run(&command),
        Command::Clone(options) => clone::run(&options),
        Command::Warm(options) => warm::run(&options),
        Command::Volume(command) => volume::run(&command),
        Command::Snapshot(command) => snapshot::run(command),
        Command::Mirror(options) => mirror::run(&options, &cli.log),
        Command::Backup(options) => backup::run_backup(&options),
        Command::Restore(options) => backup::run_restore(&options),
        Command::Master(scheduler::MasterOptions { command: Some(command), .. }) => {
            masters::run(command).map_err(advise)
        }
        Command::Master(options) => start(Launch::Master(options), &cli.log),
        Command::Agent(options) => start(Launch::Agent(options), &cli.log),
        Command::EndJobs(options) => {
            logging::start(&cli.log)?;
            options.run()
        }
        Command::SshRule(options) => options.run(),
        Command::ImportSlurm(options) => import_slurm::run(options),
        Command::Service(command) => services::run(command).map_err(advise),
        Command::Ha(command) => {
            logging::start(&cli.log)?;
            ha::run(command)
        }
        Command::Node(options) => node_admin::node::run(options, &cli.log),
        Command::BootServer(options) => {
            logging::start(&cli.log)?;
            node_admin::boot_server::run(options)
        }
        Command::User(options) => node_admin::user::run(options),
        Command::Image(options) => vms::image::run(options),
        Command::Vm(options) => vms::vm::run(options),
        Command::Cluster(options) => vms::cluster::run(options),
        Command::Lab(options) => vms::lab::run(options),
        Command::Host(options) => crate::hosts::run(options),
        Command::Dashboard(options) => {
            logging::start(&cli.log)?;
            monitor::serve::run(options)
        }
        Command::Accept(options) => monitor::accept::run(&options),
        Command::Health(options) => Ok(monitor::health::run(options)),
        Command::Alert(options) => monitor::alert::run(options),
        Command::Metric(options) => monitor::metric::run(options),
        Command::Install(options) => install::run(&options, Cli::command()),
        Command::VmSupervisor(options) => start(Launch::VmSupervisor(options), &cli.log),
        Command::Supervisor(options) => start(Launch::Supervisor(options), &cli.log),
    }
}

fn parse(args: &[OsString]) -> Result<Cli, clap::Error> {
    Cli::from_arg_matches(&help::arrange(Cli::command(), GROUPS).try_get_matches_from(args)?)
}

/// Lowers the default log level to `warn`, for a command that exits after one task.
fn quieter(mut log: LogOptions) -> LogOptions {
    if log.log == "info" {
        log.log = "warn".to_owned();
    }
    log
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_are_sound() {
        help::arrange(Cli::command(), GROUPS).debug_assert();
    }

    fn parsed(line: &str) -> Result<Cli, clap::Error> {
        parse(&Vec::from_iter(line.split(' ').map(OsString::from)))
    }

    fn help_of(line: &str) -> String {
        parsed(line).err().map(|help| help.to_string()).unwrap_or_default()
    }

    #[test]
    fn every_command_is_in_one_group() {
        let help = help_of("brickyard --help");
        for sub in Cli::command().get_subcommands().filter(|sub| !sub.is_hide_set()) {
            let lines = help.lines().filter(|line| line.starts_with(&format!("  {} ", sub.get_name())));
            assert_eq!(lines.count(), 1, "put {} into one of GROUPS:\n{help}", sub.get_name());
        }
    }

    #[test]
    fn logging_options_are_listed_once_and_accepted_everywhere() -> Result<(), clap::Error> {
        assert!(help_of("brickyard --help").contains("--log-format"));
        for line in ["brickyard up --help", "brickyard brick drain -h", "brickyard help vm run"] {
            let help = help_of(line);
            assert!(help.contains("Usage:") && !help.contains("--log-format"), "{help}");
        }
        for line in ["--log trace vm list", "vm --log trace list", "vm list --log trace"] {
            assert_eq!(parsed(&format!("brickyard {line}"))?.log.log, "trace", "{line}");
        }
        Ok(())
    }

    fn refused(line: &str) -> Option<String> {
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let error = parse(&args).err()?;
        errors::usage_error(&error, &Cli::command(), &args)
    }

    /// Unknown names, missing and invalid values, and conflicts. Each error points to the help of the subcommand.
    #[test]
    fn usage_error_is_one_line() {
        for (line, words) in [
            ("brickyard frobnicate", &["'frobnicate'", "see \"brickyard --help\""][..]),
            ("brickyard up --nonsense", &["'--nonsense'", "see \"brickyard up --help\""]),
            ("brickyard up --brick 3", &["'--brick'", "'--bricks'"]),
            ("brickyard up", &["--data <DIR>, --mount <MNT>", "see \"brickyard up --help\""]),
            ("brickyard up --data", &["a value is required", "--data <DIR>"]),
            ("brickyard up --data d --mount m --bricks 0", &["'0'", "--bricks <N>", "1..=64"]),
            ("brickyard up --data d --mount m --log-format xml", &["'xml'", "[possible values: text, json]"]),
            ("brickyard status --data d --cred c", &["--data <DIR>", "--cred <FILE>"]),
            ("brickyard status", &["--data DIR", "--cred FILE", "--join", "see \"brickyard status --help\""]),
            ("brickyard status", &["`brickyard setup`", "`brickyard join -`"]),
            ("brickyard token brick", &["--cred <FILE>", "`brickyard setup`"]),
            ("brickyard brick list", &["--data DIR", "--cred FILE", "see \"brickyard brick list --help\""]),
            ("brickyard check --join 10.0.0.1:1", &["--cred"]),
            ("brickyard --log info brick drain x", &["'x'", "see \"brickyard brick drain --help\""]),
            ("brickyard token --cred c", &["<ROLE>", "see \"brickyard token --help\""]),
            ("brickyard brick add", &["--dir", "--join", "see \"brickyard brick add --help\""]),
            ("brickyard brick --dir d --copy-rate 100", &["1M or more"]),
            ("brickyard namespace --dir d --cache 512", &["8M or more"]),
            ("brickyard quota set d --size -1G", &["--size", "is not a size"]),
            ("brickyard snapshot schedule d hourly", &["hourly=24,daily=14", "snapshot schedule --help"]),
            ("brickyard snapshot create d a/b", &["no slash"]),
            ("brickyard pool create a --cred c", &["--copies <N>", "--code <K+M>", "pool create --help"]),
            ("brickyard pool create a --cred c --code 4-2", &["4+2"]),
            ("brickyard pool create a --cred c --copies 2 --per-host 2", &["--copies", "--per-host"]),
            ("brickyard pool set a --cred c", &["--copies <N>", "--disks <CLASS>"]),
            ("brickyard class create a --cred c --pool p --cold q", &["--after <TIME>"]),
            ("brickyard class create a --cred c --pool p --cold q --after 30", &["s, m, h or d"]),
            ("brickyard brick set-class ssd --cred c", &["<BRICK>"]),
            ("brickyard brick remove 1 --lose-data --cred c", &["--force"]),
            ("brickyard io limit --job 1 --cred c", &["--bytes <RATE>", "--operations <RATE>"]),
            ("brickyard io limit --bytes 1M --cred c", &["--job <N>", "--user <NAME>"]),
            ("brickyard io limit --job 1 --bytes 100 --cred c", &["1M or more"]),
            ("brickyard io limit --job 5.1 --bytes 1M --cred c", &["all tasks", "--job 5"]),
            ("brickyard io limit --job 1 --bytes 50MB/s --cred c", &["is not a size"]),
            ("brickyard io limit --user root --bytes 1M --cred c", &["root cannot be limited"]),
            ("brickyard mirror a", &["<TARGET>", "see \"brickyard mirror --help\""]),
            ("brickyard mirror a b --every 1s", &["10 s or more"]),
            ("brickyard mirror a b --every 1h --force", &["--every", "--force"]),
            ("brickyard vm run i --name a --memory -1G", &["--memory", "is not a size"]),
            ("brickyard vm run i --name a --memory 512", &["--memory", "M, G or T"]),
            ("brickyard namespace add", &["--dir", "--listen", "--join", "namespace add --help"]),
        ] {
            let said = refused(line).unwrap_or_default();
            assert_eq!(said.lines().count(), 1, "{line}: {said:?}");
            assert!(!said.contains("error:") && !said.contains("Usage"), "{line}: {said}");
            for word in words {
                assert!(said.contains(word), "{line}: {word:?} is not in {said:?}");
            }
        }
    }

    #[test]
    fn quota_and_vm_take_the_same_sizes() -> Result<(), clap::Error> {
        for (size, bytes) in [("1.5G", 3 << 29), ("4g", 4 << 30), ("4GB", 4 << 30)] {
            let parse = |line: &str| Cli::command().try_get_matches_from(line.split(' ').chain([size]));
            let quota = parse("brickyard quota set /mnt/home --size")?;
            let limit = innermost(&quota).get_one::<quota::Limit>("size");
            assert_eq!(limit, Some(&quota::Limit(Some(bytes))), "{size}");
            let vm = parse("brickyard vm run debian --name a --memory")?;
            let memory = innermost(&vm).get_one::<plan::config::size::Size>("memory");
            assert_eq!(memory.map(|memory| memory.bytes()), Some(bytes), "{size}");
        }
        Ok(())
    }

    fn innermost(matches: &clap::ArgMatches) -> &clap::ArgMatches {
        matches.subcommand().map_or(matches, |(_, inner)| innermost(inner))
    }

    #[test]
    fn help_is_not_an_error() {
        for line in ["brickyard --help", "brickyard up --help", "brickyard --version", "brickyard"] {
            assert_eq!(refused(line), None, "{line}");
        }
    }

    /// Adds one line for each subcommand, alias, flag and value of an enumerated flag.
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
            for name in sub.get_all_aliases().chain([sub.get_name()]) {
                surface(sub, &format!("{path} {name}"), lines);
            }
        }
    }

    #[test]
    fn every_released_subcommand_and_flag_exists() {
        let mut command = help::arrange(Cli::command(), GROUPS);
        let mut lines = Vec::new();
        command.build();
        surface(&command, "brickyard", &mut lines);
        let released = include_str!("../../tests/released/commands.txt").lines();
        // These lines go into the list at the next release.
        let is_new = |line: &&String| !released.clone().any(|old| old == *line);
        lines.iter().filter(is_new).for_each(|line| println!("{line}"));
        let missing: Vec<_> = released.filter(|line| !lines.iter().any(|now| now == line)).collect();
        assert_eq!(missing, [""; 0]);
    }

    /// The help and the user's page name every scheduler command, and the page has an example of each.
    #[test]
    fn every_tool_is_named() {
        let help = Cli::command().render_help().to_string();
        let page = include_str!("../../docs/user/jobs.md");
        for (name, _) in commands::COMMANDS {
            assert!(help.contains(name), "{name} is not in the help");
            assert!(page.contains(&format!("`{name}`")), "{name} is not on the page");
            assert!(page.lines().any(|l| l.starts_with(&format!("{name} "))), "{name} has no example");
        }
        for (name, _) in commands::SLURM_COMMANDS {
            assert!(help.contains(name), "{name} is not in the help");
        }
    }
}
