//! `brickyard namespace list|remove|lead|journal|recover|adopt|free-lost`, and the dispatch of `backup|verify|restore`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use files::units;
use health::bricks::numbers;
use health::checks::LACKS_CONVERSIONS;
use serde_json::json;
use wire::id::BrickId;
use wire::meta::{AdoptRejection, ClusterReply, ClusterRequest, JournalLimits, ServerInfo, ServerRejection};

use crate::admin::namespace_backup;
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::connect::quorum::{self, QuorumStatus};
use crate::dirs::namespace_dir;
use crate::term::show::counted;

/// The subcommands that administer the namespace.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// List the namespace servers and their states; works without a quorum
    List(ClusterOptions),
    /// Remove a server permanently; only an empty directory can join in its place
    ///
    /// The command fails if the remaining servers would have no quorum. Start or remove the servers that are down
    /// first.
    Remove(ServerOptions),
    /// Transfer the leadership to a server, which must be running and up to date
    Lead(ServerOptions),
    /// Show the extent of the change journal, or set how much it keeps for `brickyard watch --since`
    Journal(JournalOptions),
    /// Back up the namespace to a new file in DEST, while it serves
    ///
    /// The file has all names, attributes and small files, the cluster map and the certificate authority, so keep it
    /// private. It appears only when it is complete, durable and verified. Exit code 0: the backup was made; 1: it failed.
    Backup(namespace_backup::BackupOptions),
    /// Check that a backup of the namespace is intact; needs no cluster
    Verify(namespace_backup::VerifyOptions),
    /// Create a single namespace server from a backup, when the state of all servers is lost
    ///
    /// Changes of names and attributes since the backup are lost. At its start, the server learns from the bricks where
    /// the data is now. Never start the former servers again: empty their directories.
    Restore(namespace_backup::restore::Options),
    /// Turn a stopped server into a single-server cluster, after the permanent loss of the quorum
    ///
    /// The server keeps its state. Changes that only the other servers had are lost. Never start the others again:
    /// empty their directories.
    Recover(RecoverOptions),
    /// Resume after a namespace rollback without waiting for lost bricks
    ///
    /// A namespace is rolled back when it is restored from a backup, or recovered from a server that missed the last
    /// changes. It then asks the bricks for the newer state, and resumes when all have answered. This command resumes
    /// with the state of the running bricks, and discards what only the others know. Afterwards `brickyard status`
    /// shows the chains that had no other replica.
    Adopt(AdoptOptions),
    /// Free the chunks of the files that were lost in a namespace rollback
    FreeLost(ClusterOptions),
}

/// Options of `brickyard namespace adopt`.
#[derive(Debug, Clone, Args)]
pub struct AdoptOptions {
    /// The lost bricks, among those that `brickyard status` waits for
    #[arg(long, value_name = "BRICK,...", value_delimiter = ',')]
    pub without: Vec<u32>,
    /// Resume without a missing part of the conversion log; the files that it has moved can then read as zeros
    #[arg(long)]
    pub lose_data: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard namespace recover`.
#[derive(Debug, Clone, Args)]
pub struct RecoverOptions {
    /// Directory of the remaining server
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Confirm that the other servers are lost and will never be started again
    #[arg(long, required = true)]
    pub others_are_lost: bool,
}

/// Options of `brickyard namespace journal`.
#[derive(Debug, Clone, Args)]
pub struct JournalOptions {
    /// Number of entries to keep [in a new cluster: 1048576, which grows to a quarter of the inodes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(256..=1 << 32))]
    pub entries: Option<u64>,
    /// Maximum age of an entry, such as 12h [in a new cluster: 720h, 30 days]
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_seconds, allow_hyphen_values = true)]
    pub age: Option<Duration>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard namespace remove` and `lead`.
#[derive(Debug, Clone, Args)]
pub struct ServerOptions {
    /// The server's ID or address, as `list` shows them
    #[arg(value_name = "SERVER")]
    pub server: String,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Runs a subcommand.
///
/// # Errors
/// The request is rejected, or the namespace does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    connection::runtime()?.block_on(async {
        match command {
            Command::Recover(options) => {
                let applied = namespace_dir::recover(&options.dir).await?;
                println!(
                    "{} is now a single-server cluster ({applied} log entries were applied); start it, then add \
                     servers",
                    options.dir.display()
                );
            }
            Command::Backup(options) => namespace_backup::back_up(&options).await?,
            Command::Verify(options) => namespace_backup::verify(&options)?,
            Command::Restore(options) => namespace_backup::restore::run(&options).await?,
            Command::Journal(options) => journal(&options).await?,
            Command::Adopt(options) => adopt(&options).await?,
            Command::FreeLost(options) => {
                let admin = Admin::of(&options)?;
                done(admin.cluster(ClusterRequest::FreeLost).await?)?;
                println!(
                    "the chunks of the lost files will be freed in the next minutes; until then `brickyard check` \
                     reports them as leaked"
                );
            }
            Command::List(options) => list(&options).await?,
            Command::Remove(options) => {
                let (admin, id) = find(&options).await?;
                done(admin.cluster(ClusterRequest::RemoveServer { id }).await?)?;
                println!("server {id:016x} is removed; its directory cannot rejoin");
            }
            Command::Lead(options) => {
                let (admin, id) = find(&options).await?;
                match admin.cluster(ClusterRequest::TransferLeadership { id }).await? {
                    ClusterReply::ServerRejected(ServerRejection::TimedOut) => bail!(
                        "server {id:016x} did not take over in time; `brickyard namespace list` shows the current \
                         leader: try again"
                    ),
                    reply => done(reply)?,
                }
                println!("server {id:016x} leads");
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn adopt(options: &AdoptOptions) -> Result<()> {
    let admin = Admin::of(&options.cluster)?;
    let without = options.without.iter().copied().map(BrickId).collect();
    match admin.cluster(ClusterRequest::Adopt { without, lose_data: options.lose_data.into() }).await? {
        ClusterReply::Adopted(epoch) => {
            println!("resuming with the bricks' state of map {epoch}; see `brickyard status`");
            Ok(())
        }
        ClusterReply::AdoptRejected(AdoptRejection::NotRolledBack) => {
            bail!("there is nothing to adopt: no running brick has seen a newer state than the namespace")
        }
        ClusterReply::AdoptRejected(AdoptRejection::LacksConversions(_)) => bail!("{LACKS_CONVERSIONS}"),
        ClusterReply::AdoptRejected(AdoptRejection::WaitsFor(bricks)) => {
            let bricks = numbers(&bricks);
            bail!(
                "still waiting for bricks {bricks}, which may have a newer state than the namespace: start them, and \
                 it resumes automatically; if they are lost, discard their state with --without {bricks}"
            )
        }
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// The quorum status, from the leader if it answers.
async fn members(admin: &Admin) -> Result<QuorumStatus> {
    let quorum = admin.quorum().await;
    if !quorum.members().is_empty() {
        return Ok(quorum);
    }
    // No server answered. This request either returns the reason, or finds a server that answers now.
    match admin.cluster(ClusterRequest::Servers).await? {
        ClusterReply::Servers(_) => Ok(admin.quorum().await),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

async fn lookup(admin: &Admin, wanted: &str) -> Result<Option<u64>> {
    let is_wanted = |member: &&ServerInfo| {
        format!("{:016x}", member.id) == wanted
            || member.endpoint.address().is_some_and(|at| at.to_string() == wanted)
    };
    Ok(members(admin).await?.members().iter().find(is_wanted).map(|member| member.id))
}

async fn find(options: &ServerOptions) -> Result<(Admin, u64)> {
    let admin = Admin::of(&options.cluster)?;
    match lookup(&admin, &options.server).await? {
        Some(id) => Ok((admin, id)),
        None => bail!("there is no namespace server {}; see `brickyard namespace list`", options.server),
    }
}

/// Removes the server of this ID or address, unless it has been removed already.
///
/// # Errors
/// The request is rejected, or the namespace does not answer.
pub async fn remove_if_listed(admin: &Admin, server: &str) -> Result<()> {
    match lookup(admin, server).await? {
        Some(id) => done(admin.cluster(ClusterRequest::RemoveServer { id }).await?),
        None => Ok(()),
    }
}

/// The message for a new server that the leader cannot connect to.
pub fn unreached(listen: SocketAddr) -> String {
    format!("the leader cannot reach this server at {listen}: open that port in the firewall")
}

fn done(reply: ClusterReply) -> Result<()> {
    match reply {
        ClusterReply::Done => Ok(()),
        ClusterReply::ServerRejected(rejection) => bail!("{}", rejection_message(&rejection)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// The message for a rejected change of the membership.
pub fn rejection_message(rejection: &ServerRejection) -> String {
    match rejection {
        ServerRejection::Unknown => "no voting server has this ID".to_owned(),
        ServerRejection::IsLeader => {
            "it leads: transfer the leadership first, with `brickyard namespace lead SERVER`".to_owned()
        }
        ServerRejection::Conflicts(known) => format!(
            "server {:016x} is at {} already: remove it first, with `brickyard namespace remove {0:016x}`",
            known.id, known.endpoint
        ),
        ServerRejection::Standalone => {
            "this namespace belongs to `brickyard up`: it runs alone and takes no other servers".to_owned()
        }
        ServerRejection::TimedOut => {
            "other servers did not answer in time, or this one has not caught up yet: try again".to_owned()
        }
        ServerRejection::LosesQuorum { unresponsive: silent, remaining: left } => {
            let (does, it, is) =
                if silent.len() == 1 { ("does", "it", "it is") } else { ("do", "them", "they are") };
            let remove = |member: &ServerInfo| format!("`brickyard namespace remove {:016x}`", member.id);
            format!(
                "nothing is removed: of the {} that would be left, {} {does} not answer, and the others are no \
                 majority, so nothing could be read or changed; start {it} again first; if {is} lost for good, remove \
                 {it} instead: {}",
                counted(*left, "server", "servers"),
                quorum::silent(silent),
                silent.iter().map(remove).collect::<Vec<_>>().join(", ")
            )
        }
        ServerRejection::Down(member) => format!(
            "nothing is changed: {} does not answer, so it cannot lead: start it again, or check the network",
            quorum::silent(std::slice::from_ref(member))
        ),
        ServerRejection::Lags { server: member, entries } => format!(
            "nothing is changed: {} is {} behind and cannot lead yet: try again when `brickyard namespace list` shows \
             that it has caught up; if it does not, check its disk, its load and its network",
            health::servers::named(member),
            counted(*entries, "change", "changes")
        ),
    }
}

async fn journal(options: &JournalOptions) -> Result<()> {
    let change =
        JournalLimits { max_entries: options.entries, max_age_s: options.age.map(|age| age.as_secs()) };
    let admin = Admin::of(&options.cluster)?;
    let ClusterReply::Journal(journal) = admin.cluster(ClusterRequest::Journal(change)).await? else {
        bail!("unexpected reply from the namespace");
    };
    let kept = journal.next.0.saturating_sub(journal.first.0);
    if options.cluster.json {
        let value = json!({
            "oldest": journal.first.0,
            "newest": journal.newest().0,
            "kept": kept,
            "most_entries": journal.max_entries,
            "most_age_s": journal.max_age_s,
        });
        println!("{value:#}");
        return Ok(());
    }
    println!(
        "{kept} entries are kept, up to index {}; at most {} entries, none older than {} s",
        journal.newest(),
        journal.max_entries,
        journal.max_age_s
    );
    Ok(())
}

async fn list(options: &ClusterOptions) -> Result<()> {
    let quorum = members(&Admin::of(options)?).await?;
    if options.json {
        println!("{}", json!({ "members": quorum.as_json() }));
    } else {
        print!("{}", quorum.as_text());
    }
    Ok(())
}
