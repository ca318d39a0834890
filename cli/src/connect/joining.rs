//! Exchanges a join token for a credential on disk.
//!
//! 1. The key is durable before the request is sent, and the credential before it is used. A crash therefore costs at
//!    most a repeated request.
//! 2. A token never appears in a log or a message (`tokens_come_from_files_and_are_not_shown`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use tokio::time::Instant;
use wire::host_token::{HOST_ROLE, HOST_TOKEN_PREFIX, HostToken};
use wire::id::ClusterId;
use wire::join::{JoinRejection, Replaced, Token, TokenError};
use wire::net::{Credential, JoinError, JoinKey, Role};

/// The default time for which an unresponsive namespace is retried.
pub const RETRY_LIMIT: Duration = Duration::from_secs(30);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// The key by which a host token recognises this host. All its roles therefore share one use of the token.
pub const HOST_KEY: &str = "/etc/brickyard/host.key";

/// A token of either kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinToken {
    /// A token for one role.
    Role(Token),
    /// A token for all roles of a host.
    Host(HostToken),
}

impl JoinToken {
    /// The token's cluster.
    pub fn cluster(&self) -> ClusterId {
        match self {
            JoinToken::Role(token) | JoinToken::Host(HostToken { token, .. }) => token.cluster,
        }
    }
}

impl std::str::FromStr for JoinToken {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().starts_with(HOST_TOKEN_PREFIX) {
            true => text.parse().map(JoinToken::Host),
            false => text.parse().map(JoinToken::Role),
        }
    }
}

/// A join token on a command line.
#[derive(Debug, Clone, Args)]
pub struct TokenOptions {
    /// Join token, needed only at the first start; @FILE reads it from a file
    #[arg(long, value_name = "TOKEN", hide_env_values = true)]
    pub token: Option<TokenText>,
    /// File with the join token
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
}

/// The text of a token option. Its `Debug` output hides it.
#[derive(Clone)]
pub struct TokenText(String);

impl std::fmt::Debug for TokenText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenText(...)")
    }
}

impl std::str::FromStr for TokenText {
    type Err = std::convert::Infallible;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.to_owned()))
    }
}

impl TokenText {
    /// The text as it was given.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Parses the token, or reads it from the file after `@`.
    ///
    /// # Errors
    /// The token is invalid, or its file cannot be read.
    pub fn read(&self) -> Result<JoinToken> {
        match self.0.strip_prefix('@') {
            Some(file) => read_file(Path::new(file)),
            None => Ok(self.0.parse()?),
        }
    }
}

/// Reads a token from a file.
pub(crate) fn read_file(path: &Path) -> Result<JoinToken> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read the join token in {}", path.display()))?;
    text.parse().with_context(|| format!("{}", path.display()))
}

impl TokenOptions {
    /// The token, if one was given.
    ///
    /// # Errors
    /// The token is invalid, or its file cannot be read.
    pub fn read(&self) -> Result<Option<JoinToken>> {
        match (&self.token, &self.token_file) {
            (Some(text), _) => text.read().map(Some),
            (None, Some(file)) => read_file(file).map(Some),
            (None, None) => Ok(None),
        }
    }
}

/// The parameters of a join request.
#[derive(Debug, Clone, Copy)]
pub struct JoinRequest<'a> {
    /// The role, which must match the token's.
    pub role: Role,
    /// The machine's name, for display.
    pub host: &'a str,
    /// The brick to replace. If the namespace rejects the replacement, the token is not used up.
    pub replaces: Option<Replaced>,
}

/// Exchanges a token for a credential, and saves that at `path`. Until then the key is stored next to it. An
/// unresponsive namespace is retried for `patience`.
///
/// # Errors
/// The cluster rejects the request, or cannot be reached.
pub async fn obtain(
    path: &Path,
    namespaces: &[SocketAddr],
    token: &JoinToken,
    request: JoinRequest<'_>,
    retry_limit: Duration,
) -> Result<Credential> {
    let role = request.role;
    let token = match token {
        JoinToken::Role(token) => *token,
        JoinToken::Host(host) => {
            ensure!(
                host.may_administer || role != Role::Namespace,
                "this token admits no namespace server; make one with `brickyard token host`, without --no-admin"
            );
            let key = admit_host(namespaces, host, request.host, retry_limit).await?.public_key()?;
            Token { secret: host.token.secret.for_role(&key, role), ..host.token }
        }
    };
    let mut key_file = path.as_os_str().to_owned();
    key_file.push(".key");
    let key_file = PathBuf::from(key_file);
    let credential = redeem(&key_file, namespaces, &token, request, retry_limit).await?;
    credential.save(path)?;
    // The credential contains the key.
    if let Err(error) = std::fs::remove_file(&key_file) {
        tracing::warn!(file = %key_file.display(), %error, "cannot remove the temporary key file");
    }
    tracing::info!(cluster = %credential.identity().cluster, node = %credential.identity().node, %role, "joined");
    Ok(credential)
}

/// Takes this host's one use of a host token, unless it has done so before. The credential can only read the status.
///
/// # Errors
/// The cluster rejects the request, or cannot be reached.
pub async fn admit_host(
    namespaces: &[SocketAddr],
    token: &HostToken,
    host: &str,
    retry_limit: Duration,
) -> Result<Credential> {
    let request = JoinRequest { role: HOST_ROLE, host, replaces: None };
    redeem(Path::new(HOST_KEY), namespaces, &token.token, request, retry_limit).await
}

/// Has the key in `key_file` certified. It creates the key if there is none.
async fn redeem(
    key_file: &Path,
    namespaces: &[SocketAddr],
    token: &Token,
    request: JoinRequest<'_>,
    retry_limit: Duration,
) -> Result<Credential> {
    let JoinRequest { role, host, replaces } = request;
    let key_is_new = !key_file.exists();
    let key = JoinKey::load_or_create(key_file)?;
    let until = Instant::now() + retry_limit;
    loop {
        match wire::net::join_in_place_of(namespaces, token, role, &key, host, replaces).await {
            Ok(credential) => return Ok(credential),
            Err(error) if error.is_transient() && Instant::now() < until => {
                tracing::info!(%error, "cannot join yet; trying again");
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) => {
                // A rejected key is useless. After a timeout, the namespace may have accepted it.
                if !error.is_transient() && key_is_new {
                    let _ = std::fs::remove_file(key_file);
                }
                let advice = match error {
                    JoinError::Refused(JoinRejection::Busy) => {
                        "; `brickyard namespace list` on a server shows whether the namespace has a leader"
                    }
                    _ => "",
                };
                let mut why = error.to_string();
                if role == HOST_ROLE {
                    why = why.replace("`brickyard token`", "`brickyard token host` on a server");
                }
                return Err(anyhow!("cannot join the cluster: {why}{advice}"));
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn tokens_come_from_files_and_are_not_shown() {
        let authority = wire::net::Authority::create(wire::id::ClusterId([1; 16])).unwrap();
        let credential = authority.issue(Role::Admin, wire::id::NodeId([1; 16])).unwrap();
        let token = Token {
            cluster: authority.cluster(),
            authority: credential.fingerprint(),
            secret: wire::join::Secret([7; 16]),
        };
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        std::fs::write(&file, format!("{token}\n")).unwrap();
        let text: TokenText = format!("@{}", file.display()).parse().unwrap();
        assert_eq!(text.read().unwrap(), JoinToken::Role(token));
        let text: TokenText = token.to_string().parse().unwrap();
        assert_eq!(text.read().unwrap(), JoinToken::Role(token));
        let options = TokenOptions { token: Some(text), token_file: None };
        assert!(!format!("{options:?}").contains("by1"), "{options:?}");
        std::fs::write(&file, "by1-77").unwrap();
        let options = TokenOptions { token: None, token_file: Some(file.clone()) };
        let error = format!("{:#}", options.read().unwrap_err());
        assert!(error.contains("damaged") && error.contains(&file.display().to_string()), "{error}");
    }
}
