//! The subcommands of `brickyard brick` for a running cluster. The namespace decides which replicas move. These commands
//! send the requests and show the progress.

pub mod background;
mod hosts;

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use files::units;
use serde_json::json;
use tokio::time::Instant;
use wire::brick::{BrickReply, BrickRequest, ScrubReport};
use wire::id::{BrickId, ChainId};
use wire::map::ClusterMap;
use wire::meta::{
    BrickRejection, ClusterReply, ClusterRequest, ClusterStatus, Order, PoolChange, RepairObstacle,
    SettingsChange,
};

use crate::admin::pools::{self, DiskClass};
use crate::admin::{losses, placement, status};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::progress::{DrainProgress, Progress};
use crate::term::show::{self, counted};

/// The interval of the progress poll.
const PAUSE: Duration = Duration::from_millis(250);
/// `--wait` fails when no brick has been able to take the remaining chains for this long.
const STUCK_LIMIT: Duration = Duration::from_secs(10);
/// `--wait` fails when the drain has stalled for this long and a target brick is full.
const STALL_LIMIT: Duration = Duration::from_secs(20);
/// The start of the error of a command that has ordered work, and cannot wait for it.
pub(super) const WAITS: &str = "the work is ordered, and waits";
/// The lowest `--repair-after`. A restarting brick is down for about this long.
const SHORTEST_REPAIR: Duration = Duration::from_secs(3);
/// `--wait` fails when the namespace has not answered, or a drained brick has freed nothing, for this long.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// The subcommands for the bricks of a running cluster.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Show all bricks
    List(ClusterOptions),
    /// List the files that have data on these bricks, and say which cannot be read without them
    Files(placement::FilesOptions),
    /// Show the bricks that have a file's data
    Locate(placement::LocateOptions),
    /// Move all data off a brick or a host, so that it can be removed
    Drain(DrainOptions),
    /// Say whether a host may stop now; exits with 1 if data or the namespace would become unavailable
    CanStop(hosts::CanStopOptions),
    /// Put a host into maintenance: its bricks are not replaced while they are down
    Maintenance(hosts::MaintenanceOptions),
    /// Pause, limit or resume all background work, or show its limit
    Background(background::Options),
    /// Remove a drained or permanently lost brick from the cluster
    Remove(RemoveOptions),
    /// Admit a brick whose disk was rolled back, and resync it
    TakeBack(TakeBackOptions),
    /// Give every brick its share of the chains, for example after bricks were added
    Rebalance(RebalanceOptions),
    /// Verify the checksum of every block now, and repair corrupt blocks
    Scrub(ScrubOptions),
    /// Show or change how bricks are repaired
    Settings(SettingsOptions),
    /// Give bricks a disk class; their replicas then leave the pools of other disk classes
    SetClass(SetClassOptions),
}

/// Options of `brickyard brick set-class`.
#[derive(Debug, Clone, Args)]
pub struct SetClassOptions {
    /// The disk class, such as ssd or hdd; or none
    #[arg(value_name = "CLASS", value_parser = pools::disk_class)]
    pub class: DiskClass,
    /// The bricks' numbers
    #[arg(value_name = "BRICK", required = true, allow_negative_numbers = true)]
    pub bricks: Vec<u32>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick drain`.
#[derive(Debug, Clone, Args)]
pub struct DrainOptions {
    /// The brick's number
    #[arg(value_name = "BRICK", allow_negative_numbers = true, required_unless_present = "host")]
    pub brick: Option<u32>,
    /// Drain all bricks of this host
    #[arg(long, value_name = "NAME", conflicts_with = "brick")]
    pub host: Option<String>,
    /// Cancel the drain
    #[arg(long)]
    pub undo: bool,
    /// Drain the brick even if its data then survives the loss of fewer machines
    #[arg(long, conflicts_with = "undo")]
    pub force: bool,
    /// Show the progress until the brick is empty; fail if no other brick can take the remaining chains
    #[arg(long, conflicts_with = "undo")]
    pub wait: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick remove`.
#[derive(Debug, Clone, Args)]
pub struct RemoveOptions {
    /// The brick's number, which is never reused
    #[arg(value_name = "BRICK", allow_negative_numbers = true)]
    pub brick: u32,
    /// Remove it even if it is in chains; it must be dead, and other bricks must serve all its data
    #[arg(long)]
    pub force: bool,
    /// With --force: give up the data that only this brick has, in these pools or in all; reads of it then fail with
    /// an I/O error
    #[arg(long, requires = "force", value_name = "POOL,...", num_args = 0.., require_equals = true, value_delimiter = ',')]
    pub lose_data: Option<Vec<String>>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick take-back`.
#[derive(Debug, Clone, Args)]
pub struct TakeBackOptions {
    /// The brick's number
    #[arg(value_name = "BRICK", allow_negative_numbers = true)]
    pub brick: u32,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick rebalance`.
#[derive(Debug, Clone, Args)]
pub struct RebalanceOptions {
    /// Stop rebalancing, which then does not begin by itself for a day; running copies finish
    #[arg(long)]
    pub stop: bool,
    /// Show the progress until every brick has its share
    #[arg(long, conflicts_with = "stop")]
    pub wait: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick scrub`.
#[derive(Debug, Clone, Args)]
pub struct ScrubOptions {
    /// The bricks' numbers [default: all running bricks]
    #[arg(value_name = "BRICK", allow_negative_numbers = true)]
    pub bricks: Vec<u32>,
    /// Show the progress until the scrub is complete
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Options of `brickyard brick settings`.
#[derive(Debug, Clone, Args)]
pub struct SettingsOptions {
    /// Replace the replicas of a brick that has been dead for this long, such as 90s, 5m, 2h or 1d; at least 3s
    #[arg(long, value_name = "TIME", value_parser = repair_after)]
    pub repair_after: Option<Duration>,
    /// The same for a brick that has stopped cleanly or with its whole host [default: 30m, or a changed --repair-after]
    #[arg(long, value_name = "TIME", value_parser = repair_after)]
    pub restart_after: Option<Duration>,
    /// Whether data spreads by itself when the bricks are uneven
    #[arg(long, value_name = "on|off", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub auto_rebalance: Option<bool>,
    /// The most resyncs in which one brick takes part at a time
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub copies_at_a_time: Option<u32>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

/// Parses `--repair-after`.
fn repair_after(text: &str) -> Result<Duration, String> {
    let time = units::parse_seconds(text)?;
    if time < SHORTEST_REPAIR {
        return Err(format!(
            "give {}s or more: a restarting brick is down for that long, and a shorter time would copy all its data \
             at every restart",
            SHORTEST_REPAIR.as_secs()
        ));
    }
    Ok(time)
}

/// Runs a subcommand.
///
/// # Errors
/// The request is rejected, or the cluster does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    connection::runtime()?.block_on(async {
        match command {
            Command::List(cluster) => list(&cluster).await,
            Command::Files(options) => placement::files(&options).await,
            Command::Locate(options) => placement::locate(&options).await,
            Command::Drain(options) => drain(&options).await,
            Command::CanStop(options) => hosts::can_stop(&options).await,
            Command::Maintenance(options) => hosts::maintenance(&options).await,
            Command::Background(options) => background::run(&options).await,
            Command::Remove(options) => remove(&options).await,
            Command::TakeBack(options) => take_back(&options).await,
            Command::Rebalance(options) => rebalance(&options).await,
            Command::Scrub(options) => scrub(&options).await,
            Command::Settings(options) => settings(&options).await,
            Command::SetClass(options) => set_class(options).await,
        }
    })
}

async fn list(cluster: &ClusterOptions) -> Result<ExitCode> {
    let found = Admin::of(cluster)?.status().await?;
    if cluster.json {
        println!("{:#}", status::bricks_as_json(&found));
    } else {
        print!("{}", status::bricks_as_text(&found));
    }
    Ok(ExitCode::SUCCESS)
}

async fn set_class(
    SetClassOptions { class: DiskClass(class), bricks, cluster }: SetClassOptions,
) -> Result<ExitCode> {
    let ids = Vec::from_iter(BTreeSet::from_iter(bricks.into_iter().map(BrickId)));
    let value = json!({ "bricks": Vec::from_iter(ids.iter().map(|id| id.0)), "disk_class": class });
    let what = class.as_ref().map_or("no disk class".to_owned(), |class| format!("the disk class {class}"));
    let text = format!("{} {what}", counted(ids.len(), "brick has", "bricks have"));
    pools::change(&Admin::of(&cluster)?, PoolChange::SetDiskClass { bricks: ids, class }).await?;
    print_result(&cluster, value, &text)
}

async fn take_back(options: &TakeBackOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let brick = BrickId(options.brick);
    if admin.status().await?.map.is_alive(brick) {
        bail!("brick {brick} is alive: it is already admitted");
    }
    send(&admin, brick, ClusterRequest::ForceAdmit(brick)).await?;
    let text = format!(
        "brick {brick} will be admitted with its current disk at its next registration; data that only its newer \
         state had is lost"
    );
    print_result(&options.cluster, json!({ "taken_back": true }), &text)
}

async fn drain(options: &DrainOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let Some(brick) = options.brick.map(BrickId) else {
        return hosts::drain(&admin, options.host.as_deref().unwrap_or_default(), options).await;
    };
    // Below that version, every drain is a forced one.
    let force = options.force && admin.map().await?.version() >= wire::version::KEPT_HOSTS;
    send(&admin, brick, ClusterRequest::DrainBrick { brick, drain: !options.undo, force: force.into() })
        .await?;
    if options.undo {
        return print_result(
            &options.cluster,
            json!({ "draining": false }),
            &format!("the drain of brick {brick} is cancelled"),
        );
    }
    if options.wait {
        let mut drain = DrainProgress::default();
        let mut stuck_since = None;
        watch(&admin, &options.cluster, |status| drain_left(status, brick, &mut drain, &mut stuck_since))
            .await?;
        let is_down = !admin.status().await?.map.is_alive(brick);
        let text = match is_down {
            false => format!("brick {brick} is empty: `brickyard brick remove {brick}` removes it"),
            true => format!(
                "brick {brick} is in no chain any more, and down: if `brickyard check --data-too` finds unreadable \
                 blocks, start it once more, so that it hands over its copies; otherwise `brickyard brick remove \
                 {brick}` removes it"
            ),
        };
        return print_result(&options.cluster, json!({ "empty": true, "down": is_down }), &text);
    }
    let left = admin.map().await?.chains_of(brick).count();
    let text = format!(
        "brick {brick} is draining: {} to move; `brickyard status` shows the progress",
        counted(left, "chain", "chains")
    );
    print_result(&options.cluster, json!({ "draining": true, "chains_left": left }), &text)
}

/// The remaining work of a drain. A stalled drain fails only after a delay, because a target may just be restarting.
fn drain_left(
    status: &ClusterStatus,
    brick: BrickId,
    drain: &mut DrainProgress,
    stuck_since: &mut Option<Instant>,
) -> Result<Option<Left>> {
    let chains = status.map.chains_of(brick).count();
    if chains == 0 {
        let chunks = leftovers(status, brick);
        if let Some(chunks @ 1..) = chunks
            && drain.stalled_for((0, chunks), Instant::now()) >= WAIT_LIMIT
        {
            bail!("{}", leftovers_text(brick, chunks));
        }
        return Ok((chunks != Some(0)).then_some(Left { steps: 0, bytes: None }));
    }
    let stuck = status::stuck_chains(status, brick);
    if stuck.len() < chains {
        *stuck_since = None;
    } else if stuck_since.get_or_insert_with(Instant::now).elapsed() >= STUCK_LIMIT {
        bail!("{}", stuck_text(brick, &stuck));
    }
    let report = status.bricks.iter().find(|(id, _)| *id == brick);
    let used = report.map_or(0, |(_, r)| r.total_bytes.saturating_sub(r.free_bytes));
    let copied = status.bricks.iter().map(|(id, report)| (id.0, report.sync_done_bytes));
    let done = drain.update(used, copied);
    let full = status::full_targets(status, status.map.chains_of(brick));
    if drain.stalled_for((chains, done.1), Instant::now()) >= STALL_LIMIT && !full.is_empty() {
        bail!("{}", full_text(brick, chains, &full));
    }
    Ok(Some(Left { steps: chains, bytes: Some(done) }))
}

/// The chunks that a brick outside all chains has yet to hand over and free. It is 0 if the brick is down, and `None`
/// before the brick has reported.
fn leftovers(status: &ClusterStatus, brick: BrickId) -> Option<u64> {
    if !status.map.is_alive(brick) {
        return Some(0);
    }
    let report = status.bricks.iter().find(|(id, _)| *id == brick && !status.awaiting_heartbeat.contains(id));
    report.map(|(_, report)| report.chunks)
}

/// The message for a brick that is in no chain but still holds chunks.
fn leftovers_text(brick: BrickId, chunks: u64) -> String {
    format!(
        "brick {brick} has not freed {} yet, and may have the last good copy of a block. It frees them when the \
         replicas of its former chains are up and reachable, and neither their disks nor its own is full (`brickyard \
         brick drain {brick} --wait`); or stop it, and remove it if `brickyard check --data-too` finds nothing",
        counted(chunks, "chunk", "chunks")
    )
}

/// The message for a drain that is stalled by full target bricks.
fn full_text(brick: BrickId, chains: usize, full: &BTreeSet<BrickId>) -> String {
    let full: Vec<String> = full.iter().map(BrickId::to_string).collect();
    format!(
        "brick {brick} is not empty: {} left, and the drain is stalled because {} full: {}; add a brick, or free some \
         space. The drain then continues, and `brickyard brick drain {brick} --undo` cancels it",
        counted(chains, "chain is", "chains are"),
        if full.len() == 1 { "a target brick is" } else { "target bricks are" },
        full.join(", ")
    )
}

/// The message for a drain whose chains have no target.
fn stuck_text(brick: BrickId, stuck: &[(ChainId, RepairObstacle)]) -> String {
    let chains: Vec<ChainId> = stuck.iter().map(|(chain, _)| *chain).collect();
    let mut reasons: Vec<String> = Vec::new();
    let needs = |why: &RepairObstacle| {
        if let RepairObstacle::NoSpace { needed_bytes, .. } = why { *needed_bytes } else { 0 }
    };
    // Advice for the chain that needs the most space covers the others too.
    if let Some((_, RepairObstacle::NoSpace { free_bytes: most_bytes, needed_bytes })) =
        stuck.iter().max_by_key(|(_, why)| needs(why))
    {
        reasons.push(format!(
            "no other brick has enough free space: a chain needs about {}, and the most available is {}; add a brick, \
             or free some space",
            units::size(*needed_bytes),
            units::size(*most_bytes)
        ));
    }
    for (what, text) in [
        (
            RepairObstacle::NoBrick,
            "every other brick has a replica already, is draining too, or is on a machine that has enough of \
             the data; add a brick",
        ),
        (RepairObstacle::BricksDown, "the bricks with free space are down; start them"),
        (
            RepairObstacle::Unserved,
            "no brick serves the data to be copied; bring back the bricks that `brickyard status` shows as \
             last-serving",
        ),
    ] {
        if stuck.iter().any(|(_, why)| *why == what) {
            reasons.push(text.to_owned());
        }
    }
    let why = reasons.join("; and ");
    format!(
        "brick {brick} is not empty: {} cannot move: {why}. The drain then continues, and `brickyard brick drain \
         {brick} --undo` cancels it. Without --force, a drain uses no brick on which the data would survive the loss \
         of fewer machines",
        named(&chains)
    )
}

async fn remove(options: &RemoveOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let brick = BrickId(options.brick);
    // Only a forced removal takes a brick that has chains.
    let map = admin.map().await?;
    let mut warnings = if options.force { pools::short_without(&map, brick) } else { Vec::new() };
    let accepted = options.lose_data.as_deref().map(|names| losses::pools_named(&map, names)).transpose()?;
    let request = || ClusterRequest::RemoveBrick { brick, force: options.force };
    let mut reply = admin.cluster(request()).await?;
    if let ClusterReply::Rejected(BrickRejection::OnlyCopy(chains)) = &reply {
        let covers =
            |pools: &&Vec<_>| pools.is_empty() || chains.iter().all(|chain| pools.contains(&chain.pool()));
        let Some(pools) = accepted.as_ref().filter(covers) else {
            bail!("{}", losses::refusal(&map, brick, chains, accepted.as_deref().unwrap_or_default()));
        };
        let change = match pools[..] {
            [] => PoolChange::LoseData(brick),
            _ => PoolChange::LoseDataIn(wire::version::Added((brick, pools.clone()))),
        };
        pools::change(&admin, change).await?;
        warnings.extend(losses::consequences(&map, chains));
        reply = admin.cluster(request()).await?;
    }
    match reply {
        ClusterReply::Done => {}
        ClusterReply::Rejected(why) => bail!("{}", rejection(brick, &why)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    for warning in warnings {
        eprintln!("brickyard: warning: {warning}");
    }
    print_result(&options.cluster, json!({ "removed": brick.0 }), &format!("brick {brick} is removed"))
}

async fn rebalance(options: &RebalanceOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    match admin.cluster(ClusterRequest::Rebalance { on: !options.stop }).await? {
        ClusterReply::Done => {}
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    if options.stop {
        return print_result(&options.cluster, json!({ "rebalancing": false }), "rebalancing is stopped");
    }
    if options.wait {
        watch(&admin, &options.cluster, |status| {
            if status.desired.rebalancing {
                require_moves(status).context(WAITS)?;
            }
            let left = || Left { steps: status::unevenness(status).max(1), bytes: None };
            Ok(status.desired.rebalancing.then(left))
        })
        .await?;
        return print_result(&options.cluster, json!({ "even": true }), "every brick has its share");
    }
    let text = match require_moves(&admin.status().await?) {
        Ok(()) => "replicas are being moved; `brickyard status` shows the progress".to_owned(),
        Err(why) => format!("{WAITS}: {why}"),
    };
    print_result(&options.cluster, json!({ "rebalancing": true }), &text)
}

/// Fails while a rebalance begins no move.
fn require_moves(status: &ClusterStatus) -> Result<()> {
    if let Some(host) = status.desired.maintenance.first().map(|host| show::plain(host)) {
        bail!("{host} is in maintenance: `brickyard brick maintenance {host} --end` ends it");
    }
    background::require_running(&status.map)
}

async fn scrub(options: &ScrubOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let map = admin.map().await?;
    let bricks = to_scrub(&map, &options.bricks)?;
    background::require_running(&map)?;
    let mut rounds = Vec::with_capacity(bricks.len());
    for brick in &bricks {
        rounds.push(scrubbed(&admin, &map, *brick, true).await?.rounds);
    }
    if !options.wait {
        let text = format!(
            "scrubbing {}; `brickyard brick list` counts the corrupt blocks",
            counted(bricks.len(), "brick", "bricks")
        );
        return print_result(&options.cluster, json!({ "scrubbing": bricks.len() }), &text);
    }
    let reports = until_scrubbed(&admin, &map, &bricks, &rounds, !options.cluster.json).await?;
    until_reported(&admin, &bricks, &reports).await;
    let bad: u64 = reports.iter().map(|r| r.bad_chunks).sum();
    let lost: u64 = reports.iter().map(|r| r.lost_blocks).sum();
    let text = format!(
        "{} read: {} had bad blocks, {} could not be repaired",
        counted(bricks.len(), "brick", "bricks"),
        counted(bad, "chunk", "chunks"),
        counted(lost, "block", "blocks")
    );
    let value = json!({ "bricks": bricks.len(), "bad_chunks": bad, "lost_blocks": lost });
    print_result(&options.cluster, value, &text)?;
    Ok(if lost == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The named bricks, which must all be alive. Without names, all bricks that are alive.
fn to_scrub(map: &ClusterMap, named: &[u32]) -> Result<Vec<BrickId>> {
    let named: BTreeSet<BrickId> = named.iter().copied().map(BrickId).collect();
    for brick in &named {
        match map.bricks.get(brick) {
            None => bail!("{}", rejection(*brick, &BrickRejection::Unknown)),
            Some(info) if !info.alive => {
                bail!(
                    "brick {brick} on {} is not alive, so it cannot be scrubbed: see `brickyard status`",
                    info.host
                )
            }
            Some(_) => {}
        }
    }
    let living: Vec<BrickId> = map.bricks.values().filter(|info| info.alive).map(|info| info.id).collect();
    if living.is_empty() {
        bail!("no brick is alive: see `brickyard status`");
    }
    Ok(if named.is_empty() { living } else { named.into_iter().collect() })
}

/// Waits until every brick has finished a scrub round. Shows the progress on a terminal.
async fn until_scrubbed(
    admin: &Admin,
    map: &ClusterMap,
    bricks: &[BrickId],
    rounds: &[u64],
    show: bool,
) -> Result<Vec<ScrubReport>> {
    let mut out = std::io::stderr();
    let bar = show && out.is_terminal();
    loop {
        let mut reports = Vec::with_capacity(bricks.len());
        for brick in bricks {
            reports.push(scrubbed(admin, map, *brick, false).await?);
        }
        let ended =
            reports.iter().zip(rounds).all(|(report, before)| !report.running && report.rounds > *before);
        if bar {
            let sum = |of: fn(&ScrubReport) -> u64| reports.iter().map(of).sum::<u64>();
            let (done, all) = (sum(|r| r.done_bytes), sum(|r| r.total_bytes).max(1));
            let line = format!("{}  {} read", show::bar(done as usize, all as usize), units::size(done));
            write!(out, "\r\x1b[K{}", if ended { "" } else { &line })?;
            out.flush()?;
        }
        if ended {
            return Ok(reports);
        }
        // The scrubs go on without the namespace, so a missing answer ends nothing.
        if let Ok(map) = admin.map().await {
            background::require_running(&map).context(WAITS)?;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until the bricks' heartbeats have carried the results to the namespace, so that `status` shows them. It does
/// not wait for a dead brick.
async fn until_reported(admin: &Admin, bricks: &[BrickId], reports: &[ScrubReport]) {
    let until = Instant::now() + WAIT_LIMIT;
    while Instant::now() < until {
        // If the namespace does not answer, `status` cannot show a stale result either.
        let Ok(status) = admin.status().await else { return };
        let is_reported = |brick: BrickId, ended: &ScrubReport| {
            let alive = status.map.is_alive(brick);
            let known = status.bricks.iter().find(|(of, _)| *of == brick);
            !alive || known.is_some_and(|(_, report)| report.scrub_rounds >= ended.rounds)
        };
        if bricks.iter().zip(reports).all(|(brick, ended)| is_reported(*brick, ended)) {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Queries a brick's scrubber. With `begin`, it also starts a round.
async fn scrubbed(admin: &Admin, map: &ClusterMap, brick: BrickId, begin: bool) -> Result<ScrubReport> {
    match admin.brick(map, brick, BrickRequest::Scrub { begin }).await? {
        BrickReply::Scrub(report) => Ok(report),
        other => bail!("unexpected reply from brick {brick}: {other:?}"),
    }
}

async fn settings(options: &SettingsOptions) -> Result<ExitCode> {
    let admin = Admin::of(&options.cluster)?;
    let change = SettingsChange {
        repair_after_ms: options.repair_after.map(|t| t.as_secs() * 1000),
        syncs_per_brick: options.copies_at_a_time,
        restart_after_ms: options.restart_after.map(|t| t.as_secs() * 1000).into(),
        manual_rebalancing: options.auto_rebalance.map(|on| !on).into(),
    };
    if options.restart_after.is_some() || options.auto_rebalance.is_some() {
        require_orders(&admin.map().await?)?;
    }
    if change != SettingsChange::default() {
        match admin.cluster(ClusterRequest::Configure(change)).await? {
            ClusterReply::Done => {}
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }
    let wishes = admin.status().await?.desired;
    let text = format!(
        "repair after {} s, {} copies at a time on a brick\nafter a clean stop or with the whole host: {} s; automatic \
         rebalancing is {}",
        wishes.repair_after_ms / 1000,
        wishes.syncs_per_brick,
        wishes.restart_wait_ms() / 1000,
        if *wishes.manual_rebalancing { "off" } else { "on" }
    );
    let value = json!({
        "repair_after_ms": wishes.repair_after_ms,
        "copies_at_a_time": wishes.syncs_per_brick,
        "restart_after_ms": wishes.restart_wait_ms(),
        "auto_rebalance": !*wishes.manual_rebalancing,
    });
    print_result(&options.cluster, value, &text)
}

fn require_orders(map: &ClusterMap) -> Result<()> {
    ensure!(map.version() >= wire::version::ORDERS, "this command needs `brickyard upgrade finalize`");
    Ok(())
}

/// Sends an order. Returns why it was rejected, if it was.
async fn order(admin: &Admin, order: Order) -> Result<Option<BrickRejection>> {
    require_orders(&admin.map().await?)?;
    match admin.cluster(ClusterRequest::Order(wire::version::Added(order))).await? {
        ClusterReply::Done => Ok(None),
        ClusterReply::Rejected(why) => Ok(Some(why)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

pub(super) fn print_result(
    cluster: &ClusterOptions,
    value: serde_json::Value,
    text: &str,
) -> Result<ExitCode> {
    if cluster.json {
        println!("{value:#}");
    } else {
        println!("{text}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends a request about one brick.
async fn send(admin: &Admin, brick: BrickId, request: ClusterRequest) -> Result<()> {
    match admin.cluster(request).await? {
        ClusterReply::Done => Ok(()),
        ClusterReply::Rejected(why) => bail!("{}", rejection(brick, &why)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Lists the first few chains by number.
pub fn named(chains: &[ChainId]) -> String {
    const SHOWN: usize = 8;
    let mut text = chains.iter().take(SHOWN).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if chains.len() > SHOWN {
        text.push_str(&format!(" and {} more", chains.len() - SHOWN));
    }
    let noun = if chains.len() == 1 { "chain" } else { "chains" };
    format!("{noun} {text}")
}

/// The message for a rejected request, with advice.
pub(crate) fn rejection(brick: BrickId, why: &BrickRejection) -> String {
    match why {
        BrickRejection::Unknown => format!("there is no brick {brick}: see `brickyard brick list`"),
        BrickRejection::HoldsChains(chains) => format!(
            "brick {brick} holds replicas of {}: drain it first with `brickyard brick drain {brick} --wait`, or give \
             --force if it is dead and will not come back",
            named(chains)
        ),
        BrickRejection::Alive => {
            format!(
                "brick {brick} is alive: drain it with `brickyard brick drain {brick} --wait`; --force is for dead \
                 bricks"
            )
        }
        BrickRejection::OnlyCopy(chains) => format!(
            "no other brick has all data of {}: removing brick {brick} would lose it; bring it back, or the brick \
             whose replica is `last-serving`. Until `brickyard upgrade finalize`, only a new disk with --replace gives \
             up a chain that has several replicas",
            named(chains)
        ),
        BrickRejection::TooFewBricks { remaining: left, replicas } => {
            format!(
                "{} would be left for {}: add a brick first",
                counted(*left, "brick", "bricks"),
                counted(*replicas, "replica", "replicas")
            )
        }
        BrickRejection::Pool(wire::version::Added(why @ wire::meta::PoolRejection::FewerHosts(_))) => {
            format!("without brick {brick}, {why}, or give --force")
        }
        BrickRejection::Pool(why) => format!("without brick {brick}, {}", why.0),
        BrickRejection::HandoffPending(Some(chunks)) => leftovers_text(brick, *chunks),
        BrickRejection::HandoffPending(None) => format!(
            "brick {brick} has not yet reported whether it has freed all its chunks: `brickyard brick drain {brick} \
             --wait` waits for that"
        ),
    }
}

/// The remaining work of a drain or rebalance.
struct Left {
    /// Steps to do.
    steps: usize,
    /// The total bytes and the bytes done, if known.
    bytes: Option<(u64, u64)>,
}

/// Polls the status until `left` returns `None`. Shows a progress bar on a terminal.
async fn watch(
    admin: &Admin,
    cluster: &ClusterOptions,
    mut left: impl FnMut(&ClusterStatus) -> Result<Option<Left>>,
) -> Result<()> {
    let mut out = std::io::stderr();
    let bar = out.is_terminal() && !cluster.json;
    let mut most = 0;
    let begun = Instant::now();
    let mut answered = begun;
    let wipe = || {
        if bar {
            eprint!("\r\x1b[K")
        }
    };
    loop {
        match admin.status().await {
            Ok(status) => {
                answered = Instant::now();
                let Some(left) = left(&status).inspect_err(|_| wipe())? else { break };
                background::require_running(&status.map).context(WAITS).inspect_err(|_| wipe())?;
                most = most.max(left.steps);
                if bar {
                    write!(out, "\r\x1b[K{}", progress_line(&left, most, begun.elapsed(), &status))?;
                    out.flush()?;
                }
            }
            // The namespace may be restarting, and then resumes the work.
            Err(error) if answered.elapsed() >= WAIT_LIMIT => {
                return Err(error).context("the operation continues, but its progress is unknown");
            }
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
    wipe();
    Ok(())
}

/// The progress line: in bytes if they are known, or else in steps.
fn progress_line(left: &Left, most: usize, elapsed: Duration, status: &ClusterStatus) -> String {
    match left.bytes {
        Some((total, done)) if total > 0 => {
            let bar = show::bar(done as usize, total as usize);
            let progress = Progress { total, done, elapsed };
            format!("{bar}  {progress}; {} left", counted(left.steps, "chain", "chains"))
        }
        _ => format!("{}  {}", show::bar(most - left.steps, most), status::resyncs_as_text(status)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A brick that only restarts must not be replaced.
    #[test]
    fn repair_after_has_a_minimum() {
        assert_eq!(repair_after("2d").unwrap(), Duration::from_secs(172_800));
        assert!(repair_after("5").unwrap_err().contains("s, m, h or d"));
        assert_eq!(repair_after("3s").unwrap(), Duration::from_secs(3));
        for short in ["0s", "0h", "2s"] {
            assert!(repair_after(short).unwrap_err().contains("3s or more"), "{short}");
        }
    }

    #[test]
    fn rejections_give_advice() {
        let chains: Vec<ChainId> = (1..20).map(ChainId).collect();
        let text = rejection(BrickId(7), &BrickRejection::HoldsChains(chains.clone()));
        assert!(text.contains("brick drain 7") && text.contains("and 11 more"), "{text}");
        let text = rejection(BrickId(7), &BrickRejection::OnlyCopy(chains[..1].to_vec()));
        assert!(text.contains("data of chain 1:"), "{text}");
        for (why, expected) in [
            (
                RepairObstacle::NoSpace { free_bytes: 1 << 30, needed_bytes: 3 << 30 },
                "3.0 GiB, and the most available is 1.0 GiB",
            ),
            (RepairObstacle::NoBrick, "add a brick"),
            (RepairObstacle::BricksDown, "start them"),
            (RepairObstacle::Unserved, "last-serving"),
        ] {
            let text = stuck_text(BrickId(7), &[(ChainId(4), why), (ChainId(9), RepairObstacle::NoBrick)]);
            assert!(text.contains("chains 4, 9 cannot move") && text.contains("drain 7 --undo"), "{text}");
            assert!(text.contains(expected) && text.contains("every other brick has a replica"), "{text}");
        }
        let text = rejection(BrickId(7), &BrickRejection::TooFewBricks { remaining: 1, replicas: 2 });
        assert!(text.contains("1 brick would") && text.contains("add a brick"), "{text}");
    }

    /// Three bricks in no chain, of which 1 is down.
    fn three_bricks() -> ClusterMap {
        use wire::id::{BootId, ClusterId, NodeId, StoreId};
        use wire::map::BrickInfo;
        let mut map = ClusterMap::new(ClusterId([1; 16]), 1);
        for brick in 0..3 {
            let info = BrickInfo {
                id: BrickId(brick),
                store: StoreId([0; 16]),
                node: NodeId([0; 16]),
                host: "shelf".to_owned(),
                endpoint: wire::net::Endpoint::Memory(1),
                boot: BootId(1),
                alive: brick != 1,
            };
            map.bricks.insert(BrickId(brick), info);
        }
        map
    }

    #[test]
    fn removal_warns_of_pools_that_lack_bricks() {
        use wire::id::PoolId;
        use wire::map::{Code, PoolRecord, Redundancy};
        let warnings = |redundancy, disks: Option<&str>| {
            let mut map = three_bricks();
            let record = PoolRecord::new(PoolId(1), "p".into(), disks.map(str::to_owned), redundancy);
            map.pools.records.insert(PoolId(1), record);
            pools::short_without(&map, BrickId(1)).join("\n")
        };
        let coded = Redundancy::Coded { code: Code { data: 2, parity: 1 }, per_host: 3 };
        let text = warnings(coded, None);
        assert!(
            text.contains("pool p has too few bricks left for 2+1 coding: no file can be converted"),
            "{text}"
        );
        let text = warnings(Redundancy::Copies(3), None);
        assert!(text.contains("pool p has too few bricks left for 3 copies"), "{text}");
        assert_eq!(warnings(Redundancy::Copies(2), None), "");
        assert_eq!(warnings(coded, Some("hdd")), "", "the brick is not in that pool");
    }

    /// A brick outside all chains is waited for until it reports no chunks, as long as its count keeps falling.
    #[test]
    fn drain_fails_if_chunks_are_not_freed() {
        let mut status = crate::admin::status::tests::of(three_bricks());
        let expected = |chunks| vec![(BrickId(0), wire::meta::BrickReport { chunks, ..Default::default() })];
        let is_waited_for = |status: &ClusterStatus, brick| {
            let mut drain = DrainProgress::default();
            drain.stalled_for((0, 5), Instant::now() - WAIT_LIMIT);
            drain_left(status, BrickId(brick), &mut drain, &mut None).map(|left| left.is_some())
        };
        assert!(is_waited_for(&status, 0).unwrap(), "it has not reported yet");
        assert!(!is_waited_for(&status, 1).unwrap(), "it is down");
        status.bricks = expected(5);
        let error = is_waited_for(&status, 0).unwrap_err().to_string();
        assert!(error.contains("has not freed 5 chunks"), "{error}");
        status.bricks = expected(4);
        assert!(is_waited_for(&status, 0).unwrap());
        status.bricks = expected(0);
        assert!(!is_waited_for(&status, 0).unwrap());
    }

    /// No scrub starts if one of the named bricks is unknown or dead.
    #[test]
    fn scrub_needs_live_bricks() {
        let none = ClusterMap { bricks: Default::default(), ..three_bricks() };
        assert!(to_scrub(&none, &[]).unwrap_err().to_string().contains("no brick is alive"));
        let map = three_bricks();
        assert_eq!(to_scrub(&map, &[]).unwrap(), [BrickId(0), BrickId(2)]);
        assert_eq!(to_scrub(&map, &[2, 0, 2]).unwrap(), [BrickId(0), BrickId(2)]);
        for (named, words) in
            [(99, "there is no brick 99: see `brickyard brick list`"), (1, "brick 1 on shelf is not alive")]
        {
            let error = to_scrub(&map, &[0, named]).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn full_resync_targets_are_named() {
        use wire::id::{BootId, ChainEpoch, ClusterId, NodeId, StoreId};
        use wire::map::{BrickInfo, Chain, Replica, ReplicaState};
        use wire::meta::BrickReport;
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        for brick in 0..3 {
            let info = BrickInfo {
                id: BrickId(brick),
                store: StoreId([0; 16]),
                node: NodeId([0; 16]),
                host: String::new(),
                endpoint: wire::net::Endpoint::Memory(1),
                boot: BootId(1),
                alive: true,
            };
            map.bricks.insert(BrickId(brick), info);
        }
        let states = [(0, ReplicaState::Serving), (1, ReplicaState::Serving), (2, ReplicaState::Syncing)];
        let members = states.map(|(brick, state)| Replica { brick: BrickId(brick), state }).to_vec();
        map.chains.insert(ChainId(4), Chain { id: ChainId(4), epoch: ChainEpoch(1), members });
        let report = |free_bytes| BrickReport { total_bytes: 1 << 40, free_bytes, ..BrickReport::default() };
        let bricks = vec![(BrickId(0), report(0)), (BrickId(2), report(1 << 39))];
        let mut status = ClusterStatus { bricks, ..crate::admin::status::tests::of(map) };
        let full_targets =
            |status: &ClusterStatus, brick| status::full_targets(status, status.map.chains_of(brick));
        assert!(full_targets(&status, BrickId(0)).is_empty());
        status.bricks[1].1 = report(4096);
        let full = full_targets(&status, BrickId(0));
        assert_eq!(full, BTreeSet::from([BrickId(2)]));
        assert!(
            full_targets(&status, BrickId(2)).contains(&BrickId(2))
                && full_targets(&status, BrickId(9)).is_empty()
        );
        let text = full_text(BrickId(0), 3, &full);
        assert!(
            text.contains("3 chains are left")
                && text.contains("full: 2;")
                && text.contains("drain 0 --undo"),
            "{text}"
        );
    }
}
