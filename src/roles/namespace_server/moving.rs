//! `brickyard namespace move`: gives the only namespace server another address.
//!
//! The address is stored in the Raft membership, in the directory's credentials and in `member.json`. That file is
//! written last, so an interrupted move is completed by running it again.

use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use cli::connect::address::reachable;
use cli::dirs::namespace_dir::{
    IDENTITY, KIND, admin_credential, config, ensure_database, identity_in, open_error,
};
use cli::process::lifecycle;
use cli::roles::namespace::MoveOptions;
use cli::{dirs, println};
use namespace::config::ServerConfig;
use wire::net::{Credential, Endpoint, MemoryHub, Net, NetConfig};

use super::LEADER_WAIT;

/// Changes the address.
///
/// # Errors
/// The server runs, is one of several, or its directory cannot be written.
pub fn run(options: &MoveOptions) -> Result<ExitCode> {
    let (dir, listen) = (&options.dir, reachable(options.listen)?);
    let mut identity = identity_in(dir)?;
    let _lock = dirs::lock(&dir.join("lock"))?;
    ensure!(identity.counted && !identity.removed, "{} holds no active namespace server", dir.display());
    ensure_database(dir)?;
    let server = dirs::with_advice(Credential::load(&dir.join("server.cred")), KIND.advice)?;
    // The server listens only in memory, so that no client reaches it meanwhile.
    let mut config = config(dir, &identity, Endpoint::Memory(0));
    config.server =
        Some(ServerConfig::new(identity.number()?, Endpoint::Tls(identity.listen), !identity.joined));
    lifecycle::run(async {
        let net = Net::new(&server, MemoryHub::new(), NetConfig::default())?;
        let running = namespace::start(config, net).await.map_err(open_error)?;
        let moved = change_membership(&running, listen).await;
        running.stop().await;
        moved
    })?;
    for file in [dir.join("server.cred"), admin_credential(dir)].iter().filter(|file| file.exists()) {
        Credential::load(file)?.with_namespaces(vec![Endpoint::Tls(listen)]).save(file)?;
    }
    identity.listen = listen;
    dirs::write(&dir.join(IDENTITY), KIND, &identity)?;
    println!(
        "the namespace server in {} is at {listen} now\n\
         start each brick once with --join {listen}, mount from {listen}, and copy admin.cred to the administrators again",
        dir.display()
    );
    Ok(ExitCode::SUCCESS)
}

async fn change_membership(running: &namespace::Running, listen: SocketAddr) -> Result<()> {
    let raft = running.raft().context("the server has no Raft log")?;
    if raft.server_infos().len() > 1 {
        bail!(
            "this server is one of several: remove it with `brickyard namespace remove`, and add an empty directory at the \
             new address"
        );
    }
    running.await_leader(LEADER_WAIT).await;
    Ok(raft.move_to(Endpoint::Tls(listen)).await?)
}
