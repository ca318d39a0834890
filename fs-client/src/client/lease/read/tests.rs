#![allow(clippy::unwrap_used)]

use wire::meta::{AttrChanges, NewInode, RenameMode};

use super::super::blank_attr;
use super::*;

const ROOT: Ino = Ino(1);
const DIR: Ino = Ino(7);

fn attr(ino: Ino, size: u64) -> Attr {
    Attr { kind: FileKind::Directory, size, ..blank_attr(ino) }
}

fn name() -> Name {
    Name::new(&b"d"[..]).unwrap()
}

fn lookup() -> FsRequest {
    FsRequest::Lookup { parent: ROOT, name: name() }
}

fn remove() -> FsRequest {
    FsRequest::Rmdir { parent: DIR, name: name(), checked: Default::default() }
}

fn leases() -> Leases {
    let leases = Leases::default();
    leases.wanted.store(true, Ordering::Relaxed);
    leases
}

fn tell(asking: Asking<'_>, size: u64) {
    asking.answered(
        &lookup(),
        Some(&FsReply::Attr(attr(DIR, size))),
        &ReadLeaseGrant::default().to_payload(),
    );
}

fn known(leases: &Leases) -> Option<u64> {
    let found = leases.look_up(ROOT, &name()).flatten().map(|attr| attr.size);
    assert_eq!(found, leases.get(DIR).map(|attr| attr.size));
    found
}

/// Rule 1.
#[tokio::test(start_paused = true)]
async fn nothing_outlives_the_lease() {
    let leases = leases();
    tell(leases.ask(&lookup()).unwrap(), 1);
    assert_eq!(known(&leases), Some(1));
    tokio::time::advance(LEASE / 2).await;
    let late = leases.ask(&FsRequest::GetAttr { ino: Ino(8) }).unwrap();
    tokio::time::advance(LEASE / 2).await;
    assert_eq!(known(&leases), None);
    // The same row says that the namespace has recalled every change in between.
    let reply = FsReply::Attr(attr(Ino(8), 0));
    late.answered(&FsRequest::GetAttr { ino: Ino(8) }, Some(&reply), &ReadLeaseGrant::default().to_payload());
    assert!(leases.get(Ino(8)).is_some());
    assert_eq!(known(&leases), Some(1));
    // An answer that took too long is not kept by the time of another one.
    let slow = leases.ask(&lookup()).unwrap();
    tokio::time::advance(LEASE).await;
    let again = FsRequest::GetAttr { ino: DIR };
    let asking = leases.ask(&again).unwrap();
    asking.answered(&again, Some(&FsReply::Attr(attr(DIR, 2))), &ReadLeaseGrant::default().to_payload());
    tell(slow, 1);
    assert_eq!(leases.get(DIR).unwrap().size, 2);
    // A new generation of leases invalidates the cache, even before it expires by this clock.
    let other = leases.ask(&FsRequest::GetAttr { ino: Ino(8) }).unwrap();
    let leased = ReadLeaseGrant { generation: (0, 1), ..ReadLeaseGrant::default() };
    let reply = FsReply::Attr(attr(Ino(8), 0));
    other.answered(&FsRequest::GetAttr { ino: Ino(8) }, Some(&reply), &leased.to_payload());
    assert!(leases.get(Ino(8)).is_some() && leases.get(DIR).is_none());
    tokio::time::advance(LEASE).await;
    let refused = leases.ask(&lookup()).unwrap();
    refused.answered(&lookup(), Some(&FsReply::Attr(attr(DIR, 1))), &[]);
    assert_eq!(known(&leases), None, "there was no lease");
}

/// Rule 2.
#[tokio::test(start_paused = true)]
async fn an_old_answer_is_not_kept() {
    let leases = leases();
    for recalled in [ROOT, DIR] {
        let asking = leases.ask(&lookup()).unwrap();
        leases.forget_these(&[recalled]);
        tell(asking, 1);
        assert!(leases.look_up(ROOT, &name()).is_none(), "{recalled}");
        tell(leases.ask(&lookup()).unwrap(), 2);
        assert_eq!(known(&leases), Some(2));
        leases.forget_these(&[recalled]);
        assert!(leases.look_up(ROOT, &name()).is_none());
    }
    let asking = leases.ask(&lookup()).unwrap();
    leases.forget();
    tell(asking, 3);
    assert_eq!(known(&leases), None);
}

/// Rule 3.
#[tokio::test(start_paused = true)]
async fn a_change_from_here_is_seen_here() {
    let leases = leases();
    tell(leases.ask(&lookup()).unwrap(), 1);
    let before = leases.ask(&lookup()).unwrap();
    let change = leases.ask(&remove()).unwrap();
    assert_eq!(known(&leases), None);
    tell(before, 1);
    let meanwhile = leases.ask(&lookup()).unwrap();
    let late = leases.ask(&lookup()).unwrap();
    tell(meanwhile, 1);
    assert_eq!(known(&leases), None);
    let leased = ReadLeaseGrant { inodes: vec![attr(DIR, 0), attr(Ino(99), 0)], ..ReadLeaseGrant::default() };
    change.answered(&remove(), Some(&FsReply::Done), &leased.to_payload());
    assert_eq!(leases.get(DIR).unwrap().size, 0, "as it is after the change");
    assert!(leases.get(Ino(99)).is_none(), "of that nobody has spoken");
    tell(late, 1);
    assert_eq!(leases.get(DIR).unwrap().size, 0);
    // Of two changes at the same time neither answer is the last word.
    let (first, second) = (leases.ask(&remove()).unwrap(), leases.ask(&remove()).unwrap());
    first.answered(&remove(), Some(&FsReply::Done), &leased.to_payload());
    assert!(leases.get(DIR).is_none());
    second.answered(&remove(), Some(&FsReply::Done), &leased.to_payload());
    assert!(leases.get(DIR).is_none());
    let changes = AttrChanges::default();
    assert!(
        leases.ask(&FsRequest::SetAttr { ino: DIR, changes, checked: None.into() }).is_none(),
        "nothing is known of it"
    );
}

/// Rule 4.
#[tokio::test(start_paused = true)]
async fn names_are_known_on_after_a_change_from_here() {
    let leases = leases();
    let named = |text: &str| Name::new(text.as_bytes().to_vec()).unwrap();
    let look =
        |dir: Ino, text: &str| leases.look_up(dir, &named(text)).map(|found| found.map(|attr| attr.ino.0));
    let file = |ino| Attr { kind: FileKind::File, ..blank_attr(Ino(ino)) };
    let tell = |request: &FsRequest, reply: FsReply, inodes: &[Attr], undisturbed: &[Ino]| {
        let leased = ReadLeaseGrant {
            inodes: inodes.to_vec(),
            unchanged_dirs: undisturbed.to_vec(),
            ..ReadLeaseGrant::default()
        };
        leases.ask(request).unwrap().answered(request, Some(&reply), &leased.to_payload());
    };
    let new = || NewInode { mode: 0o644, umask: 0, uid: 0, gid: 0, creator: None.into() };
    let make = |text: &str| FsRequest::Mknod {
        parent: DIR,
        name: named(text),
        new: new(),
        kind: FileKind::File,
        rdev: 0,
    };
    let rename = |from: (Ino, &str), to: (Ino, &str), mode| FsRequest::Rename {
        parent: from.0,
        name: named(from.1),
        new_parent: to.0,
        new_name: named(to.1),
        mode,
        checked: Default::default(),
    };
    // A directory that was made is empty.
    let mkdir = FsRequest::Mkdir { parent: ROOT, name: name(), new: new() };
    tell(&mkdir, FsReply::Attr(attr(DIR, 0)), &[attr(ROOT, 1), attr(DIR, 0)], &[]);
    assert_eq!((look(DIR, "a"), look(ROOT, "a")), (Some(None), None));
    assert_eq!(leases.look_up(DIR, &Name::new(TRASH_NAME).unwrap()), None, "that comes by itself");
    for (ino, text) in [(10, "a"), (11, "b")] {
        let asking = leases.ask(&make(text)).unwrap();
        assert_eq!((look(DIR, "a"), look(DIR, "c")), (None, None), "while it is changed");
        let leased = ReadLeaseGrant {
            inodes: vec![attr(DIR, 1), file(ino)],
            unchanged_dirs: vec![DIR],
            ..ReadLeaseGrant::default()
        };
        asking.answered(&make(text), Some(&FsReply::Attr(file(ino))), &leased.to_payload());
    }
    assert_eq!(
        (look(DIR, "a"), look(DIR, "b"), look(DIR, "c")),
        (Some(Some(10)), Some(Some(11)), Some(None))
    );
    tell(
        &rename((DIR, "a"), (DIR, "c"), RenameMode::Replace),
        FsReply::Done,
        &[attr(DIR, 2), file(10)],
        &[DIR],
    );
    assert_eq!((look(DIR, "a"), look(DIR, "c")), (Some(None), Some(Some(10))));
    // Two names of one file: nothing is done.
    let link = FsRequest::Link { ino: Ino(10), parent: DIR, name: named("d"), checked: None.into() };
    tell(&link, FsReply::Attr(file(10)), &[attr(DIR, 3), file(10)], &[DIR]);
    tell(
        &rename((DIR, "c"), (DIR, "d"), RenameMode::Replace),
        FsReply::Done,
        &[attr(DIR, 3), file(10)],
        &[DIR],
    );
    assert_eq!((look(DIR, "c"), look(DIR, "d"), look(DIR, "e")), (None, Some(Some(10)), None));
    tell(
        &rename((DIR, "d"), (DIR, "b"), RenameMode::Exchange),
        FsReply::Done,
        &[attr(DIR, 3), file(10)],
        &[DIR],
    );
    assert_eq!((look(DIR, "b"), look(DIR, "d")), (None, None));
    tell(&make("e"), FsReply::Attr(file(12)), &[attr(DIR, 4), file(12)], &[DIR]);
    assert_eq!(look(DIR, "e"), Some(Some(12)));
    // Another client has changed the directory too.
    tell(&make("f"), FsReply::Attr(file(13)), &[attr(DIR, 6), file(13)], &[]);
    assert_eq!((look(DIR, "e"), look(DIR, "f")), (None, None));
    let unlink = FsRequest::Unlink { parent: DIR, name: named("f"), checked: Default::default() };
    tell(&unlink, FsReply::Done, &[attr(DIR, 0)], &[]);
    assert_eq!(look(DIR, "f"), Some(None), "it is empty");
    // An inode that is recalled during a change is not cached afterwards.
    let asking = leases.ask(&make("g")).unwrap();
    leases.forget_these(&[DIR]);
    let leased =
        ReadLeaseGrant { inodes: vec![attr(DIR, 2)], unchanged_dirs: vec![DIR], ..ReadLeaseGrant::default() };
    asking.answered(&make("g"), Some(&FsReply::Attr(file(14))), &leased.to_payload());
    assert_eq!((look(DIR, "g"), look(DIR, "h")), (None, None));
}

/// Rule 3, the rest of it.
#[tokio::test(start_paused = true)]
async fn a_change_in_doubt_ends_all_knowledge() {
    let leases = leases();
    tell(leases.ask(&lookup()).unwrap(), 1);
    drop(leases.ask(&remove()).unwrap());
    assert_eq!(known(&leases), None);
    tell(leases.ask(&lookup()).unwrap(), 1);
    assert_eq!(known(&leases), None, "it may come yet");
    tokio::time::advance(REQUEST_APPLIED_WITHIN).await;
    tell(leases.ask(&lookup()).unwrap(), 1);
    assert_eq!(known(&leases), Some(1));
}

#[tokio::test(start_paused = true)]
async fn an_absent_name_is_cached_under_the_lease_of_its_directory() {
    let (leases, missing) = (leases(), FsRequest::Lookup { parent: DIR, name: name() });
    let early = leases.ask(&missing).unwrap();
    tell(leases.ask(&lookup()).unwrap(), 1);
    early.not_found(&missing);
    assert_eq!(leases.look_up(DIR, &name()), None, "the lease is newer than the request");
    let (first, late) = (leases.ask(&missing).unwrap(), leases.ask(&missing).unwrap());
    first.not_found(&missing);
    assert_eq!(leases.look_up(DIR, &name()), Some(None));
    leases.forget_these(&[DIR]);
    tell(leases.ask(&lookup()).unwrap(), 1);
    late.not_found(&missing);
    assert_eq!(leases.look_up(DIR, &name()), None, "the reply is older than the recall");
}

#[tokio::test(start_paused = true)]
async fn a_lease_of_the_entry_alone_caches_no_attributes() {
    let leases = leases();
    let leased = ReadLeaseGrant { entry_only: wire::version::Since(true), ..ReadLeaseGrant::default() };
    leases.ask(&lookup()).unwrap().answered(
        &lookup(),
        Some(&FsReply::Attr(attr(DIR, 1))),
        &leased.to_payload(),
    );
    assert_eq!((known(&leases), leases.read().entry(ROOT, &name())), (None, Some(Some(DIR))));
}

#[tokio::test(start_paused = true)]
async fn extended_attributes_are_cached_until_the_inode_changes() {
    let (leases, color) = (leases(), Bytes::from_static(b"user.color"));
    assert!(leases.before_xattr(DIR).is_none());
    tell(leases.ask(&lookup()).unwrap(), 1);
    let asked = leases.before_xattr(DIR).unwrap();
    assert_eq!(leases.xattr(DIR, &color), None);
    leases.keep_xattr(asked, color.clone(), None);
    assert_eq!(leases.xattr(DIR, &color), Some(None));
    leases.forget_these(&[DIR]);
    tell(leases.ask(&lookup()).unwrap(), 1);
    leases.keep_xattr(asked, color.clone(), None);
    assert_eq!(leases.xattr(DIR, &color), None, "the reply is older than the recall");
}

/// Rule 5.
#[tokio::test(start_paused = true)]
async fn oldest_inodes_are_evicted() {
    let leases = leases();
    tell(leases.ask(&lookup()).unwrap(), 1);
    for ino in (100..120).chain([100]).map(Ino) {
        let (request, reply) = (FsRequest::GetAttr { ino }, FsReply::Attr(attr(ino, 1)));
        leases.ask(&request).unwrap().answered(
            &request,
            Some(&reply),
            &ReadLeaseGrant::default().to_payload(),
        );
    }
    leases.write().evict_above(22);
    assert_eq!(known(&leases), Some(1), "the cache is not over its limit");
    leases.write().evict_above(16);
    let cached: Vec<u64> = (100..120).filter(|ino| leases.get(Ino(*ino)).is_some()).collect();
    assert_eq!(cached, [100].into_iter().chain(107..120).collect::<Vec<_>>());
    assert_eq!((known(&leases), leases.read().count, leases.read().names.len()), (None, 14, 0));
    tokio::time::advance(LEASE + LEASE_RESUMABLE).await;
    leases.free_expired();
    assert_eq!(leases.read().inodes.capacity(), 0);
}

/// The first page brings the only names that are cached of a large directory.
#[tokio::test(start_paused = true)]
async fn complete_listing_without_its_names_proves_no_absence() {
    use wire::id::DirCookie;
    use wire::meta::{DirEntry, Page};

    let (leases, dir) = (leases(), attr(DIR, 5000));
    let name = |number: u64| Name::new(number.to_string().into_bytes()).unwrap();
    let page = |numbers: std::ops::Range<u64>, with_attrs: bool| {
        let entry = |number| {
            let attr = with_attrs.then(|| attr(Ino(100 + number), 1));
            let (ino, kind) = (Ino(100 + number), FileKind::Directory);
            DirEntry { name: name(number), ino, kind, cookie: DirCookie(number + 1), attr }
        };
        let (after, end) = (DirCookie(numbers.start), numbers.end == dir.size);
        Page { dir: dir.clone(), parent: ROOT, after, entries: numbers.map(entry).collect(), end }
    };
    let grant = ReadLeaseGrant { inodes: vec![dir.clone()], ..ReadLeaseGrant::default() };
    let mut state = leases.write();
    for page in [page(0..10, true), page(10..5000, false), page(20..30, true)] {
        state.keep_page(&page, &grant, 0);
    }
    let found = [5, 25, 99].map(|number| state.entry(DIR, &name(number)));
    assert_eq!(found, [Some(Some(Ino(105))), Some(Some(Ino(125))), None]);
    (100..130).chain([DIR.0]).for_each(|ino| state.remove(Ino(ino)));
    assert_eq!(state.count, 0);
}
