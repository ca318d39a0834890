//! The mock namespace's layers. An unwritten clone stands in for a snapshot.

use wire::id::{Ino, SessionId};
use wire::layer::{Layer, MergeJob};
use wire::meta::CloneFile;

use crate::cluster::until;
use crate::namespace::FakeNamespace;
use crate::namespace_state::{Inner, Node};

impl Node {
    /// The data number of its first layer.
    pub fn top(&self) -> Ino {
        self.layers.first().map_or(self.attr.ino, |top| top.data)
    }

    fn stack(&self) -> Vec<Layer> {
        if self.layers.is_empty() { vec![Layer::base(self.attr.ino)] } else { self.layers.clone() }
    }
}

impl Inner {
    /// Returns whether the files allow it.
    pub fn clone_file(&mut self, CloneFile { from, to, len, .. }: CloneFile) -> bool {
        let (source, clone) = (&self.nodes[&from], &self.nodes[&to]);
        let (layers, layout) = (source.stack(), source.attr.layout);
        let is_leased = [source, clone].iter().any(|node| !node.lease.grants.is_empty());
        if is_leased || (clone.attr.size > 0 && clone.layers != layers) {
            return false;
        }
        self.node(from).unwrap().is_sealed = true;
        let clone = self.node(to).unwrap();
        (clone.layers, clone.is_sealed) = (layers, true);
        clone.lease.versions.data.0 += 1;
        let attr = &mut clone.attr;
        (attr.size, attr.layout, attr.layered.0, attr.ctime) = (len, layout, true, attr.ctime.next());
        true
    }

    /// Gives a file a top layer of its own.
    pub fn unseal(&mut self, ino: Ino) {
        if self.nodes[&ino].is_sealed {
            let data = self.give_numbers(1).first;
            let node = self.node(ino).unwrap();
            node.layers = [vec![Layer { data, limit: node.attr.size }], node.stack()].concat();
            (node.is_sealed, node.attr.layered.0) = (false, true);
        }
    }

    pub fn finish_merge(&mut self, id: u64) {
        self.merge.take_if(|job| job.id == id);
    }

    /// Replaces both layers of a job with its destination.
    fn replace_layers(&mut self, job: MergeJob) {
        for layers in self.nodes.values_mut().map(|node| &mut node.layers) {
            let pair = [job.upper.data, job.lower.data];
            if layers.iter().filter(|layer| pair.contains(&layer.data)).count() == 2
                && let Some(depth) = layers.iter().position(|layer| pair.contains(&layer.data))
            {
                layers.splice(depth..depth + 2, [job.merged()]);
            }
        }
    }
}

impl FakeNamespace {
    pub fn layers_of(&self, ino: Ino) -> Vec<Layer> {
        self.inner.lock().unwrap().nodes[&ino].stack()
    }

    /// Gives the empty file `to` the present content of `from`.
    pub async fn take_snapshot(&self, from: Ino, to: Ino) {
        for ino in [from, to] {
            self.recall_for_reader(None, ino).await.unwrap();
        }
        let clone = CloneFile { from, snapshot: None, to, len: self.size_of(from) };
        assert!(self.inner.lock().unwrap().clone_file(clone));
    }

    /// Makes a file's first layer its top again, because nothing shares it any more.
    pub fn make_writable(&self, ino: Ino) {
        self.inner.lock().unwrap().node(ino).unwrap().is_sealed = false;
    }

    /// The job that merges the layer at this depth of a file into the next one.
    pub fn merge_job(&self, ino: Ino, depth: usize) -> MergeJob {
        let (layers, layout, map) =
            (self.layers_of(ino), self.attr_of(ino).layout, self.world.map.borrow().epoch);
        let id = self.inner.lock().unwrap().give_numbers(1).first.0;
        MergeJob { id, layout, upper: layers[depth], lower: layers[depth + 1], map }
    }

    pub fn send_job(&self, session: SessionId, job: MergeJob) {
        self.questions.lock().unwrap().unsent.entry(session).or_default().merges.push(job);
        self.changed.notify_waiters();
    }

    /// The job is repeated after its report.
    async fn run_job(&self, session: SessionId, job: MergeJob) {
        self.inner.lock().unwrap().merge = Some(job);
        self.send_job(session, job);
        until("the report of the merge", || self.inner.lock().unwrap().merge.is_none()).await;
        self.send_job(session, job);
    }

    /// Has a session merge the layer at this depth of a file with the next one. Returns the last job.
    pub async fn merge(&self, session: SessionId, (ino, depth): (Ino, usize), goes_up: bool) -> MergeJob {
        if depth == 0 {
            self.recall_for_reader(None, ino).await.unwrap();
        }
        let mut job = self.merge_job(ino, depth);
        self.world.trim(job.lower.data, job.upper.limit);
        self.run_job(session, job).await;
        if goes_up {
            job = MergeJob { upper: job.lower, lower: job.upper, ..self.merge_job(ino, depth) };
            self.run_job(session, job).await;
        }
        self.inner.lock().unwrap().replace_layers(job);
        job
    }
}
