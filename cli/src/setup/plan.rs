//! The steps that give a host its roles.
//!
//! 1. The namespace server comes first, so a repeated run sees from its directory that the host has that role.
//! 2. [`TOKEN_FILE`] exists from before the first step that needs a token until the last step.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use files::layout::Layout;
use nodes::Site;
use nodes::inventory::Role as NodeRole;
use wire::net::{Credential, Endpoint, Role};

use super::bricks::Bricks;
use super::disk::Disk;
use super::fstab::{self, Line};
use super::identity::Identity;
use super::invitation::Invitation;
use super::present::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL, NAMESPACE_DIR, Present, TOKEN_FILE, is_mounted};
use super::step::{self, Step, make_dir, shell_line};
use super::summary::Storage;
use super::units::{self, AGENT, DASHBOARD, MASTER, NODE};
use super::{firewall, namespace_disk, node};
use crate::connect::address::list;
use crate::connect::{connection, joining};
use crate::dirs::DEFAULT_MOUNT;
use crate::dirs::{self, namespace_dir};
use crate::node_admin::user::check_this_host;

/// The number of hosts that become namespace servers and masters.
pub const NAMESPACE_SERVERS: usize = 3;
/// The lifetime of the tokens that `setup` makes.
pub const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// As long as the mount waits for its cluster.
const HEARTBEAT_WAIT_LIMIT: Duration = Duration::from_secs(600);

/// Where a run gets its token.
pub enum TokenSource {
    /// No step that needs one is left.
    Unneeded,
    /// The host has an administrator's credential by then.
    Own,
    Given(Invitation),
}

/// What the host is to become.
pub struct Plan {
    pub present: Present,
    pub is_first: bool,
    pub host: Identity,
    /// The address of its namespace server. Such a host also runs a master and a dashboard.
    pub namespace: Option<SocketAddr>,
    pub namespace_disk: Option<Disk>,
    /// The namespace server that it had before its system was installed again.
    pub former_server: Option<SocketAddr>,
    /// The namespace servers, with its own. The leader is first.
    pub servers: Vec<SocketAddr>,
    pub bricks: Bricks,
    pub mount: String,
    pub token: TokenSource,
}

fn exists(path: &'static str) -> impl Fn() -> Result<bool> {
    move || Ok(Path::new(path).exists())
}

fn save_token(invitation: &Invitation) -> Result<()> {
    dirs::publish(Path::new(TOKEN_FILE), format!("{invitation}\n").as_bytes())
}

/// Lets `sshd` read the keys in the homes, where SELinux forbids that.
fn allow_homes() -> Step {
    const RULE: &str = "use_fusefs_home_dirs";
    // A host without SELinux lacks the program, or it fails.
    let is_allowed =
        || Ok(!step::output(["getsebool", RULE]).is_ok_and(|state| state.trim().ends_with("off")));
    Step::command(["setsebool", "-P", RULE, "on"]).unless(is_allowed)
}

impl Plan {
    fn server_list(&self) -> String {
        list(&self.servers)
    }

    /// Prints what has happened to the host since the last run.
    pub fn announce(&self, is_dry_run: bool) {
        let Identity { name, address, .. } = &self.host;
        let moved = self.present.address().filter(|former| former != address);
        let findings = [
            self.present.former_name().map(|former| format!("{former} has the name {name} now")),
            moved.map(|former| format!("{name} has moved from {former} to {address}")),
            self.former_server
                .map(|former| format!("the namespace server at {former} is gone; a new one takes its place")),
        ];
        findings
            .iter()
            .flatten()
            .chain(&self.bricks.findings)
            .for_each(|found| step::announce(found, is_dry_run));
        self.bricks.warnings.iter().for_each(|warning| eprintln!("brickyard: warning: {warning}"));
    }

    /// The ports on which its servers listen.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.namespace
            .into_iter()
            .chain(self.bricks.served().map(|brick| brick.server.listen))
            .map(|at| at.port())
    }

    /// The steps up to running namespace and brick servers.
    pub fn storage_steps(&self) -> Vec<Step> {
        let mut steps = vec![make_dir(Path::new("/etc/brickyard"))];
        if let TokenSource::Given(invitation) = &self.token {
            let invitation = invitation.clone();
            let save = move || save_token(&invitation);
            steps.push(Step::call(format!("(umask 077; echo TOKEN >{TOKEN_FILE})"), save));
        }
        if let Some(listen) = self.namespace {
            steps.extend(self.namespace_steps(listen));
        }
        if matches!(self.token, TokenSource::Own) {
            steps.push(Step::call(
                format!("(umask 077; brickyard token host --uses 1 --no-admin >{TOKEN_FILE})"),
                || {
                    let invitation =
                        Invitation::create(Path::new(ADMIN_CREDENTIAL), 1, TOKEN_LIFETIME, false)?;
                    save_token(&invitation)
                },
            ));
        }
        if self.is_first {
            // A later run keeps the number of copies that the administrator has chosen.
            let has_bricks = || {
                Ok(Path::new(ADMIN_CREDENTIAL).exists()
                    && Storage::read(ADMIN_CREDENTIAL)?.hosts_with_bricks > 0)
            };
            steps.push(
                Step::command(["brickyard", "pool", "set", "default", "--copies", "auto"]).unless(has_bricks),
            );
        } else if self.namespace.is_some() && self.former_server.is_none() && self.is_unfinished() {
            // A cluster that grows is judged anew.
            let lacks_none = || {
                Ok(!Path::new(ADMIN_CREDENTIAL).exists() || !Storage::read(ADMIN_CREDENTIAL)?.accepts_risk)
            };
            steps.push(Step::command(["brickyard", "accept", "--end", "no_redundancy"]).unless(lacks_none));
        }
        steps.extend(self.bricks.steps(&self.servers));
        steps
    }

    fn is_unfinished(&self) -> bool {
        !matches!(self.token, TokenSource::Unneeded) || Path::new(TOKEN_FILE).exists()
    }

    fn namespace_steps(&self, listen: SocketAddr) -> Vec<Step> {
        let own = listen.to_string();
        let servers = self.server_list();
        let place = ["--dir", NAMESPACE_DIR, "--listen", &own];
        let former = self.former_server.map(|former| former.to_string());
        let replace = Vec::from_iter(former.iter().flat_map(|former| ["--replace", former]));
        let create = match self.is_first {
            true => [&["brickyard", "init"][..], &place, &["--replicas", "1"]].concat(),
            false => [
                &["brickyard", "namespace", "add"][..],
                &place,
                &["--join", &servers, "--token-file", TOKEN_FILE],
                &replace,
            ]
            .concat(),
        };
        let has_server = self.present.namespace.is_some();
        // The unit of a server that has lost its files fails and restarts without end.
        let mut steps = Vec::from_iter(former.is_some().then(|| units::stop(units::NAMESPACE)));
        steps.extend(self.namespace_disk.iter().flat_map(|disk| namespace_disk::steps(disk, has_server)));
        steps
            .push(Step::command(create).unless(|| Ok(namespace_dir::holds_server(Path::new(NAMESPACE_DIR)))));
        if !self.is_first || has_server {
            let new_admin = ["brickyard", "credential", "new-admin", ADMIN_CREDENTIAL];
            steps.push(Step::command(new_admin).unless(exists(ADMIN_CREDENTIAL)));
        }
        let enable = firewall::enable_server(units::NAMESPACE, listen, NAMESPACE_DIR.into());
        steps.push(enable.says(format!("namespace server: {listen}")));
        steps
    }

    /// Gives the servers' new addresses to the credentials that lack the leader's. A running mount reads them there.
    fn follow_servers(&self) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        let leader = self.servers.first().copied().map(Endpoint::Tls);
        for file in ["/etc/brickyard/admin.cred", CLIENT_CREDENTIAL]
            .into_iter()
            .filter(|file| Path::new(file).exists())
        {
            let credential = Credential::load(Path::new(file))?;
            if Some(credential.identity().cluster) != self.present.cluster
                || leader.is_none_or(|leader| credential.namespaces().contains(&leader))
            {
                continue;
            }
            if file == CLIENT_CREDENTIAL {
                // The boot may have started a mount that waits for the former addresses.
                let mount = PathBuf::from(&self.mount);
                steps.push(units::stop(&self.mount).unless(move || is_mounted(&mount)));
                steps.push(units::stop(DASHBOARD.unit));
            }
            let credential = namespace_dir::with_first(credential, &self.servers);
            let shown = format!("# add {} to the servers in {file}", self.server_list());
            steps.push(Step::call(shown, move || dirs::replace_credential(Path::new(file), &credential)));
        }
        Ok(steps)
    }

    /// The steps that need a cluster with a brick: the mount, and the daemons that work through it.
    pub fn mount_steps(&self) -> Result<Vec<Step>> {
        let mount = PathBuf::from(&self.mount);
        let mut steps = self.follow_servers()?;
        steps.extend([make_dir(&mount), self.get_client_credential()]);
        steps.extend((!self.is_first && self.present.mount.is_none()).then(|| self.check_users()));
        steps.extend([fstab::addition(&self.fstab_line()), allow_homes()]);
        let daemons =
            if self.namespace.is_some() { &[NODE, AGENT, MASTER, DASHBOARD][..] } else { &[NODE, AGENT] };
        for daemon in daemons.iter().filter(|_| self.mount != DEFAULT_MOUNT) {
            steps.push(daemon.use_mount(&self.mount)?);
        }
        steps.push(Step::command(["systemctl", "daemon-reload"]));
        // systemd mounts it, so that the mount's process does not end with the administrator's session.
        let start = Step::command(["systemctl", "start", &self.mount]).unless(move || is_mounted(&mount));
        steps.push(start.says(format!("filesystem:       {}", self.mount)));
        let node = self.node();
        steps.extend(node.stop_outdated());
        if self.namespace.is_some() {
            steps.extend(MASTER.enable());
        }
        steps.extend(node.record());
        steps.extend(NODE.enable());
        let roles = if self.namespace.is_some() { "master and agent" } else { "agent" };
        steps.extend(AGENT.enable());
        steps.push(self.await_agent().says(format!("scheduler:        {roles}")));
        if self.namespace.is_some() {
            let tunnel = format!("ssh -L 7080:{} {}", crate::monitor::serve::ADDRESS, self.host.address);
            let line = format!(
                "dashboard:        http://{}/ (from your desk: {tunnel})",
                crate::monitor::serve::ADDRESS
            );
            steps.push(units::enable(DASHBOARD.unit).says(line));
        }
        Ok(steps)
    }

    /// Waits for the agent's first heartbeat. Until then, the scheduler rejects a job that names this host.
    fn await_agent(&self) -> Step {
        let status =
            Layout::new(&Path::new(&self.mount).join(".cluster")).status().join(files::names::hostname());
        let shown = format!("until test -e {}; do sleep 1; done", shell_line([&status]));
        let tested = status.clone();
        let wait = move || {
            let start = Instant::now();
            while !status.exists() {
                ensure!(
                    start.elapsed() < HEARTBEAT_WAIT_LIMIT && units::is_active(AGENT.unit),
                    "the agent is silent: see `journalctl -u brickyard-agent`"
                );
                // The pauses grow, so that the polls do not slow a busy host further.
                std::thread::sleep((start.elapsed() / 10).max(Duration::from_millis(50)));
            }
            Ok(())
        };
        Step::call(shown, wait).unless(move || Ok(tested.exists()))
    }

    /// The last step.
    pub fn remove_token(&self) -> Step {
        let is_unfinished = self.is_unfinished();
        Step::command(["rm", "-f", TOKEN_FILE]).unless(move || Ok(!is_unfinished))
    }

    /// Gets the credential as a first mount would, so that fstab names no token.
    fn get_client_credential(&self) -> Step {
        let options = format!("cred={CLIENT_CREDENTIAL},tokenfile={TOKEN_FILE}");
        let mount = shell_line([
            "mount",
            "-t",
            "brickyard",
            &format!("{}:/", self.server_list()),
            &self.mount,
            "-o",
            &options,
        ]);
        let servers = self.servers.clone();
        let obtain = move || {
            let token: joining::JoinToken = files::text_file::read(Path::new(TOKEN_FILE))?.parse()?;
            let request =
                joining::JoinRequest { role: Role::Client, host: &files::names::hostname(), replaces: None };
            let obtained = joining::obtain(
                Path::new(CLIENT_CREDENTIAL),
                &servers,
                &token,
                request,
                joining::RETRY_LIMIT,
            );
            connection::runtime()?.block_on(obtained).map(drop)
        };
        Step::call(format!("{mount} && umount {}", self.mount), obtain).unless(exists(CLIENT_CREDENTIAL))
    }

    /// Compares the host's users with the accounts, through a mount that only root can use. A local user with an account's
    /// uid would own that account's files.
    fn check_users(&self) -> Step {
        let source = format!("{}:/", self.server_list());
        let options = format!("cred={CLIENT_CREDENTIAL},noallow_other");
        let mount = ["mount", "-t", "brickyard", &source, &self.mount, "-o", &options].map(str::to_owned);
        let dir = PathBuf::from(&self.mount);
        let shown = format!("{} && brickyard user check; umount {}", shell_line(&mount), self.mount);
        Step::call(shown, move || {
            // An interrupted run may have left it.
            if !is_mounted(&dir)? {
                step::output(&mount)?;
            }
            let root = dir.join(".cluster");
            let has_accounts = root.join("nodes").exists();
            let checked =
                if has_accounts { Site::open(&root).and_then(|site| check_this_host(&site)) } else { Ok(()) };
            let unmounted = step::output([Path::new("umount"), &dir]);
            checked.context("mend this, and run `brickyard join` again").and(unmounted.map(drop))
        })
    }

    fn fstab_line(&self) -> Line {
        // `bindroot` saves users a request for each absolute path. An administrator's `nobindroot` stays.
        let is_declined = self.present.mount.as_ref().is_some_and(|old| old.has_option("nobindroot"));
        let root = if is_declined { "nobindroot" } else { "bindroot" };
        let mut options = vec![format!("cred={CLIENT_CREDENTIAL}"), root.to_owned()];
        options.extend(super::privileges::kept(self.present.mount.as_ref().map_or("", |old| &old.options)));
        let mut after = Vec::from_iter(self.bricks.served().map(|brick| units::brick(&brick.name)));
        after.sort();
        if self.namespace.is_some() {
            options.push("class=ha".to_owned());
            after.push(units::NAMESPACE.to_owned());
        }
        let mut line = Line::cluster(&self.servers, Path::new(&self.mount), &options, &after);
        // The source stays while each of its addresses is a server's. The credential has the later servers.
        let is_valid = |old: &&Line| {
            let mut listed =
                old.source.trim_end_matches(":/").split(',').filter_map(|entry| entry.parse().ok());
            listed.all(|server: SocketAddr| self.servers.contains(&server))
        };
        if let Some(old) = self.present.mount.as_ref().filter(is_valid) {
            line.source.clone_from(&old.source);
        }
        line
    }

    fn node(&self) -> node::Host {
        let role = match (self.namespace, self.bricks.served().next()) {
            (Some(_), _) => NodeRole::Master,
            (None, Some(_)) => NodeRole::Disk,
            (None, None) => NodeRole::Compute,
        };
        let root = Path::new(&self.mount).join(".cluster");
        node::Host { root, before: self.present.host.clone(), now: self.host.clone(), role }
    }
}
