//! Repeats a late read at another replica. The first reply counts.
//!
//! 1. A slow replica delays a read by [`HEDGE_AFTER`], and the next reads not at all
//!    (`late_read_is_repeated_at_another_replica`).
//! 2. No read is repeated at a replica that is slow too, so overload does not multiply
//!    (`reads_of_equally_slow_replicas_are_not_repeated`).

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use wire::brick::BrickReply;
use wire::id::BrickId;
use wire::net::CallError;

use super::Rpc;
use super::bricks::Transfer;
use super::overloads::is_overloaded;
use super::retry::Retry;
use super::throttle::{Standing, Turn};

/// How long a read waits for one brick before it also asks others.
pub(super) const HEDGE_AFTER: Duration = Duration::from_secs(1);

impl Rpc {
    /// One attempt of a read at one brick.
    pub(super) async fn read_once(
        &self,
        read: &Transfer<'_>,
        turn: Turn,
        retry: &Retry<'_>,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let answer = self.transfer(read, &turn, retry).await;
        match &answer {
            Ok((_, data)) => turn.arrived(data.len()),
            Err(error) if is_overloaded(error) => self.loads.note_slow(turn.brick),
            Err(_) => {}
        }
        answer
    }

    /// One attempt of a read, which one of the `others` may answer instead. An error is that of the first brick. The
    /// caller then asks the others, and gets their errors itself.
    pub(super) async fn read_hedged(
        &self,
        read: &Transfer<'_>,
        turn: Turn,
        others: &[BrickId],
        retry: &Retry<'_>,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let brick = turn.brick;
        let bytes = turn.bytes;
        let hedge = async {
            sleep(HEDGE_AFTER).await;
            self.loads.note_slow(brick);
            let prompt = self.loads.prompt(others);
            let second = self.reading.turn(&prompt, bytes, Standing::Again).await?;
            // The box keeps the futures of all other reads small.
            Box::pin(self.read_once(read, second, retry)).await.ok()
        };
        tokio::select! {
            biased;
            answer = self.read_once(read, turn, retry) => answer,
            // A listing can take long on any replica.
            Some(answer) = hedge, if bytes > 0 => Ok(answer),
        }
    }
}
