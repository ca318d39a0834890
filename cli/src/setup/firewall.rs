//! Finds out that other hosts cannot reach a server of this one, and names the command that opens its port.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use wire::meta::{ClusterReply, ClusterRequest, ServerRejection};
use wire::net::{Credential, Endpoint};
use wire::status::Status;

use super::present::SERVER_CREDENTIAL;
use super::step::{self, Step};
use super::units;
use crate::connect::connection::{self, Admin};
use crate::dirs::brick_dir::BrickDir;
use crate::dirs::namespace_dir;

/// The pause before each question to the cluster, while a server starts.
const PAUSE: Duration = Duration::from_secs(4);
/// So many answers in a row must say that the server is unreachable. It may not listen yet at the first.
const ANSWERS: u32 = 3;

/// The command that opens a port, if a known firewall runs and does not list it.
fn opening_command(port: u16) -> Option<String> {
    let rule = format!("{port}/tcp");
    if step::output(["firewall-cmd", "--state"]).is_ok() {
        let is_open = step::output(["firewall-cmd", "--query-port", &rule]).is_ok();
        return (!is_open)
            .then(|| format!("firewall-cmd --permanent --add-port={rule} && firewall-cmd --reload"));
    }
    let rules = step::output(["env", "LC_ALL=C", "ufw", "status"]).ok()?;
    (rules.starts_with("Status: active") && !rules.contains(&port.to_string()))
        .then(|| format!("ufw allow {rule}"))
}

/// Warns of the ports that a firewall of this host may block.
pub fn warn(ports: impl Iterator<Item = u16>) {
    for command in ports.filter_map(opening_command) {
        eprintln!("brickyard: warning: the firewall may keep other hosts out; `{command}` lets them in");
    }
}

/// Whether the leader says that it cannot connect to the server in `dir`.
async fn is_unreached(dir: &Path, listen: SocketAddr) -> Result<bool> {
    let endpoint = Endpoint::Tls(listen);
    if !namespace_dir::holds_server(dir) {
        let credential =
            BrickDir { dir: dir.to_owned(), brick: None }.credential()?.context("no credential")?;
        let rejected = Admin::new(&credential, None)?.status().await?.rejected;
        return Ok(rejected
            .iter()
            .any(|brick| brick.endpoint == endpoint && brick.reason == Status::Unreached));
    }
    let own = namespace_dir::identity_in(dir)?;
    if own.counted {
        return Ok(false);
    }
    // The server makes the same request.
    let admin = Admin::new(&Credential::load(Path::new(SERVER_CREDENTIAL))?, None)?;
    let reply = admin.cluster(ClusterRequest::AddServer { id: own.number()?, endpoint }).await?;
    Ok(matches!(reply, ClusterReply::ServerRejected(ServerRejection::Down(_))))
}

/// Enables the unit of the server in `dir`, and waits until it is ready or known to be unreachable.
pub fn enable_server(unit: &str, listen: SocketAddr, dir: PathBuf) -> Step {
    let words = ["systemctl", "enable", "--now", unit].map(str::to_owned);
    units::enable(unit).by(move || {
        let (sender, outcome) = mpsc::channel();
        let words = words.clone();
        std::thread::spawn(move || sender.send(step::output(words)));
        let mut answers = 0;
        while answers < ANSWERS {
            if let Ok(outcome) = outcome.recv_timeout(PAUSE) {
                return outcome.map(drop);
            }
            // A cluster that does not answer has no opinion, and the unit waits for it.
            let is_unreached = connection::runtime()?.block_on(is_unreached(&dir, listen)).unwrap_or(false);
            answers = if is_unreached { answers + 1 } else { 0 };
        }
        let remedy = opening_command(listen.port())
            .map_or("open that port in the firewall".to_owned(), |command| format!("run `{command}`"));
        bail!("the other hosts cannot reach this one at {listen}: {remedy}, and repeat this command")
    })
}
