//! What a job may have below cluster version 5, when release 0.3.0 must be able to read it.
//!
//! 1. A request that release 0.3.0 accepted gets the form that it had there (`old_requests_keep_their_old_form`).

use std::sync::Arc;

use crate::config::qos::NORMAL;
use crate::config::queues::ParallelEnvironment;
use crate::config::resources::{Resource, Value};
use crate::record::NewJob;
use crate::request::{Request, is_default};
use crate::slurm::SlurmJob;

impl Request {
    /// Rewrites what format 4 can express. [`NewJob::needs_format_5`] names what is left.
    ///
    /// It drops what has no effect without `bind_cores`, about which [`unheeded`](crate::admission::unheeded) warns.
    pub fn for_version_4(&mut self) {
        self.qos.take_if(|name| name == NORMAL);
        self.cores.binding = None;
        self.cores.tasks_per_core = None;
        self.cores.tasks_per_socket = None;
        self.cores.threads_per_core.take_if(|threads| *threads == 1);
        if let Some(all) = self.any_of.take_if(|constraint| !constraint.has_alternatives()) {
            self.hard.extend(all.names().into_iter().map(|name| (name.to_owned(), Value::Flag(true))));
        }
        if let Some(hosts) = self.hosts.take() {
            self.spread_evenly(hosts.min);
        }
        if self.with_even_gpus().is_some() {
            self.gpus = None;
        }
    }

    /// Gives each of so many hosts the same number of tasks, rounded up.
    fn spread_evenly(&mut self, hosts: u32) {
        let Some(pe) = &mut self.parallel else { return };
        let hosts = hosts.max(1);
        let task = pe.multiple.max(1);
        let each = pe.per_host.unwrap_or(pe.min.div_ceil(task).div_ceil(hosts).saturating_mul(task));
        pe.min = each.saturating_mul(hosts);
        pe.max = pe.min;
        pe.per_host = (hosts > 1).then_some(each);
        if hosts == 1 {
            pe.name = ParallelEnvironment::ONE_HOST.into();
        }
    }

    /// Asks for the same number of GPUs on each host. `None` if there is no such number.
    fn with_even_gpus(&mut self) -> Option<()> {
        let gpus = self.gpus.clone()?;
        let hosts = u64::from(self.least_hosts());
        let total = self.least_gpus();
        if gpus.per_socket.is_some() || !total.is_multiple_of(hosts) {
            return None;
        }
        let each = total / hosts;
        let has_open_hosts = self.parallel.as_ref().is_some_and(|pe| pe.per_host.is_none());
        if has_open_hosts && (gpus.per_host.is_none() || each != self.least_gpus_per_host()) {
            self.spread_evenly(1);
        }
        let memory = gpus.bytes_per_gpu.map(|bytes| ("h_vmem", bytes.saturating_mul(each)));
        for (name, amount) in [(Resource::GPU, each)].into_iter().chain(memory) {
            self.hard.insert(name.into(), Value::Amount(amount));
            self.per_host.insert(name.into());
        }
        self.hard.extend(gpus.kind.map(|kind| (kind, Value::Flag(true))));
        Some(())
    }

    /// See [`NewJob::needs_format_5`].
    pub fn needs_format_5(&self) -> Option<&'static str> {
        let features = [
            (self.gpus.is_some(), "a request for GPUs by socket, or for different numbers on its hosts"),
            (self.any_of.is_some(), "a constraint with alternatives"),
            (self.tmp_bytes > 0, "--tmp"),
            (self.hosts.is_some(), "a range of nodes"),
            (!is_default(&self.cores), "a request for sockets, cores or threads"),
            (self.qos.is_some(), "a QOS"),
            (self.reservation.is_some(), "a reservation"),
        ];
        features.into_iter().find_map(|(is_used, what)| is_used.then_some(what))
    }
}

impl SlurmJob {
    /// Clears the fields that format 4 lacks.
    pub fn for_version_4(&mut self) {
        self.options.clear();
        self.submit_line.clear();
    }
}

impl NewJob {
    /// Applies [`Request::for_version_4`] and [`SlurmJob::for_version_4`].
    pub fn for_version_4(&mut self) {
        if self.request.needs_format_5().is_some() {
            Arc::make_mut(&mut self.request).for_version_4();
        }
        self.has_dialect = false;
        if let Some(slurm) = &mut self.slurm {
            slurm.for_version_4();
        }
    }

    /// The first feature of the job that needs cluster version 5, as the subject of a message.
    pub fn needs_format_5(&self) -> Option<&'static str> {
        self.request.needs_format_5()
    }
}

#[cfg(test)]
mod tests {
    use crate::planner::testing::Bench;

    #[test]
    fn old_requests_keep_their_old_form() {
        let bench = Bench::with_hosts(&[], &[]);
        for (asks, expected) in [
            ("--gres=2 --type=a100", "a100=TRUE,gpu=2 on 1 slots, None each"),
            ("-pe=mpi:4 --gres=1", "gpu=1 on 4 slots, None each"),
            ("-pe=mpi:4 --gpus-per-task=1 --mem-per-gpu=1024", "gpu=4,h_vmem=4K on 4 slots, None each"),
            ("-pe=mpi:3 --nodes=2-4 --gpus=4", "gpu=2 on 4 slots, Some(2) each"),
            ("--qos=normal -binding=linear:1 -C=a&b", "a=TRUE,b=TRUE on 1 slots, None each"),
        ] {
            let mut new = bench.job(0, asks);
            new.for_version_4();
            let request = &new.request;
            let hard = bench.settings.show_requests(&request.hard);
            let each = request.parallel.as_ref().and_then(|pe| pe.per_host);
            assert_eq!(format!("{hard} on {} slots, {each:?} each", request.slots().0), expected);
            assert_eq!(new.needs_format_5(), None);
        }
        for asks in [
            "-pe=mpi:2 --nodes=2 --gpus=3",
            "-C=a|b",
            "--tmp=1",
            "--qos=high",
            "--sockets=2",
            "--reservation=r",
        ] {
            let mut new = bench.job(0, asks);
            new.for_version_4();
            assert!(new.needs_format_5().is_some(), "{asks}");
        }
    }
}
