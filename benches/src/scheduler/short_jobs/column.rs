//! The schedulers of the table, and how a user reaches each.

use clap::ValueEnum;

use super::Row;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Column {
    BrickyardSlurm,
    BrickyardGridEngine,
    BrickyardDrmaa,
    Slurm,
    GridEngine,
    Hyperqueue,
    Xargs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interface {
    Slurm,
    GridEngine,
    Drmaa,
    Hyperqueue,
    Xargs,
}

/// How much work makes a figure.
#[derive(Debug, Clone, Copy)]
pub struct Counts {
    /// The tasks of an array.
    pub tasks: usize,
    /// The separate jobs, or the steps, of a rate.
    pub runs: usize,
    /// The jobs of a chain.
    pub links: usize,
    /// The times of which a median is taken.
    pub samples: usize,
}

impl Column {
    pub fn heading(self) -> [&'static str; 2] {
        match self {
            Column::BrickyardSlurm => ["Brickyard", "sbatch"],
            Column::BrickyardGridEngine => ["Brickyard", "qsub"],
            Column::BrickyardDrmaa => ["Brickyard", "DRMAA"],
            Column::Slurm => ["", "Slurm"],
            Column::GridEngine => ["", "Grid Engine"],
            Column::Hyperqueue => ["", "HyperQueue"],
            Column::Xargs => ["", "xargs -P 4"],
        }
    }

    /// The script in `tests/schedulers` that makes the column's host.
    pub fn script(self) -> &'static str {
        match self {
            Column::BrickyardSlurm | Column::BrickyardGridEngine | Column::BrickyardDrmaa => "site",
            Column::Slurm => "slurm",
            Column::GridEngine => "grid-engine",
            Column::Hyperqueue | Column::Xargs => "sandbox",
        }
    }

    pub fn interface(self) -> Interface {
        match self {
            Column::BrickyardSlurm | Column::Slurm => Interface::Slurm,
            Column::BrickyardGridEngine | Column::GridEngine => Interface::GridEngine,
            Column::BrickyardDrmaa => Interface::Drmaa,
            Column::Hyperqueue => Interface::Hyperqueue,
            Column::Xargs => Interface::Xargs,
        }
    }

    pub fn needs_python(self) -> bool {
        matches!(self.interface(), Interface::Drmaa | Interface::Hyperqueue)
    }

    /// The option that keeps a job on one host. Slurm's default partition has two.
    pub fn placement(self) -> &'static str {
        if self == Column::Slurm { "--partition=short" } else { "" }
    }

    /// Slurm and Grid Engine start a few jobs a second. HyperQueue's package looks for a job's end once a second, so its
    /// array must last several.
    pub fn counts(self) -> Counts {
        match self {
            Column::Slurm | Column::GridEngine => Counts { tasks: 32, runs: 20, links: 9, samples: 3 },
            Column::Hyperqueue | Column::Xargs => Counts { tasks: 5_000, runs: 1_000, links: 51, samples: 5 },
            _ => Counts { tasks: 1_000, runs: 200, links: 51, samples: 9 },
        }
    }

    pub fn has(self, row: Row) -> bool {
        let interface = self.interface();
        match row {
            Row::Array | Row::Output => true,
            // The worker of HyperQueue's package offers no memory.
            Row::Memory => !matches!(interface, Interface::Hyperqueue | Interface::Xargs),
            Row::Steps | Row::FourSteps => interface == Interface::Slurm,
            Row::Interactive | Row::Cat | Row::List => {
                matches!(interface, Interface::Slurm | Interface::GridEngine)
            }
            Row::Jobs | Row::Start | Row::Wait | Row::Chain | Row::Submit | Row::EightSubmit => {
                interface != Interface::Xargs
            }
        }
    }
}
