//! The leader's table of the load, as the dashboard takes it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use dashboard::load::{Consumer, Load, Rates, Workload};
use dashboard::observation::ReadLoad;
use tokio::runtime::Runtime;
use wire::io_limit::{IoLimit, IoTarget};
use wire::meta::load::{self, ClusterLoad, IoCounts, LoadRequest};
use wire::meta::{ClusterReply, ClusterRequest};
use wire::version::Added;

use crate::connect::connection::Admin;
use crate::term::errors::one_line;

/// The consumers that the first page names.
const CONSUMERS_MAX: usize = 5;
/// After this time the page stops showing the last rates.
const ANSWER_LIMIT: Duration = Duration::from_secs(4);
/// No process has this uid, so the leader looks up no path.
const NO_USER: u32 = u32::MAX;

fn rates(counts: &IoCounts) -> Rates {
    Rates {
        read_bytes: counts.read_bytes,
        written_bytes: counts.written_bytes,
        metadata_ops: counts.metadata_ops,
        flushes: counts.flushes,
        latency_us: (counts.calls() > 0).then(|| counts.mean_latency_us()),
    }
}

/// Adds up the tasks of each job, so that an array is one consumer.
fn observed(cluster: &ClusterLoad, limits: &[IoLimit]) -> Load {
    let mut sums = BTreeMap::<(u32, Workload), IoCounts>::new();
    let mut busiest_hosts = BTreeMap::new();
    for row in &cluster.consumers {
        let workload = match &row.consumer.workload {
            load::Workload::Job { job, .. } => Workload::Job(*job),
            load::Workload::Vm(name) => Workload::Vm(name.clone()),
            load::Workload::Other => Workload::Other,
        };
        let key = (row.consumer.uid, workload);
        busiest_hosts.entry(key.clone()).or_insert_with(|| row.host.clone());
        *sums.entry(key).or_default() += row.rates;
    }
    let consumer = |(key, counts): ((u32, Workload), IoCounts)| {
        let host = busiest_hosts.remove(&key).unwrap_or_default();
        let (uid, workload) = key;
        let share = 100.0 * counts.weight() as f64 / cluster.total.weight().max(counts.weight()) as f64;
        let is_limited = limits.iter().any(|limit| match limit.target {
            IoTarget::Job(job) => workload == Workload::Job(job),
            IoTarget::User(user) => user == uid,
        });
        Consumer {
            workload,
            is_limited,
            user: files::users::label(uid),
            host,
            share: share.round() as u64,
            rates: rates(&counts),
        }
    };
    let consumers = load::busiest(sums, CONSUMERS_MAX).into_iter().map(consumer).collect();
    Load { total: rates(&cluster.total), consumers, limits: limits.to_vec() }
}

async fn ask(admin: &Admin) -> Result<Load> {
    let map = admin.map().await?;
    match admin.cluster(ClusterRequest::Load(Added(LoadRequest::Read { paths_of: Some(NO_USER) }))).await? {
        ClusterReply::Load(Added(cluster)) => Ok(observed(&cluster, &map.io_limits)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// The function must not run on an asynchronous thread.
pub(super) fn reader(runtime: Runtime, admin: Admin) -> ReadLoad {
    Box::new(move || {
        let asked = runtime.block_on(async {
            tokio::time::timeout(ANSWER_LIMIT, ask(&admin)).await.context("no leader answers")?
        });
        asked.map_err(|error| one_line(&error))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tasks_of_an_array_are_one_consumer() {
        let counts = |metadata_ops| IoCounts { metadata_ops, ..IoCounts::default() };
        let row = |job, task, host: &str, calls| load::ConsumerLoad {
            consumer: load::Consumer { uid: 0, workload: load::Workload::Job { job, task } },
            host: host.into(),
            rates: counts(calls),
        };
        let consumers = vec![row(1, 1, "a", 40), row(2, 1, "b", 35), row(2, 2, "c", 25)];
        let limit =
            IoLimit { target: IoTarget::Job(1), bytes_per_second: None, operations_per_second: Some(40) };
        let shown =
            observed(&ClusterLoad { total: counts(100), consumers, ..ClusterLoad::default() }, &[limit]);
        assert_eq!(Vec::from_iter(shown.consumers.iter().map(|one| one.is_limited)), [false, true]);
        let shown =
            Vec::from_iter(shown.consumers.into_iter().map(|one| (one.workload, one.host, one.share)));
        assert_eq!(shown, [(Workload::Job(2), "b".to_owned(), 60), (Workload::Job(1), "a".to_owned(), 40)]);
    }
}
