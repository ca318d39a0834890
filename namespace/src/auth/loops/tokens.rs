//! Records the time in the replicated state when a join token expires, so that a change of the system clock cannot
//! revive the token. The loop runs every `token_sweep`.

use std::sync::Arc;

use tokio::time::sleep;
use tracing::warn;
use wire::meta::Timestamp;

use crate::auth::Auth;
use crate::command::Op;
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::store::Read;
use crate::store::records::{TokenRecord, decode};

/// Runs until `stop` is signalled.
pub async fn run(auth: Arc<Auth>, mut stop: Stop) {
    let mut last_sweep = Timestamp::default();
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            () = sleep(auth.ctx.config.token_sweep) => {}
        }
        let now = auth.steady_now();
        match needs_sweep(&auth, last_sweep, now) {
            Ok(false) => {}
            Ok(true) => match auth.ctx.propose(Op::ForgetTokens { now }).await {
                Ok(_) => last_sweep = now,
                Err(status) => warn!(%status, "could not record the expiry of a join token; trying again"),
            },
            Err(error) => {
                auth.ctx.store_failed(&error);
            }
        }
    }
}

/// Whether a token has expired since the last sweep, or is old enough to be deleted.
fn needs_sweep(auth: &Auth, last_sweep: Timestamp, now: Timestamp) -> Result<bool, Error> {
    for (key, value) in auth.ctx.db.all(b"K")? {
        let token: TokenRecord = decode(&key, &value)?;
        let delete_at_s = token.expires.secs.saturating_add(crate::config::TOKEN_RETENTION_S);
        if (token.expires > last_sweep && token.expires <= now) || delete_at_s <= now.secs {
            return Ok(true);
        }
    }
    Ok(false)
}
