//! The steps that give a host its roles.
//!
//! 1. The namespace server comes first, so a repeated run sees from its directory that the host has that role.
//! 2. [`TOKEN_FILE`] exists from before the first step that needs a token until the last step.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use files::layout::Layout;
use nodes::Site;
use nodes::inventory::Inventory;
use nodes::values::Label;
use wire::net::Role;

use super::disk::Disk;
use super::fstab::Line;
use super::invitation::Invitation;
use super::present::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL, NAMESPACE_DIR, Present, TOKEN_FILE};
use super::step::{self, Step, shell_line};
use super::summary::Storage;
use super::units::{self, AGENT, DASHBOARD, DEFAULT_MOUNT, MASTER, NODE};
use crate::connect::{connection, joining};
use crate::dirs::{self, namespace_dir};
use crate::node_admin::own_host;
use crate::node_admin::user::check_this_host;

/// The number of hosts that become namespace servers and masters.
pub const NAMESPACE_SERVERS: usize = 3;
/// The lifetime of the tokens that `setup` makes.
pub const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// As long as the mount waits for its cluster.
const HEARTBEAT_WAIT_LIMIT: Duration = Duration::from_secs(600);

/// A disk of `--disk`, with the address of its brick server.
pub struct NewBrick {
    pub disk: Disk,
    pub listen: SocketAddr,
}

impl NewBrick {
    pub fn exists(&self) -> bool {
        brick_server::identify(&self.disk.dir).is_ok()
    }
}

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
    pub address: IpAddr,
    /// The address of its namespace server. Such a host also runs a master and a dashboard.
    pub namespace: Option<SocketAddr>,
    /// The namespace servers, with its own.
    pub servers: Vec<SocketAddr>,
    pub bricks: Vec<NewBrick>,
    pub mount: String,
    pub token: TokenSource,
}

fn exists(path: &'static str) -> impl Fn() -> Result<bool> {
    move || Ok(Path::new(path).exists())
}

fn is_mounted(dir: &Path) -> Result<bool> {
    Ok(files::mounts::read()?.iter().any(|found| found.is_brickyard() && found.path == dir))
}

fn make_dir(dir: &Path) -> Step {
    let owned = dir.to_owned();
    Step::command([Path::new("mkdir"), Path::new("-p"), dir]).unless(move || Ok(owned.is_dir()))
}

fn save_token(invitation: &Invitation) -> Result<()> {
    dirs::publish(Path::new(TOKEN_FILE), format!("{invitation}\n").as_bytes())
}

fn add_to_fstab(line: &Line) -> Step {
    let shown = format!("{} >>/etc/fstab", shell_line(["printf", r"%s\n", &line.to_string()]));
    let added = line.clone();
    let sought = line.clone();
    Step::call(shown, move || added.add()).unless(move || sought.is_present())
}

impl Plan {
    fn server_list(&self) -> String {
        self.servers.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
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
        steps.extend(self.bricks.iter().flat_map(|brick| self.brick_steps(brick)));
        // A later run keeps the number of copies that the administrator has chosen.
        let has_peers = !self.is_first || self.present.namespace.is_some();
        if self.namespace.is_some() && has_peers && self.is_unfinished() {
            let is_done =
                || Ok(Path::new(ADMIN_CREDENTIAL).exists() && !Storage::read(ADMIN_CREDENTIAL)?.lacks_copy());
            steps.push(
                Step::command(["brickyard", "pool", "set", "default", "--copies", "2"]).unless(is_done),
            );
        }
        steps
    }

    fn is_unfinished(&self) -> bool {
        !matches!(self.token, TokenSource::Unneeded) || Path::new(TOKEN_FILE).exists()
    }

    fn namespace_steps(&self, listen: SocketAddr) -> Vec<Step> {
        let own = listen.to_string();
        let servers = self.server_list();
        let place = ["--dir", NAMESPACE_DIR, "--listen", &own];
        let create = match self.is_first {
            true => [&["brickyard", "init"][..], &place, &["--replicas", "1"]].concat(),
            false => [
                &["brickyard", "namespace", "add"][..],
                &place,
                &["--join", &servers, "--token-file", TOKEN_FILE],
            ]
            .concat(),
        };
        let mut steps =
            vec![Step::command(create).unless(|| Ok(namespace_dir::holds_server(Path::new(NAMESPACE_DIR))))];
        if !self.is_first {
            let new_admin = ["brickyard", "credential", "new-admin", ADMIN_CREDENTIAL];
            steps.push(Step::command(new_admin).unless(exists(ADMIN_CREDENTIAL)));
        }
        steps.push(units::enable(units::NAMESPACE).says(format!("namespace server: {listen}")));
        steps
    }

    fn brick_steps(&self, NewBrick { disk, listen }: &NewBrick) -> Vec<Step> {
        let mut steps = Vec::new();
        if let Some(device) = &disk.device {
            let formatted = device.clone();
            let tested = device.clone();
            let format = Step::call(shell_line(device.format_command()), move || formatted.format());
            steps.push(format.unless(move || tested.is_formatted()));
        }
        steps.push(make_dir(&disk.dir));
        let dir = disk.dir.display().to_string();
        if let Some(line) = &disk.line {
            let mounted = disk.clone();
            let tested = disk.clone();
            steps.push(add_to_fstab(line));
            steps.push(Step::command(["systemctl", "daemon-reload"]));
            steps.push(
                Step::call(shell_line(["mount", &dir]), move || mounted.mount())
                    .unless(move || Ok(tested.is_mounted())),
            );
        }
        let add = [
            "brickyard",
            "brick",
            "add",
            "--dir",
            &dir,
            "--listen",
            &listen.to_string(),
            "--join",
            &self.server_list(),
            "--token-file",
            TOKEN_FILE,
        ];
        let tested = disk.dir.clone();
        steps.push(Step::command(add).unless(move || Ok(brick_server::identify(&tested).is_ok())));
        steps.push(
            units::enable(&units::brick(&disk.name)).says(format!("brick server:     {listen}, in {dir}")),
        );
        steps
    }

    /// The steps that need a cluster with a brick: the mount, and the daemons that work through it.
    pub fn mount_steps(&self) -> Result<Vec<Step>> {
        let mount = PathBuf::from(&self.mount);
        let mut steps = vec![make_dir(&mount), self.get_client_credential()];
        steps.extend((!self.is_first && self.present.mount.is_none()).then(|| self.check_users()));
        steps.push(add_to_fstab(&self.fstab_line()));
        let daemons =
            if self.namespace.is_some() { &[NODE, AGENT, MASTER, DASHBOARD][..] } else { &[NODE, AGENT] };
        for daemon in daemons.iter().filter(|_| self.mount != DEFAULT_MOUNT) {
            steps.push(daemon.use_mount(&self.mount)?);
        }
        steps.push(Step::command(["systemctl", "daemon-reload"]));
        // systemd mounts it, so that the mount's process does not end with the administrator's session.
        let start = Step::command(["systemctl", "start", &self.mount]).unless(move || is_mounted(&mount));
        steps.push(start.says(format!("filesystem:       {}", self.mount)));
        if self.namespace.is_some() {
            steps.push(units::enable(MASTER.unit));
        }
        match self.add_node() {
            Ok(step) => steps.push(step),
            Err(why) => eprintln!("brickyard: warning: `brickyard node` will not list this host: {why:#}"),
        }
        steps.push(units::enable(NODE.unit));
        let roles = if self.namespace.is_some() { "master and agent" } else { "agent" };
        steps.push(units::enable(AGENT.unit));
        steps.push(self.await_agent().says(format!("scheduler:        {roles}")));
        if self.namespace.is_some() {
            let tunnel = format!("ssh -L 7080:{} {}", crate::monitor::serve::ADDRESS, self.address);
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
                    start.elapsed() < HEARTBEAT_WAIT_LIMIT
                        && step::output(["systemctl", "is-active", "--quiet", AGENT.unit]).is_ok(),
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
        let old = self.present.bricks.iter().map(|brick| &brick.name);
        let new = self.bricks.iter().map(|brick| &brick.disk.name);
        let mut after: Vec<String> = old.chain(new).map(|name| units::brick(name)).collect();
        after.sort();
        after.dedup();
        if self.namespace.is_some() {
            options.push("class=ha".to_owned());
            after.push(units::NAMESPACE.to_owned());
        }
        let mut line = Line::cluster(&self.servers, Path::new(&self.mount), &options, &after);
        // The mount learns of later servers through its credential.
        if let Some(old) = &self.present.mount {
            line.source.clone_from(&old.source);
        }
        line
    }

    /// Lists the host for `brickyard node` and in `/etc/hosts`. It stays in `all.q`, with all its cores.
    ///
    /// # Errors
    /// A node cannot have this host's name or address.
    fn add_node(&self) -> Result<Step> {
        let IpAddr::V4(address) = self.address else { bail!("a node needs an IPv4 address") };
        let name: Label = own_host().parse()?;
        let mac = nodes::network::mac_of(address)?;
        let has_bricks = !self.bricks.is_empty() || !self.present.bricks.is_empty();
        let (group, role) = match (self.namespace, has_bricks) {
            (Some(_), _) => ("servers", "master"),
            (None, true) => ("servers", "disk"),
            (None, false) => ("workers", "compute"),
        };
        let root = format!("{}/.cluster", self.mount);
        let place = ["--mac", &mac, "--address", &address.to_string(), "--group", group, "--role", role];
        let add = Step::command(
            [&["brickyard", "node", "add", &name][..], &place, &["--keep-queues", "--root", &root]].concat(),
        );
        Ok(add.unless(move || {
            let root = Path::new(&root);
            let inventory =
                if root.exists() { Inventory::load(&Site::open(root)?)? } else { Inventory::default() };
            let Some(node) = inventory.find(&name) else { return Ok(false) };
            ensure!(
                node.mac == mac || node.address == address,
                "the cluster already has a host {name}, at {}: run `brickyard leave`, rename this one with `hostnamectl \
                 set-hostname NAME`, and join again; if the other is gone for good, run `brickyard node remove {name}`",
                node.address
            );
            Ok(true)
        }))
    }
}
