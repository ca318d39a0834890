//! `brickyard session list|end`: lists the mounts of a cluster, and ends the session of a failed one.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use files::units;
use serde_json::{Value, json};
use wire::id::SessionId;
use wire::meta::{ClusterReply, ClusterRequest, SessionClass, SessionStatus};

use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::show::Table;

/// The subcommands of `brickyard session`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// List all mounts with the time of their last heartbeat
    List(ClusterOptions),
    /// End the session of a failed host's mount now, without waiting for another client to need its locks
    ///
    /// This releases its locks, and frees the deleted files that it had open. Its unflushed data is lost. A mount that
    /// is still running opens a new session, and its programs that held locks get errors when they write.
    End(EndOptions),
}

/// Options of `brickyard session end`.
#[derive(Debug, Clone, Args)]
pub struct EndOptions {
    /// Number of the session, as `brickyard session list` shows it
    #[arg(value_name = "SESSION")]
    pub session: u64,
    /// End it even if the mount has sent a recent heartbeat
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Runs a subcommand.
///
/// # Errors
/// The request is rejected, or the namespace does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    let done = match command {
        Command::List(cluster) => connection::runtime()?.block_on(async {
            let sessions = Admin::of(&cluster)?.status().await?.sessions;
            Ok::<_, anyhow::Error>(match cluster.json {
                true => format!("{}\n", json!({ "sessions": as_json(&sessions) })),
                false => table(&sessions).to_string(),
            })
        })?,
        Command::End(options) => connection::runtime()?.block_on(end(options))?,
    };
    print!("{done}");
    Ok(ExitCode::SUCCESS)
}

async fn end(EndOptions { session, force, cluster }: EndOptions) -> Result<String> {
    let admin = Admin::of(&cluster)?;
    let sessions = admin.status().await?.sessions;
    let Some(known) = sessions.into_iter().find(|known| known.session.0 == session) else {
        bail!("there is no session {session}; `brickyard session list` shows all");
    };
    let mount = format!("session {session}, {} mounted on {}", known.host, known.mount);
    ensure!(
        force || !known.is_alive,
        "{mount}, sent a heartbeat {} ago: unmount it there, or add --force if its programs may get errors",
        units::duration_ms(known.heartbeat_age_ms)
    );
    match admin.cluster(ClusterRequest::EndSession(SessionId(session))).await? {
        ClusterReply::Done => Ok(match cluster.json {
            true => format!("{}\n", json!({ "ended": session })),
            false => format!("{mount}, is ended\n"),
        }),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

fn class_name(class: SessionClass) -> &'static str {
    match class {
        SessionClass::Standard => "standard",
        SessionClass::Ha => "ha",
    }
}

/// The sessions as a table.
pub fn table(sessions: &[SessionStatus]) -> Table {
    let mut table = Table::new(&["session", "host", "mounted on", "class", ">last heartbeat"]);
    for session in sessions {
        table.row([
            session.session.to_string(),
            session.host.clone(),
            session.mount.clone(),
            class_name(session.class).to_owned(),
            format!("{} ago", units::duration_ms(session.heartbeat_age_ms)),
        ]);
    }
    table
}

/// The sessions as JSON.
pub fn as_json(sessions: &[SessionStatus]) -> Vec<Value> {
    let one = |s: &SessionStatus| {
        json!({
            "id": s.session.0,
            "host": s.host,
            "mount": s.mount,
            "class": class_name(s.class),
            "heard_ms": s.heartbeat_age_ms,
            "lives": s.is_alive,
        })
    };
    sessions.iter().map(one).collect()
}
