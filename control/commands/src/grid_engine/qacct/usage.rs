//! The totals of the dashboard. They come from the lines that `qacct` adds up for the same period.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;

use files::layout::Layout;
use plan::accounting::Entry;

use crate::Failure;
use queue::accounting::{self, Wanted};

/// The starts of the runs that count, in seconds since 1970.
pub type Period = RangeInclusive<i64>;

/// What the totals are kept for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum By {
    User,
    Group,
    Account,
}

/// The sum over some finished runs.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Used {
    /// The runs.
    pub runs: u64,
    /// Their run time, in seconds.
    pub wallclock_s: f64,
    /// Their processor time, in seconds.
    pub cpu_s: f64,
    /// Their run time multiplied by their slots.
    pub slot_s: f64,
    /// Their run time multiplied by their GPUs.
    pub gpu_s: f64,
}

/// The totals by name. The runs without an account have the empty name.
///
/// # Errors
/// The accounting cannot be read.
pub fn usage(root: &Path, by: By, period: &Period) -> Result<BTreeMap<String, Used>, Failure> {
    let mut totals = BTreeMap::<String, Used>::new();
    let layout = Layout::new(root);
    let wanted = Wanted { since_s: *period.start(), is_exhaustive: true, ..Wanted::default() };
    accounting::search(&layout, &accounting::recent(&layout)?, &wanted, |_, line| {
        let Some(entry) = Entry::parse(line).filter(|entry| period.contains(&entry.started_s.unwrap_or(0)))
        else {
            return;
        };
        let name = match by {
            By::User => entry.owner,
            By::Group => entry.group,
            By::Account => entry.account.unwrap_or_default(),
        };
        let used = totals.entry(name).or_default();
        let wallclock_s = entry.wallclock_s;
        used.runs += 1;
        used.wallclock_s += wallclock_s;
        used.cpu_s += entry.cpu_s;
        used.slot_s += wallclock_s * f64::from(entry.slots);
        used.gpu_s += wallclock_s * entry.gpus as f64;
    })?;
    Ok(totals)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn line(job: u64, started_s: u64, project: &str, category: &str) -> String {
        let mut fields = vec!["0".to_owned(); 45];
        let [job, started, ended] = [job, started_s, started_s + 10].map(|number| number.to_string());
        let texts =
            [(3, "staff"), (4, "ann"), (6, &job), (7, "sge"), (10, &started), (11, &ended), (14, "10")];
        for (number, text) in texts.into_iter().chain([(32, project), (35, "4"), (37, "7.5"), (40, category)])
        {
            fields[number - 1] = text.to_owned();
        }
        fields.join(":") + "\n"
    }

    #[test]
    fn a_period_has_the_runs_of_all_rotated_files() {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[queue::paths::create]).unwrap();
        let write = |name: &str, text: String| std::fs::write(dir.path().join(name), text).unwrap();
        write("accounting.2", line(1, 99, "NONE", "NONE") + &line(2, 100, "lab", "-gpus 4 -l gpu=2"));
        assert!(
            std::process::Command::new("gzip")
                .arg(dir.path().join("accounting.2"))
                .status()
                .unwrap()
                .success()
        );
        // The present file has been copied, and is not truncated yet.
        write("accounting.1", line(3, 150, "lab", "-l gpu=1"));
        write(
            "accounting",
            line(3, 150, "lab", "-l gpu=1") + &line(4, 200, "NONE", "NONE") + &line(5, 201, "NONE", "NONE"),
        );
        let totals = |by| usage(dir.path(), by, &(100..=200));
        let all = Used { runs: 3, wallclock_s: 30.0, cpu_s: 22.5, slot_s: 120.0, gpu_s: 50.0 };
        assert_eq!(totals(By::User).unwrap(), [("ann".to_owned(), all)].into());
        let by_account = totals(By::Account).unwrap();
        assert_eq!([by_account[""].runs, by_account["lab"].runs], [1, 2]);
        write("accounting.3.gz", "damaged".into());
        assert!(totals(By::User).is_err());
    }
}
