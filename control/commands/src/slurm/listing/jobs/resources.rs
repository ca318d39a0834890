//! What a job or a step has of CPUs, memory and GPUs, in Slurm's notations.

use std::collections::BTreeMap;

use plan::Share;
use plan::allocation::gpu_kinds;
use plan::request::CoreRequest;

use super::JobRow;
use crate::job::options::slurm::bytes;
use crate::slurm::listing::entries;
use crate::slurm::listing::forms::Units;

/// The trackable resources of a job or a step.
#[derive(Debug, Default)]
pub(crate) struct Resources {
    pub cpus: u32,
    pub memory_bytes: Option<u64>,
    pub nodes: u32,
    pub gpus: u64,
    /// The number of its GPUs of each known type.
    pub gpu_kinds: BTreeMap<String, u64>,
    /// What a second of it adds to the usage for fair share.
    pub billing: u64,
}

impl Resources {
    fn parts(&self, units: Units, is_billed: bool) -> Vec<String> {
        let Resources { cpus, nodes, gpus, billing, .. } = self;
        let each = [
            Some(format!("cpu={cpus}")),
            self.memory_bytes.map(|bytes| format!("mem={}", units.mib(bytes))),
            Some(format!("node={nodes}")),
            is_billed.then(|| format!("billing={billing}")),
            (*gpus > 0).then(|| format!("gres/gpu={gpus}")),
        ];
        let typed = self.gpu_kinds.iter().map(|(kind, count)| format!("gres/gpu:{kind}={count}"));
        each.into_iter().flatten().chain(typed).collect()
    }

    /// As `squeue` and `scontrol` list them. Only a job is billed.
    pub fn in_queue(&self, units: Units, is_billed: bool) -> String {
        self.parts(units, is_billed).join(",")
    }

    /// As `sacct` lists them.
    pub fn in_accounting(&self, units: Units, is_billed: bool) -> String {
        let mut parts = self.parts(units, is_billed);
        parts.sort();
        parts.join(",")
    }
}

impl JobRow<'_> {
    /// An option as it was written, by its long name.
    pub fn option(&self, name: &str) -> Option<String> {
        self.options.options.get(name).cloned()
    }

    /// An option that counts GPUs, or something for each GPU, such as `gres:gpu:a100:2`.
    pub fn gpu_option(&self, name: &str) -> Option<String> {
        let each: Vec<String> =
            entries(self.options.options.get(name)?).map(|entry| format!("gres:gpu:{entry}")).collect();
        Some(each.join(","))
    }

    /// Such as `gres:gpu:2`.
    pub fn resources_per_node(&self) -> Option<String> {
        let prefixed =
            |entry: &str| format!("gres:{}", entry.trim_start_matches("gres:").trim_start_matches("gres/"));
        let mut each: Vec<String> = entries(&self.options.gres).map(prefixed).collect();
        each.extend(self.gpu_option("gpus-per-node"));
        // A job of `qsub` has no options.
        if each.is_empty() && !self.is_slurm() && self.gpus > 0 {
            each.push(format!("gres:gpu:{}", self.gpus / u64::from(self.nodes.max(1))));
        }
        (!each.is_empty()).then(|| each.join(","))
    }

    fn bytes_per_gpu(&self) -> Option<u64> {
        let asked = self.request.and_then(|request| request.gpus.as_ref()?.bytes_per_gpu);
        asked.or_else(|| self.details()?.bytes_per_gpu)
    }

    /// Such as `gres:gpu:1000`, in MiB.
    pub fn memory_per_gpu(&self) -> Option<String> {
        self.bytes_per_gpu().map(|bytes| format!("gres:gpu:{}", bytes >> 20))
    }

    /// The memory for each host or each CPU, as it was requested.
    pub fn min_memory(&self) -> String {
        self.listing.units.mib(self.memory.map_or(0, |(bytes, _)| bytes))
    }

    /// The requested memory of so many CPUs, hosts and GPUs.
    fn memory_of(&self, part: &Resources) -> Option<u64> {
        let of_gpus = self.bytes_per_gpu().map(|bytes| bytes.saturating_mul(part.gpus));
        let times = |is_per_host| u64::from(if is_per_host { part.nodes } else { part.cpus });
        of_gpus.or(self.memory.map(|(bytes, is_per_host)| bytes.saturating_mul(times(is_per_host))))
    }

    /// The requested memory on all its hosts.
    pub fn total_memory_bytes(&self) -> Option<u64> {
        self.resources().memory_bytes
    }

    fn gpu_kinds(&self) -> BTreeMap<String, u64> {
        let asked = self.request.and_then(|request| Some((request.gpus.as_ref()?.kind.clone()?, self.gpus)));
        match (gpu_kinds(self.shares), self.details()) {
            (granted, _) if !granted.is_empty() || self.gpus == 0 => granted,
            (_, Some(details)) => details.gpu_kinds.clone(),
            (_, None) => asked.into_iter().collect(),
        }
    }

    pub fn resources(&self) -> Resources {
        let mut all = Resources {
            cpus: self.cpus,
            nodes: self.nodes,
            gpus: self.gpus,
            gpu_kinds: self.gpu_kinds(),
            ..Resources::default()
        };
        let recorded = self.details().filter(|_| self.component.is_none());
        // With `--mem=0`, and for several components together, only the hosts tell the amount.
        let is_uniform = self.component.is_some() || self.options.components.is_empty();
        let reserved = || {
            recorded
                .map_or(self.shares.iter().map(Share::memory_bytes).sum(), |details| details.reserved_bytes)
        };
        all.memory_bytes = self
            .memory_of(&all)
            .filter(|bytes| *bytes > 0 && is_uniform)
            .or_else(|| Some(reserved()).filter(|bytes| *bytes > 0));
        let weights = self.listing.view.settings.policy.billing_in(&self.partition);
        let by_weights = weights.of(all.cpus.into(), all.memory_bytes.unwrap_or(0), all.gpus, &all.gpu_kinds);
        let billing =
            self.run.filter(|_| self.component.is_none()).map_or(by_weights, |run| run.allocation.billing());
        all.billing = recorded.and_then(|details| details.billing).unwrap_or(billing.round() as u64);
        all
    }

    /// Its part of the host that runs the script. The accounting has only the sums, which give the mean.
    pub fn resources_of_first_host(&self) -> Resources {
        let all = self.resources();
        let mean = |sum: u64| sum.div_ceil(self.nodes.max(1).into());
        let first = self.shares.first();
        let own = Resources {
            cpus: first.map_or(mean(all.cpus.into()) as u32, Share::cpu_count),
            nodes: 1,
            gpus: first.map_or(mean(all.gpus), Share::gpu_count),
            gpu_kinds: first.map_or_else(
                || all.gpu_kinds.iter().map(|(kind, count)| (kind.clone(), mean(*count))).collect(),
                |share| share.gpu_kinds.clone(),
            ),
            ..Resources::default()
        };
        Resources {
            memory_bytes: self.memory_of(&own).filter(|bytes| *bytes > 0).or(all.memory_bytes.map(mean)),
            ..own
        }
    }

    /// `--tmp`.
    pub fn tmp_bytes(&self) -> u64 {
        self.request.map(|request| request.tmp_bytes).or_else(|| bytes(&self.option("tmp")?)).unwrap_or(0)
    }

    /// The sockets, cores and threads that it asks of a host, each with `*` for any.
    pub fn topology(&self) -> [String; 3] {
        let count = |name: &str, asked: fn(&CoreRequest) -> Option<u32>| {
            let asked = self.request.and_then(|request| asked(&request.cores));
            asked.map(|count| count.to_string()).or_else(|| self.option(name)).unwrap_or_else(|| "*".into())
        };
        [
            count("sockets-per-node", |cores| cores.sockets_per_host),
            count("cores-per-socket", |cores| cores.cores_per_socket),
            count("threads-per-core", |cores| cores.threads_per_core),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_listed_with_and_without_their_type() {
        let gpu_kinds = [("a100".to_owned(), 2)].into();
        let job =
            Resources { cpus: 4, memory_bytes: Some(1 << 30), nodes: 1, gpus: 2, gpu_kinds, billing: 4 };
        assert_eq!(
            job.in_queue(Units::Fitting, true),
            "cpu=4,mem=1G,node=1,billing=4,gres/gpu=2,gres/gpu:a100=2"
        );
        assert_eq!(job.in_accounting(Units::Own, false), "cpu=4,gres/gpu:a100=2,gres/gpu=2,mem=1024M,node=1");
    }
}
