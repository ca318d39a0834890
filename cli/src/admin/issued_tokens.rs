//! `brickyard token list|revoke`.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use wire::host_token::HostToken;
use wire::join::{Token, TokenError, TokenHash};
use wire::meta::{ClusterReply, ClusterRequest, CredentialRequest, TokenInfo, TokenPurpose};
use wire::version::{Added, TOKEN_REVOCATION};

use super::token;
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::show::Table;

/// The bytes of a token's hash that make its ID.
const ID_BYTES: usize = 6;

/// Options of `brickyard token`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[group(id = "tokens")]
pub struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    new: Option<token::Options>,
}

#[derive(Debug, Clone, Subcommand)]
enum Command {
    /// Show the tokens that have not expired
    List(ClusterOptions),
    /// Make a token expire now
    ///
    /// The hosts that have joined with it stay. `brickyard credential revoke` shuts those out.
    Revoke {
        /// Its ID as `list` shows it, or the token itself
        #[arg(value_name = "TOKEN")]
        token: String,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

/// Runs `brickyard token`.
///
/// # Errors
/// The credential is not an administrator's, or the cluster does not answer.
pub fn run(options: &Options) -> Result<ExitCode> {
    match (&options.command, &options.new) {
        (Some(Command::List(cluster)), _) => connection::runtime()?.block_on(list(cluster))?,
        (Some(Command::Revoke { token, cluster }), _) => {
            connection::runtime()?.block_on(revoke(token, cluster))?
        }
        (None, Some(new)) => return token::run(new),
        (None, None) => bail!("give a role, or `list` or `revoke`"),
    }
    Ok(ExitCode::SUCCESS)
}

fn id_of(hash: TokenHash) -> String {
    hash.0[..ID_BYTES].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The arguments of `brickyard token` that make a token of this kind.
fn kind_of(token: &TokenInfo) -> &'static str {
    match token.purpose {
        TokenPurpose::Host { may_administer: true } => "host",
        TokenPurpose::Host { may_administer: false } => "host --no-admin",
        TokenPurpose::Role | TokenPurpose::RoleOfHost(_) => token.role.name(),
    }
}

async fn valid_tokens(admin: &Admin) -> Result<Vec<TokenInfo>> {
    ensure!(
        admin.map().await?.version() >= TOKEN_REVOCATION,
        "listing and revoking tokens needs a finalized upgrade: see `brickyard upgrade status`"
    );
    match admin.cluster(ClusterRequest::Credentials(CredentialRequest::ListTokens(Added(())))).await? {
        ClusterReply::Tokens(Added(tokens)) => Ok(tokens),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

async fn list(cluster: &ClusterOptions) -> Result<()> {
    let mut tokens = valid_tokens(&Admin::of(cluster)?).await?;
    tokens.sort_by_key(|token| token.expires_s);
    if cluster.json {
        let as_json = |token: &TokenInfo| {
            json!({
                "id": id_of(token.hash), "for": kind_of(token), "expires": token.expires_s,
                "used": token.used, "uses_left": token.uses_left,
            })
        };
        println!("{}", json!({ "tokens": Vec::from_iter(tokens.iter().map(as_json)) }));
        return Ok(());
    }
    let mut table = Table::new(&["id", "for", ">used", ">left", "expires in"]);
    let now_s = jiff::Timestamp::now().as_second();
    for token in &tokens {
        table.row([
            id_of(token.hash),
            kind_of(token).to_owned(),
            token.used.to_string(),
            token.uses_left.to_string(),
            files::units::duration(u64::try_from(token.expires_s - now_s).unwrap_or(0)),
        ]);
    }
    print!("{table}");
    Ok(())
}

/// The ID of the token that a text names.
fn identify(text: &str) -> Result<String> {
    Ok(match (text.parse::<HostToken>(), text.parse::<Token>()) {
        (Ok(host), _) => id_of(host.token.secret.host_hash(host.may_administer)),
        (_, Ok(token)) => id_of(token.secret.hash()),
        (Err(TokenError::NotToken), Err(TokenError::NotToken)) => text.trim().to_ascii_lowercase(),
        _ => bail!(TokenError::Damaged),
    })
}

async fn revoke(text: &str, cluster: &ClusterOptions) -> Result<()> {
    let id = identify(text)?;
    let admin = Admin::of(cluster)?;
    let Some(token) = valid_tokens(&admin).await?.into_iter().find(|token| id_of(token.hash) == id) else {
        bail!("no valid token has the ID {id:?}; `brickyard token list` shows the IDs");
    };
    match admin
        .cluster(ClusterRequest::Credentials(CredentialRequest::RevokeToken(Added(token.hash))))
        .await?
    {
        ClusterReply::Done if cluster.json => println!("{}", json!({ "revoked": id })),
        ClusterReply::Done => println!("token {id} is revoked"),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    Ok(())
}
