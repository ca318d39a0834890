//! `brickyard token`: creates a join token.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use files::units;
use wire::host_token::{HOST_ROLE, HostToken};
use wire::id::Ino;
use wire::join::{Secret, Token};
use wire::meta::{ClusterReply, ClusterRequest, CredentialRequest, TokenPurpose};
use wire::net::pki::random_id;
use wire::net::{Restrictions, Role};

use crate::connect::connection::{self, Admin};
use crate::connect::own_cluster;

/// Whom a token admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Joiner {
    /// A host, in all its roles.
    Host,
    /// One server or mount.
    Role(Role),
}

impl FromStr for Joiner {
    type Err = <Role as FromStr>::Err;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "host" { Ok(Joiner::Host) } else { text.parse().map(Joiner::Role) }
    }
}

/// Options of `brickyard token`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// host, for `brickyard join`; or a single role: namespace, brick, client or agent
    pub role: Joiner,
    /// The administrator's credential [default: admin.cred in /etc/brickyard or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE", required = connection::default_credential().is_none())]
    pub cred: Option<PathBuf>,
    /// Addresses of the namespace servers [default: those in the credential]
    #[arg(long, value_name = "ADDR:PORT,...")]
    pub join: Option<String>,
    /// How long the token is valid: a number with s, m, h or d
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = units::parse_nonzero_seconds, allow_hyphen_values = true)]
    pub ttl: Duration,
    /// How many hosts may use it
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub uses: u32,
    /// Make the client read-only
    #[arg(long)]
    pub read_only: bool,
    /// Restrict the client to this directory, given as its path in the filesystem
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Squash root: the client's root has no special rights, and its new files belong to the user nobody
    #[arg(long)]
    pub no_root: bool,
    /// Let the host run no namespace server, so that it gets no administrator's credential
    #[arg(long)]
    pub no_admin: bool,
}

impl Options {
    /// The options for a token with one use and no restrictions.
    pub(crate) fn new(role: Joiner, cred: &Path, ttl: Duration) -> Options {
        Options {
            role,
            cred: Some(cred.to_owned()),
            join: None,
            ttl,
            uses: 1,
            read_only: false,
            dir: None,
            no_root: false,
            no_admin: false,
        }
    }
}

/// Creates a token and prints it.
///
/// # Errors
/// The credential is not an administrator's, or the cluster does not answer.
pub fn run(options: &Options) -> Result<ExitCode> {
    let token = create(options)?;
    println!("{token}");
    if options.role == Joiner::Host && std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        eprintln!("On the new host, run `brickyard join -`, which asks for this token.");
    }
    Ok(ExitCode::SUCCESS)
}

/// Registers a new token with the namespace, and returns its text.
pub(crate) fn create(options: &Options) -> Result<String> {
    let file = own_cluster::credential(options.cred.as_deref(), options.join.as_deref())?
        .context("give --cred FILE")?;
    if options.role == Joiner::Role(Role::Admin) {
        bail!(
            "there are no tokens for administrators: copy the file {} to them instead, or create another with \
             `brickyard credential new-admin`",
            file.display()
        );
    }
    let is_restricted = options.read_only || options.no_root || options.dir.is_some();
    ensure!(
        !is_restricted || options.role == Joiner::Role(Role::Client),
        "--read-only, --dir and --no-root are only for clients"
    );
    ensure!(
        !options.no_admin || options.role == Joiner::Host,
        "--no-admin is only for `brickyard token host`"
    );
    let credential = connection::credential(&file)?;
    let Ok(ttl_s) = u32::try_from(options.ttl.as_secs()) else { bail!("--ttl: at most a year (365d)") };
    let token = Token {
        cluster: credential.identity().cluster,
        authority: credential.fingerprint(),
        secret: Secret(random_id()?),
    };
    connection::runtime()?.block_on(async {
        let admin = Admin::new(&credential, options.join.as_deref())
            .with_context(|| format!("{}", file.display()))?;
        let mut purpose = TokenPurpose::Role;
        let (hash, role, text) = match options.role {
            Joiner::Role(role) => (token.secret.hash(), role, token.to_string()),
            Joiner::Host => {
                let version = admin.map().await?.version();
                let may_administer = !options.no_admin;
                if version >= wire::version::TOKEN_REVOCATION {
                    purpose = TokenPurpose::Host { may_administer };
                }
                let host = HostToken { token, servers: admin.voters().await?, may_administer };
                (token.secret.host_hash(may_administer), HOST_ROLE, host.to_string())
            }
        };
        let uses = options.uses;
        let request = match restrictions(&admin, options).await? {
            restrictions if restrictions.any() => {
                ClusterRequest::Credentials(CredentialRequest::MakeToken { hash, ttl_s, uses, restrictions })
            }
            _ => ClusterRequest::MakeToken { hash, role, ttl_s, uses, purpose: purpose.into() },
        };
        match admin.cluster(request).await? {
            ClusterReply::Done => Ok(text),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    })
}

async fn restrictions(admin: &Admin, options: &Options) -> Result<Restrictions> {
    let dir = match &options.dir {
        Some(path) => Some(admin.directory(path).await.with_context(|| format!("--dir {}", path.display()))?),
        None => None,
    };
    Ok(Restrictions {
        read_only: options.read_only,
        no_root: options.no_root,
        dir: dir.filter(|dir| *dir != Ino::ROOT),
    })
}
