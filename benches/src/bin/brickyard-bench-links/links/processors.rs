//! What the processors of the machine spend their time on.

use anyhow::{Result, ensure};

/// Time of all processors so far: user, nice, system, idle, iowait, irq, softirq, steal.
pub(super) struct Ticks(Vec<f64>);

/// Shares of the processors' time, 0 to 1.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) busy: f64,
    /// Part of that. Here they are switch, shaper and network cards of all hosts.
    pub(super) interrupts: f64,
    /// Of all time, what a virtual machine was not given. The others are shares of the rest.
    pub(super) stolen: f64,
}

impl Ticks {
    pub(super) fn now() -> Result<Ticks> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        let ticks: Vec<f64> =
            stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<_, _>>()?;
        ensure!(ticks.len() == 8, "/proc/stat is too short");
        Ok(Ticks(ticks))
    }

    pub(super) fn since(&self, before: &Ticks) -> Load {
        let ticks: Vec<f64> = self.0.iter().zip(&before.0).map(|(now, then)| now - then).collect();
        let sum = |kinds: &[f64]| kinds.iter().sum::<f64>();
        let share = |kinds: &[f64]| sum(kinds) / sum(&ticks[..7]);
        Load {
            busy: 1.0 - share(&ticks[3..5]),
            interrupts: share(&ticks[5..7]),
            stolen: ticks[7] / sum(&ticks),
        }
    }
}
