//! The host token, which admits a host in all its roles for one use.
//!
//! ```text
//! "byh1-" and hexadecimal digits of:
//! cluster id 16 | fingerprint of the authority 32 | secret 16 | postcard of the flag and the addresses | check 4
//! ```
//!
//! A host has one key, with which it redeems the token in the role [`HOST_ROLE`]. The leader counts one use for each
//! key, and creates an ordinary token for each role of that host. Their secrets derive from the host token's secret
//! and the host's public key, which only the host and the namespace servers see.
//!
//! 1. The flag is part of the hash that the namespace stores, so editing it in the text gains nothing
//!    (`restricted_host_token_yields_no_server` in the namespace's tests).
//! 2. The parser detects a wrong or missing digit (`host_tokens_round_trip_and_damage_is_detected`).

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use crate::handshake::Role;
use crate::join::{PublicKey, Secret, Token, TokenError, TokenHash, read_checked, write_checked};

/// Begins the text of a host token.
pub const HOST_TOKEN_PREFIX: &str = "byh1-";
/// The role in which a host redeems its token. A credential of this role can only read the cluster's status.
pub const HOST_ROLE: Role = Role::Agent;

/// Authorises a host to obtain the certificates of all its roles. Its text form contains the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostToken {
    /// The cluster and the secret.
    pub token: Token,
    /// The namespace servers when the token was created.
    pub servers: Vec<SocketAddr>,
    /// Whether the host may run a namespace server, and so obtain the authority's key.
    pub may_administer: bool,
}

impl Secret {
    /// The hash that the namespace stores for a host token.
    pub fn host_hash(&self, may_administer: bool) -> TokenHash {
        let bytes = [&self.0[..], &[u8::from(may_administer)]].concat();
        TokenHash(blake3::derive_key("brickyard 2027-01 secret of a host token", &bytes))
    }

    /// The secret of the token for one role of the host that has redeemed this secret with `key`.
    pub fn for_role(&self, key: &PublicKey, role: Role) -> Secret {
        let bytes = [&self.0[..], &key.0, role.name().as_bytes()].concat();
        let hash = blake3::derive_key("brickyard 2027-01 secret of a role of a host", &bytes);
        Secret(std::array::from_fn(|i| hash[i]))
    }
}

impl fmt::Display for HostToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = self.token.to_bytes();
        postcard::to_extend(&(self.may_administer, &self.servers), &mut bytes).map_err(|_| fmt::Error)?;
        write_checked(f, HOST_TOKEN_PREFIX, &bytes)
    }
}

impl FromStr for HostToken {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = read_checked(text.trim().strip_prefix(HOST_TOKEN_PREFIX).ok_or(TokenError::NotToken)?)?;
        let (token, rest) = Token::take_from(&bytes)?;
        let (may_administer, servers) = postcard::from_bytes(rest).map_err(|_| TokenError::Damaged)?;
        Ok(HostToken { token, servers, may_administer })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::id::ClusterId;
    use crate::join::Fingerprint;

    /// Invariant 2.
    #[test]
    fn host_tokens_round_trip_and_damage_is_detected() {
        let token =
            Token { cluster: ClusterId([1; 16]), authority: Fingerprint([2; 32]), secret: Secret([3; 16]) };
        let servers = vec!["10.0.0.1:7000".parse().unwrap(), "[fd00::2]:7001".parse().unwrap()];
        let host = HostToken { token, servers, may_administer: true };
        let text = host.to_string();
        assert!(text[5 + 128..].starts_with("0102000a000001d83601fd00"), "the layout has changed: {text}");
        assert_eq!(format!(" {text}\n").parse(), Ok(host));
        assert_eq!(text.parse::<Token>(), Err(TokenError::NotToken));
        assert_eq!(token.to_string().parse::<HostToken>(), Err(TokenError::NotToken));
        assert_eq!(text.replace("byh1", "by1").parse::<Token>(), Err(TokenError::Damaged));
        assert_eq!(token.to_string().replace("by1", "byh1").parse::<HostToken>(), Err(TokenError::Damaged));
        for at in HOST_TOKEN_PREFIX.len()..text.len() {
            let mut changed = text.clone();
            changed.replace_range(at..=at, if &text[at..=at] == "0" { "1" } else { "0" });
            for broken in [&changed, &text[..at]] {
                assert_eq!(broken.parse::<HostToken>(), Err(TokenError::Damaged), "{broken}");
            }
        }
    }
}
