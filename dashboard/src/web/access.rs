//! Access control for the dashboard.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use files::text_file;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Shared;

/// The right credentials that are remembered. bcrypt is too slow for every request.
const ACCEPTED_MAX: usize = 1024;

/// The users of a password file, in the format of `htpasswd -B`.
#[derive(Debug)]
pub struct Passwords {
    hashes: BTreeMap<String, String>,
    accepted: Mutex<HashSet<blake3::Hash>>,
    /// Guesses take turns, and so use one core at most.
    verifier: Arc<Semaphore>,
}

impl Passwords {
    /// # Errors
    /// The file cannot be read, has no user, or has a line of another format.
    pub fn load(path: &Path) -> files::Result<Passwords> {
        let (text, mut hashes) = (text_file::read(path)?, BTreeMap::new());
        for (line, number) in text
            .lines()
            .map(str::trim)
            .zip(1..)
            .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
        {
            let entry = line.split_once(':').filter(|(_, hash)| hash.parse::<bcrypt::HashParts>().is_ok());
            let (user, hash) = entry.ok_or_else(|| {
                text_file::refuse(
                    path,
                    Some(number),
                    "it is not USER:HASH with a bcrypt hash; make it with `htpasswd -B`",
                )
            })?;
            hashes.insert(user.to_owned(), hash.to_owned());
        }
        if hashes.is_empty() {
            return Err(text_file::refuse(path, None, "it has no user; add one with `htpasswd -B`"));
        }
        Ok(Passwords { hashes, accepted: Mutex::default(), verifier: Arc::new(Semaphore::new(1)) })
    }

    async fn admit(&self, headers: &HeaderMap) -> Option<()> {
        let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        let given = base64::engine::general_purpose::STANDARD
            .decode(encoded)
            .ok()
            .filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        let digest = blake3::hash(&given);
        if self.accepted.lock().contains(&digest) {
            return Some(());
        }
        let (user, password) = std::str::from_utf8(&given).ok()?.split_once(':')?;
        let (own, password) = (self.hashes.get(user), password.to_owned());
        // An unknown user takes as long as a known one.
        let (hash, turn) =
            (own.or(self.hashes.values().next())?.clone(), self.verifier.clone().acquire_owned().await);
        let (verified, _turn) =
            tokio::task::spawn_blocking(move || (bcrypt::verify(password, &hash), turn)).await.ok()?;
        own.filter(|_| matches!(verified, Ok(true)))?;
        let mut accepted = self.accepted.lock();
        if accepted.len() >= ACCEPTED_MAX {
            accepted.clear();
        }
        accepted.insert(digest);
        Some(())
    }
}

/// A web page elsewhere could give its own name the loopback address, and then read the dashboard.
fn names_this_machine(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else { return true };
    Authority::try_from(host.as_bytes()).is_ok_and(|authority| {
        let name = authority.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<std::net::IpAddr>().is_ok()
    })
}

pub(super) async fn guard(State(site): Shared, request: Request, next: Next) -> Response {
    match &site.passwords {
        Some(passwords) if passwords.admit(request.headers()).await.is_none() => {
            let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"Brickyard\", charset=\"UTF-8\"")];
            (StatusCode::UNAUTHORIZED, challenge, "This page needs a user name and a password.\n")
                .into_response()
        }
        None if !names_this_machine(request.headers()) => (
            StatusCode::FORBIDDEN,
            "Without --passwords, the dashboard answers only to localhost or an IP address.\n",
        )
            .into_response(),
        _ => next.run(request).await,
    }
}
