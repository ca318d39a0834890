//! Clocks. Timeouts never use the wall clock, which can jump and differs between hosts.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A step of the wall clock below this is not reported.
const JUMP_MIN_MS: i64 = 5_000;

/// The wall clock in milliseconds since 1970, for records that people read.
pub fn now_ms() -> i64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| i64::try_from(d.as_millis()).unwrap_or(i64::MAX))
}

/// The time since boot. Unlike `Instant`, it also counts while the machine is suspended.
pub fn uptime() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// The wall clock as it would read if it had not jumped since this was made.
#[derive(Debug, Clone, Copy)]
pub struct SteadyClock {
    boot_ms: i64,
}

impl SteadyClock {
    /// Starts at the present wall-clock time.
    pub fn start() -> Self {
        SteadyClock { boot_ms: now_ms() - uptime().as_millis() as i64 }
    }

    /// Milliseconds since 1970, unaffected by later changes of the wall clock.
    pub fn now_ms(self) -> i64 {
        self.boot_ms + uptime().as_millis() as i64
    }

    /// Logs a jump of the wall clock since the last call.
    pub fn report_jump(&mut self) {
        let jump_ms = now_ms() - self.now_ms();
        if jump_ms.abs() >= JUMP_MIN_MS {
            tracing::warn!(
                seconds = jump_ms / 1000,
                "the system clock has jumped: timeouts are not affected, but the times recorded for jobs are"
            );
        }
        *self = SteadyClock::start();
    }
}
