//! `brickyard namespace move`: gives the only namespace server another address.
//!
//! The address stands in the Raft membership, in the directory's credentials and in `member.json`. That file is written
//! last, so an interrupted move is completed by running it again.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use namespace::config::MemberConfig;
use wire::net::{Credential, Endpoint, MemoryHub, Net, NetConfig};

use super::{IDENTITY, KIND, LEADER_WAIT, admin_credential, config, ensure_state, identity_in, unopened};
use crate::roles::{life, listen_address, place, reachable};

/// Options of `brickyard namespace move`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The server's directory
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Its new address and port; the machine need not have that address yet
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: SocketAddr,
}

/// Changes the address.
///
/// # Errors
/// The server runs, is one of several, or its directory cannot be written.
pub fn run(options: &Options) -> Result<ExitCode> {
    let (dir, listen) = (&options.dir, reachable(options.listen)?);
    let mut identity = identity_in(dir)?;
    let _lock = place::lock(&dir.join("lock"))?;
    ensure!(identity.counted && !identity.removed, "{} is no member of a cluster now", dir.display());
    ensure_state(dir)?;
    let server = place::loaded(Credential::load(&dir.join("server.cred")), KIND.mend)?;
    // It listens only in memory, so that nobody reaches it meanwhile.
    let mut config = config(dir, &identity, Endpoint::Memory(0));
    config.member =
        Some(MemberConfig::new(identity.number()?, Endpoint::Tls(identity.listen), !identity.joined));
    life::run(async {
        let net = Net::new(&server, MemoryHub::new(), NetConfig::default())?;
        let running = namespace::start(config, net).await.map_err(unopened)?;
        let moved = change_membership(&running, listen).await;
        running.stop().await;
        moved
    })?;
    for file in [dir.join("server.cred"), admin_credential(dir)].iter().filter(|file| file.exists()) {
        Credential::load(file)?.with_namespaces(vec![Endpoint::Tls(listen)]).save(file)?;
    }
    identity.listen = listen;
    place::write(&dir.join(IDENTITY), KIND, &identity)?;
    println!(
        "the namespace server in {} is at {listen} now\n\
         start each brick once with --join {listen}, mount from {listen}, and copy admin.cred to the administrators again",
        dir.display()
    );
    Ok(ExitCode::SUCCESS)
}

async fn change_membership(running: &namespace::Running, listen: SocketAddr) -> Result<()> {
    let raft = running.raft().context("the server has no Raft log")?;
    if raft.members().len() > 1 {
        bail!(
            "this server is one of several: remove it with `brickyard namespace remove`, and add an empty directory at the \
             new address"
        );
    }
    running.settled(LEADER_WAIT).await;
    Ok(raft.move_to(Endpoint::Tls(listen)).await?)
}
