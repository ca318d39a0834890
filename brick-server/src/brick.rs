//! One incarnation of a brick. This module connects the parts, starts their loops and routes requests to them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use store::state::conversion_log;
use tokio::sync::watch;
use wire::brick::{BrickCall, BrickReply, BrickRequest, Extent, Need};
use wire::id::{BootId, MapEpoch, StoreId};
use wire::map::ClusterMap;
use wire::meta::{BrickRegistration, BrickReport, DiskShare};
use wire::net::{BoxFuture, Endpoint, Net, Role};
use wire::status::Status;
use wire::version::Added;

use crate::cluster::grants::Admission;
use crate::cluster::rules;
use crate::cluster::{Cluster, grants, heartbeat, holdings, probe, relay, roles, saved_map};
use crate::config::{Config, REFUSED_FOR, SILENT_FOR};
use crate::disk::gauges::{self, Gauges, Reading};
use crate::disk::{Disk, precedence};
use crate::metrics::Metrics;
use crate::read::{Reads, data, list, stale, version_query};
use crate::repair::{Repair, blocks, defragment, drain, handoff, paths, recheck, scrub};
use crate::resync::dirty_ranges::DirtyRangeLog;
use crate::resync::{
    Needs, Resync, differences, digests, dirty_range_saver, heal, patch, peering, reconcile, removal, syncing,
};
use crate::truncate::{self, Truncations};
use crate::write::pipeline::{self, Pipelined};
use crate::write::replies::Replies;
use crate::write::{Writes, cancel, head, replica};

/// What an incarnation starts with.
pub struct Parts {
    pub config: Config,
    pub store_id: StoreId,
    pub boot: BootId,
    pub endpoint: Endpoint,
    pub net: Net,
    pub disk: Disk,
    pub metrics: Arc<Metrics>,
    /// The cluster map from the brick's directory.
    pub saved_map: Option<ClusterMap>,
    /// The dirty-range log from the brick's directory.
    pub dirty_ranges: DirtyRangeLog,
}

/// A running brick. None of its parts refers back to it.
pub struct Brick {
    pub config: Config,
    pub metrics: Arc<Metrics>,
    pub disk: Arc<Disk>,
    pub cluster: Arc<Cluster>,
    pub writes: Arc<Writes>,
    repair: Arc<Repair>,
    reads: Arc<Reads>,
    resync: Arc<Resync>,
    truncations: Truncations,
    gauges: Arc<Gauges>,
}

impl Brick {
    pub fn new(parts: Parts) -> Brick {
        let Parts { config, store_id, boot, endpoint, net, disk, metrics, saved_map, dirty_ranges } = parts;
        let (brick, node, host) = (config.brick, config.node, config.host.clone());
        let registration = BrickRegistration { brick, store: store_id, boot, node, host, endpoint };
        let disk = Arc::new(disk);
        let cluster =
            Arc::new(Cluster::new(&config, registration, saved_map, net, disk.clone(), metrics.clone()));
        let repair = Arc::new(Repair::new(&config, disk.clone(), cluster.clone(), metrics.clone()));
        let reads =
            Arc::new(Reads::new(&config, disk.clone(), cluster.clone(), repair.clone(), metrics.clone()));
        let needs = || Needs {
            disk: disk.clone(),
            cluster: cluster.clone(),
            repair: repair.clone(),
            reads: reads.clone(),
            metrics: metrics.clone(),
        };
        let replies = Arc::new(Mutex::new(Replies::default()));
        let forget_replies = {
            let replies = replies.clone();
            move |key| replies.lock().forget(key)
        };
        let resync =
            Arc::new(Resync::new(needs(), config.copy_bytes_per_second, dirty_ranges, forget_replies));
        let writes = Arc::new(Writes::new(needs(), resync.clone(), replies, config.cut_through_bytes));
        let truncations =
            Truncations::new(disk.clone(), cluster.clone(), repair.clone(), resync.clone(), metrics.clone());
        let gauges = Arc::new(Gauges::new(disk.clone()));
        Brick { config, metrics, disk, cluster, writes, repair, reads, resync, truncations, gauges }
    }

    /// The background loops. Each runs until `stop`.
    pub fn loops(self: &Arc<Self>, stop: &watch::Receiver<bool>) -> Vec<BoxFuture<'static, ()>> {
        let Brick { cluster, repair, reads, resync, writes, .. } = &**self;
        vec![
            Box::pin(heartbeat::run(cluster.clone(), self.clone(), stop.clone())),
            Box::pin(probe::run(cluster.clone(), stop.clone())),
            Box::pin(holdings::run(cluster.clone(), stop.clone())),
            Box::pin(saved_map::run(cluster.clone(), stop.clone())),
            Box::pin(drain::run(repair.clone(), stop.clone())),
            Box::pin(scrub::run(repair.clone(), stop.clone())),
            Box::pin(defragment::run(repair.clone(), stop.clone())),
            Box::pin(gauges::probe_while_slow(self.gauges.clone(), stop.clone())),
            Box::pin(recheck::run(repair.clone(), stop.clone())),
            Box::pin(paths::run(repair.clone(), stop.clone())),
            Box::pin(version_query::run(reads.clone(), stop.clone())),
            Box::pin(peering::run(resync.clone(), stop.clone())),
            Box::pin(syncing::run(resync.clone(), stop.clone())),
            Box::pin(heal::run(resync.clone(), stop.clone())),
            Box::pin(dirty_range_saver::run(resync.clone(), stop.clone())),
            Box::pin(pipeline::expire_payloads(writes.clone(), stop.clone())),
        ]
    }

    /// Executes a request that `role` may send. `fed` names the replicas that already have its payload.
    pub async fn dispatch(
        &self,
        (role, admission): (Role, &Admission),
        call: BrickCall,
        payload: Bytes,
        fed: Option<&Pipelined>,
    ) -> Result<(BrickReply, Bytes), Status> {
        let warms = *call.warms;
        if warms {
            let needs = Need::of(&call.request).unwrap_or_default();
            needs.iter().flat_map(Need::read_layers).for_each(|data| self.disk.store.cache_next_read(data));
        }
        let (reply, data) = self.execute((role, admission), call, payload, fed).await?;
        Ok((reply, if warms { Bytes::new() } else { data }))
    }

    async fn execute(
        &self,
        (role, admission): (Role, &Admission),
        call: BrickCall,
        payload: Bytes,
        fed: Option<&Pipelined>,
    ) -> Result<(BrickReply, Bytes), Status> {
        use BrickRequest as R;
        let Brick { disk, cluster, repair, reads, resync, writes, truncations, .. } = self;
        let map = call.map;
        // Forwards and commits pass, because they complete work that was admitted.
        if matches!(call.request, R::Write { .. } | R::Read { .. } | R::ReadLayers(_)) {
            disk.admit_new_work()?;
        }
        let reply = match call.request {
            R::Write { chain, key, writer, answered_below, change, below, follows } => {
                let request = head::Request {
                    chain,
                    key,
                    writer,
                    answered_below,
                    change,
                    below: &below,
                    follows: *follows,
                    fed,
                    admission,
                };
                head::write(writes, map, request, payload).await
            }
            R::Cancel(Added(write)) => cancel::cancel(writes, map, write).await,
            R::Forward { chain, key, writer, base, to, change, pipelined: fed } => {
                let request = replica::Request { chain, key, writer, base, to, change, fed };
                replica::apply(writes, map, request, payload).await
            }
            R::Pipeline { chain, pipelined: feed, offset } => {
                pipeline::receive(writes, chain, feed, offset, payload).await
            }
            R::Commit => {
                self.metrics.commits.add(1);
                let is_slow = || self.gauges.read().service_time >= precedence::SLOW_FROM;
                let _first = (*call.goes_first && is_slow()).then(|| disk.pool.hold_bulk_jobs());
                disk.commit().await.map(|()| BrickReply::Committed { boot: cluster.boot })
            }

            R::Read { chain, key, offset, len } => {
                return data::read(reads, map, chain, key, offset, len).await;
            }
            R::ReadLayers(Added((chain, read))) => {
                let answer = data::read_layers(reads, map, chain, read).await?;
                return admission.confirm(cluster).map(|()| answer);
            }
            R::Extents { chain, key } => data::extents(reads, map, chain, key).await,
            R::QueryVersions { chain, keys, wait } => {
                version_query::answer(reads, map, chain, keys, wait).await
            }
            R::StaleRead { chain, read: look } => return stale::read(reads, chain, look).await,
            R::List { chain, after, max } => {
                // An older map must not free a chunk that another replica relies on.
                if role == Role::Brick {
                    cluster.need_map(map).await?;
                }
                list::list(disk, chain, after, max).await
            }
            R::Files { after, max } => list::files(disk, after, max).await,
            R::ListFile { chain, ino, from, max } => list::list_file(reads, map, chain, ino, from, max).await,

            R::CompareSpans { chain, after, spans, salt } => {
                differences::answer(resync, map, chain, after, spans, salt).await
            }
            R::Reconcile { chain, key, replica: member } => {
                reconcile::handle(resync, map, chain, key, member).await
            }
            R::Patch { chain, parts } => patch::patch(resync, map, chain, parts, payload).await,
            R::Pieces { chain, key } => digests::pieces(resync, map, chain, key).await,
            R::Digests { chain, key, ranges, unit_bytes, salt } => {
                let digests = digests::digests(resync, map, chain, key, ranges, unit_bytes, salt).await?;
                return Ok((BrickReply::Done, digests));
            }
            R::ReadDamaged { chain, key, offset, len } => {
                return digests::read_left(resync, map, chain, key, Extent { offset, len }).await;
            }
            R::Drop { chain, key, version } => removal::drop_chunk(resync, map, chain, key, version).await,
            R::ReserveVersion { chain, key, version } => {
                removal::spent(resync, map, chain, key, version).await
            }
            R::HasTombstone { chain, key, version } => {
                removal::buried(resync, map, chain, key, version).await
            }

            R::ReadCopy { chain, key, offset, len } => {
                return blocks::read_copy(repair, map, chain, key, offset, len).await;
            }
            R::Scrub { begin } => Ok(scrub::request(repair, begin)),
            R::ListBadBlocks(Added(after)) => Ok(recheck::list(repair, after).await),
            R::Verify { key } => scrub::verify(repair, key).await,
            R::Handoff { chain, key, offset } => {
                handoff::accept(repair, map, chain, key, offset, payload).await
            }

            R::Truncate { truncations: cuts, order } => truncate::trim(truncations, map, order, &cuts).await,
            R::RecheckGrants(_) => grants::recheck(cluster, map).await,

            R::StartWorker(_) => {
                self.config.worker_wanted.notify_one();
                Ok(BrickReply::Done)
            }
            R::StoreSegment(Added((id, segment))) => {
                let stored = disk.in_directory(move |dir| conversion_log::write(dir, id, &segment)).await;
                stored.map(|()| BrickReply::Done).map_err(|error| log_failed(&error))
            }
            R::ReadSegment(Added(id)) => {
                let read = disk.in_directory(move |dir| conversion_log::read(dir, id)).await;
                read.map(|bytes| BrickReply::Segment(Added(bytes.map(Bytes::from))))
                    .map_err(|error| log_failed(&error))
            }

            R::Ping => return Ok((BrickReply::Done, payload)),
            R::Relay { to, request } => {
                return relay::relay(cluster, role, map, to, (&request[..], call.grants.0), payload).await;
            }
        };
        reply.map(|reply| (reply, Bytes::new()))
    }

    /// The brick's state. Blocks on the disk.
    pub fn report(&self) -> BrickReport {
        self.gauges.measure_space();
        self.last_report()
    }

    /// The brick's state, with the free space of the last measurement. It does not block.
    fn last_report(&self) -> BrickReport {
        let Reading { usage, service_time, threads_stuck_for, activity } = self.gauges.read();
        let is_hung = threads_stuck_for >= SILENT_FOR;
        let failed = self.disk.store.failure().or_else(|| is_hung.then(|| silent(threads_stuck_for)));
        let scrub = self.repair.scrubber.report();
        let sync = self.resync.progress.report();
        let share = self.disk.directory.as_ref().map(|directory| DiskShare {
            filesystem: directory.held.filesystem(),
            bricks: usage.sharers,
            growable_bytes: usage.growable_bytes,
        });
        BrickReport {
            total_bytes: usage.used_bytes + usage.free_bytes,
            free_bytes: usage.free_bytes,
            disk_bytes: usage.disk_bytes,
            disk_stall_ms: ms(self.disk.store.stalled_for().max(threads_stuck_for)),
            chunks: usage.chunks,
            corrupt_blocks: self.metrics.corrupt_blocks.get(),
            repaired_blocks: self.metrics.repaired_blocks.get(),
            lost_blocks: self.repair.lost_blocks(),
            failed: failed.or_else(|| self.commit_obstacle()),
            fence_after_ms: ms(self.cluster.fence.after),
            sync_total_bytes: sync.total_bytes,
            sync_done_bytes: sync.done_bytes,
            sync_ms: u64::try_from(sync.elapsed.as_millis()).unwrap_or(u64::MAX),
            scrub_done_bytes: if scrub.running { scrub.done_bytes } else { 0 },
            scrub_total_bytes: if scrub.running { scrub.total_bytes } else { 0 },
            scrub_rounds: scrub.rounds,
            records: self.disk.store.records(),
            service_time_us: u32::try_from(service_time.as_micros()).unwrap_or(u32::MAX).into(),
            late_scrub_s: scrub::age_if_late(&self.repair).as_secs().into(),
            activity: activity.into(),
            share: share.unwrap_or_default().into(),
        }
    }

    /// Why the brick cannot commit, unless it must stay in its chains anyway.
    fn commit_obstacle(&self) -> Option<String> {
        let silence = self.disk.store.stalled_for();
        let (map, me) = (self.cluster.map(), self.cluster.id);
        if silence >= SILENT_FOR {
            (!rules::is_needed(&map, me)).then(|| silent(silence))
        } else if self.disk.committer.refused_for() >= REFUSED_FOR {
            (!rules::stays_when_full(&map, me)).then(|| "its disk is full".to_owned())
        } else {
            None
        }
    }
}

impl heartbeat::Service for Brick {
    fn status(self: Arc<Self>) -> BoxFuture<'static, BrickReport> {
        Box::pin(async move {
            self.gauges.refresh().await;
            self.last_report()
        })
    }

    fn execute(
        self: Arc<Self>,
        map: MapEpoch,
        request: BrickRequest,
    ) -> BoxFuture<'static, Result<BrickReply, Status>> {
        Box::pin(async move {
            if !roles::permitted(Role::Namespace, &request) {
                return Err(Status::Forbidden);
            }
            let call = BrickCall::new(self.cluster.id, map, request);
            self.dispatch((Role::Namespace, &Admission::default()), call, Bytes::new(), None)
                .await
                .map(|(reply, _)| reply)
        })
    }
}

/// The namespace turns to other bricks.
fn log_failed(error: &std::io::Error) -> Status {
    tracing::warn!(%error, "could not access the conversion log");
    Status::Fs(wire::status::FsError::NoSpace)
}

fn ms(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

fn silent(silence: Duration) -> String {
    format!("its disk has not answered for {} s", silence.as_secs())
}
