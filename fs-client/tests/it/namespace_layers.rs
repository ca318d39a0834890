//! The mock namespace's layers and jobs. An unwritten clone stands in for a snapshot.

use std::ops::Range;

use wire::id::{Ino, SessionId};
use wire::job::{ConvertTask, Job, JobOutcome, MergeTask, Task};
use wire::layer::{Holes, Layer, Placement, visible};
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
        if self.layers.is_empty() {
            vec![Layer::base(self.attr.ino, self.attr.layout)]
        } else {
            self.layers.clone()
        }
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
        let known = self.nodes[&from].attr.data.within(0..len);
        let clone = self.node(to).unwrap();
        clone.attr.data = known.into();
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
            node.layers =
                [vec![Layer { limit: node.attr.size, ..Layer::base(data, node.attr.layout) }], node.stack()]
                    .concat();
            (node.is_sealed, node.attr.layered.0) = (false, true);
        }
    }
}

impl FakeNamespace {
    pub fn known_data(&self, ino: Ino) -> wire::ranges::Ranges {
        self.inner.lock().unwrap().node(ino).unwrap().attr.data.0.clone()
    }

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

    /// Makes a file's first layer its top again, because nothing shares it any more. A converted layer stays sealed.
    pub fn make_writable(&self, ino: Ino) {
        let mut inner = self.inner.lock().unwrap();
        let node = inner.node(ino).unwrap();
        node.is_sealed &= node.stack()[0].placement != Placement::Replicated(node.attr.layout);
    }

    fn send_job(&self, session: SessionId, id: u64, task: Task) {
        let job = Job { id, map: self.world.map.borrow().epoch, task };
        self.questions.lock().unwrap().unsent.entry(session).or_default().jobs.push(job);
        self.changed.notify_waiters();
    }

    /// A number that no file, layer or job has.
    pub fn new_number(&self) -> Ino {
        self.inner.lock().unwrap().give_numbers(1).first
    }

    /// Gives a job to a session, and returns its id.
    pub fn start_job(&self, session: SessionId, task: Task) -> u64 {
        let id = self.new_number().0;
        self.inner.lock().unwrap().jobs.insert(id, None);
        self.send_job(session, id, task);
        id
    }

    /// The last report of a job.
    pub fn report_of(&self, id: u64) -> Option<JobOutcome> {
        self.inner.lock().unwrap().jobs[&id].clone()
    }

    /// Has a session run a job. The job is repeated after its final report.
    pub async fn run_job(&self, session: SessionId, task: Task) -> JobOutcome {
        let id = self.start_job(session, task.clone());
        until("the report of the job", || self.report_of(id).is_some_and(|outcome| outcome.is_final())).await;
        self.send_job(session, id, task);
        self.report_of(id).unwrap()
    }

    /// Replaces these adjacent layers in every file that has them all.
    fn replace(&self, old: &[Layer], new: Layer) {
        for node in self.inner.lock().unwrap().nodes.values_mut() {
            let mut layers = node.stack();
            if let Some(depth) = layers.windows(old.len()).position(|layers| layers == old) {
                layers.splice(depth..depth + old.len(), [new]);
                (node.layers, node.attr.layered.0) = (layers, true);
            }
        }
    }

    /// The task that merges the layer at this depth of a file into the next one.
    pub fn merge_task(&self, ino: Ino, depth: usize) -> MergeTask {
        let layers = self.layers_of(ino);
        let (upper, lower) = (layers[depth], layers[depth + 1]);
        let Placement::Replicated(layout) = lower.placement else { panic!("{lower:?} is coded") };
        MergeTask { layout, upper, lower }
    }

    /// Has a session merge the layer at this depth of a file with the next one. Returns the last task.
    pub async fn merge(&self, session: SessionId, (ino, depth): (Ino, usize), goes_up: bool) -> MergeTask {
        if depth == 0 {
            self.recall_for_reader(None, ino).await.unwrap();
        }
        let mut task = self.merge_task(ino, depth);
        let MergeTask { layout, upper, lower } = task;
        self.world.trim(lower.data, upper.limit);
        self.run_job(session, Task::Merge(task)).await;
        if goes_up {
            task = MergeTask { layout, upper: lower, lower: upper };
            self.run_job(session, Task::Merge(task)).await;
        }
        self.replace(&[upper, lower], task.merged());
        task
    }

    /// Seals a file, and plans the conversion of its layers at these depths. `place` gets the size of the new layer.
    pub async fn conversion(
        &self,
        file: Ino,
        depths: Range<usize>,
        place: impl FnOnce(u64) -> Placement,
    ) -> ConvertTask {
        self.recall_for_reader(None, file).await.unwrap();
        let (layers, data) = (self.layers_of(file)[depths].to_vec(), self.new_number());
        let mut inner = self.inner.lock().unwrap();
        inner.node(file).unwrap().is_sealed = true;
        let shown = |node: &Node| {
            let stack = node.stack();
            let end = visible(&stack).find(|(data, _)| *data == layers[0].data).map_or(0, |(_, end)| end);
            end.min(node.attr.size)
        };
        let size = inner.nodes.values().map(shown).max().unwrap().max(1);
        let limit = layers.iter().map(|layer| layer.limit).min().unwrap();
        let to = Layer { data, limit, placement: place(size), written: Default::default() };
        let node = &inner.nodes[&file];
        let known = if layers == node.stack() { node.attr.data.within(0..size) } else { Default::default() };
        ConvertTask { file, layers, size, to, data: known.into(), holes: node.holes.clone().into() }
    }

    /// Has a session run a conversion, and uses the new layer if that succeeds.
    pub async fn convert(&self, session: SessionId, task: &ConvertTask) -> JobOutcome {
        let outcome = self.run_job(session, Task::Convert(task.clone())).await;
        if let JobOutcome::Done { allocated_bytes } = outcome {
            self.replace(&task.layers, task.to);
            let data = task.data.touched_blocks();
            let has_holes = matches!(task.to.placement, Placement::Coded(_)) && allocated_bytes < task.size;
            let holes =
                Holes { ranges: data.complement(0..task.size), is_exact: data.bytes() == allocated_bytes };
            self.inner.lock().unwrap().node(task.file).unwrap().holes =
                if has_holes { holes } else { Holes::default() };
        }
        outcome
    }
}
