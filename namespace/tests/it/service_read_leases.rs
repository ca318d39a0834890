//! Read leases over the network: which replies wait for a recall, what a recall names, and batches of directories.

use tokio::time::Instant;
use wire::id::{CallSeq, Ino};
use wire::meta::*;
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::cluster::{Client, Cluster, LONG, until};
use crate::harness::{ROOT, name, new};

impl Client {
    /// Sends a request and asks for read leases on the reply.
    pub async fn leased(&self, request: FsRequest) -> (FsReply, Option<ReadLeaseGrant>) {
        let (session, seq, request) = (Some(self.session), CallSeq(self.next()), MetaRequest::Fs(request));
        let call = MetaCall { session, seq, answered_below: CallSeq(0), request };
        let lease_request = ReadLeaseRequest::default().to_payload();
        match self.net.request::<MetaProtocol>(&self.to, &call, lease_request, Instant::now() + LONG).await {
            Ok((MetaReply::Fs(reply), payload)) => (reply, ReadLeaseGrant::of_payload(&payload).unwrap()),
            other => panic!("{other:?}"),
        }
    }

    /// The inodes whose read leases are recalled from this session.
    pub async fn recalled_inodes(&self) -> Vec<Ino> {
        match self.fs(FsRequest::AwaitRecall { leader_nonce: 0, acknowledged: 0, wait_ms: 0 }).await {
            Ok(FsReply::Recalled { inodes, .. }) => inodes,
            other => panic!("{other:?}"),
        }
    }

    /// The changed entries in the recalls of this session.
    pub async fn recalled_entries(&self) -> Vec<(Ino, ChangedEntries)> {
        match self.fs(FsRequest::AwaitRecall { leader_nonce: 0, acknowledged: 0, wait_ms: 0 }).await {
            Ok(FsReply::Recalled { entries, .. }) => entries.0,
            other => panic!("{other:?}"),
        }
    }

    async fn delegations(&self, dirs: &[Ino]) -> DelegatedDirs {
        match self.leased(FsRequest::TakeDelegations(Added(dirs.to_vec()))).await {
            (FsReply::Delegations(delegated), _) => *delegated.0,
            other => panic!("{other:?}"),
        }
    }
}

fn mknod(parent: Ino, text: &str) -> FsRequest {
    FsRequest::Mknod { parent, name: name(text), new: new(0o644), kind: FileKind::File, rdev: 0 }
}

fn lookup(parent: Ino, text: &str) -> FsRequest {
    FsRequest::Lookup { parent, name: name(text) }
}

fn rename(parent: Ino, new_parent: Ino) -> FsRequest {
    let (name, new_name, mode) = (name("file"), name("file"), RenameMode::Replace);
    FsRequest::Rename { parent, name, new_parent, new_name, mode, checked: Default::default() }
}

/// A loaded machine can take as long as a lease for the unrelated requests, so the test has several attempts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_holder_delays_only_what_shows_its_inodes() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [mover, other] = cluster.clients().await;
    until("unrelated requests return during a recall", async || {
        let top = mover.mkdir(ROOT, &mover.next().to_string()).await;
        let mut dirs = [ROOT; 4];
        for (number, dir) in dirs.iter_mut().enumerate() {
            *dir = mover.mkdir(top, &number.to_string()).await;
        }
        let [leased, second, third, unrelated] = dirs;
        mover.fs(mknod(leased, "file")).await.unwrap();
        let stopped = cluster.client(9).await;
        let lapse = Instant::now() + wire::timing::LEASE_AT_LEADER;
        stopped.leased(FsRequest::GetAttr { ino: leased }).await.1.unwrap();
        let first_move = mover.spawn(rename(leased, second));
        until("the lease is recalled", async || (stopped.recalled_inodes().await == [leased]).then_some(()))
            .await;
        let second_move = mover.spawn(rename(second, third));
        other.fs(mknod(unrelated, "new")).await.unwrap();
        assert_eq!(other.fs(mknod(unrelated, "new")).await, Err(Status::Fs(FsError::Exists)));
        let list = List { dir: unrelated, start: PageStart::Near(name("new")), max: 9, with_attrs: true };
        other.leased(FsRequest::List(list)).await;
        let was_prompt = Instant::now() < lapse;
        until("the file is in the third directory", async || other.fs(lookup(third, "file")).await.ok())
            .await;
        assert!(
            Instant::now() >= lapse,
            "the stopped session could still see the file in the first directory"
        );
        for moved in [first_move, second_move] {
            moved.await.unwrap().unwrap();
        }
        was_prompt.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_names_the_changed_entries() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer] = cluster.clients().await;
    // A lease that has lapsed on a loaded machine is recalled without names.
    until("a recall names the entry", async || {
        let dir = writer.mkdir(ROOT, &writer.next().to_string()).await;
        let reader = cluster.client(9).await;
        reader.leased(FsRequest::GetAttr { ino: dir }).await.1.unwrap();
        writer.fs(mknod(dir, "new")).await.unwrap();
        match &reader.recalled_entries().await[..] {
            [(_, ChangedEntries::All)] => return None,
            entries => assert_eq!(entries, [(dir, ChangedEntries::Named(vec![name("new")]))]),
        }
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookup_of_a_contended_inode_leases_its_entry() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, reader] = cluster.clients().await;
    let ino = writer.create("written", Access::Write).await;
    let lookup = tokio::spawn({
        let reader = reader.clone();
        async move { reader.leased(lookup(ROOT, "written")).await.1.unwrap() }
    });
    let number =
        until("a glimpse arrives", async || Some(writer.recalls(1000).await.glimpses.first()?.0)).await;
    writer.fs(FsRequest::Lease(LeaseRequest::Glimpsed(vec![(number, None)]))).await.unwrap();
    let grant = lookup.await.unwrap();
    assert!(*grant.entry_only && grant.versions.is_empty());
    writer
        .fs(FsRequest::SetAttr { ino, changes: AttrChanges::default(), checked: None.into() })
        .await
        .unwrap();
    assert_eq!(reader.recalled_inodes().await, []);
    writer.unlink("written").await;
    assert_eq!(reader.recalled_inodes().await, [ROOT]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delegations_come_with_their_listings() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [taker, other] = cluster.clients().await;
    let (full, empty) = (other.mkdir(ROOT, "full").await, other.mkdir(ROOT, "empty").await);
    let (theirs, file) = (other.mkdir(ROOT, "theirs").await, other.attr(mknod(full, "file")).await.unwrap());
    assert_eq!(other.delegations(&[theirs]).await.dirs, [theirs]);
    for client in [&taker, &other] {
        client.leased(FsRequest::GetAttr { ino: full }).await.1.unwrap();
    }
    let delegated = taker.delegations(&[full, theirs, file.ino, Ino(1 << 40), empty, full]).await;
    assert_eq!(delegated.dirs, [full, empty]);
    let [first, second] = &delegated.pages[..] else { panic!("{delegated:?}") };
    assert!(first.page.end && first.grant.as_ref().unwrap().versions_of(file.ino).is_some());
    assert_eq!((first.page.entries[0].attr.as_ref(), second.page.entries.len()), (Some(&file), 0));
    assert_eq!((taker.recalled_inodes().await, other.recalled_inodes().await), (Vec::new(), vec![full]));
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_of_listings_skips_what_it_cannot_lease() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [reader, other] = cluster.clients().await;
    let (quiet, theirs) = (other.mkdir(ROOT, "quiet").await, other.mkdir(ROOT, "theirs").await);
    let file = other.attr(mknod(quiet, "file")).await.unwrap().ino;
    other.delegations(&[theirs]).await;
    let request = FsRequest::ListDirs(Added(vec![theirs, file, Ino(1 << 40), quiet]));
    let (FsReply::Pages(Added(pages)), Some(_)) = reader.leased(request).await else { panic!("no pages") };
    assert_eq!(pages.iter().map(|leased| leased.page.dir.ino).collect::<Vec<_>>(), [quiet]);
    other
        .fs(FsRequest::SetAttr { ino: file, changes: AttrChanges::default(), checked: None.into() })
        .await
        .unwrap();
    assert_eq!(reader.recalled_inodes().await, [file]);
}

/// All these pages would take more than a megabyte.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_of_long_names_fits_a_frame() {
    let cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    let dir = client.mkdir(ROOT, "dir").await;
    for number in 0..20 {
        client.fs(mknod(dir, &format!("{number:0255}"))).await.unwrap();
    }
    let request = FsRequest::ListDirs(Added(vec![dir; MAX_DIRECTORY_BATCH]));
    let (FsReply::Pages(Added(pages)), _) = client.leased(request).await else { panic!("no pages") };
    assert!((1..MAX_DIRECTORY_BATCH).contains(&pages.len()) && pages.iter().all(|leased| leased.page.end));
}
