//! Decides when a lookup that misses the cache fetches a page of its directory instead. Lustre calls this statahead.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;

/// Misses that are further apart belong to different scans.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The entries of a scan's first page. Each later page has four times as many, up to [`MAX_PAGE`].
const MIN_PAGE: u32 = 64;
const MAX_PAGE: u32 = 512;
/// A directory of up to so many entries comes in one page.
const MAX_WHOLE_DIR: u32 = 256;
/// After a page that was hardly used, so many misses fetch none.
const BACKOFF_MISSES: u32 = 64;
/// The most directories that are remembered.
const MAX_SCANS: usize = 256;

#[derive(Debug)]
struct Scan {
    missed_at: Instant,
    /// The coming misses that fetch no page.
    skip: u32,
    /// The entries of the last page, and the hits since.
    fetched: u32,
    hits: u32,
}

/// The directories in which lookups have missed lately.
#[derive(Debug, Default)]
pub(super) struct Scans {
    dirs: HashMap<Ino, Scan>,
    /// When a page last began to answer other lookups than the one that fetched it.
    page_used_at: Option<Instant>,
}

impl Scans {
    /// Counts a lookup that the cache has answered.
    pub(super) fn hit(&mut self, dir: Ino) {
        if let Some(scan) = self.dirs.get_mut(&dir) {
            scan.hits = scan.hits.saturating_add(1);
            if scan.fetched > 0 && scan.hits == 2 {
                self.page_used_at = Some(Instant::now());
            }
        }
    }

    /// Counts a miss in a directory with so many entries. Returns the size of the page to fetch, if any.
    pub(super) fn missed(&mut self, dir: Ino, entries: Option<u64>) -> Option<u32> {
        let now = Instant::now();
        let is_small = entries.is_some_and(|entries| entries <= u64::from(MAX_WHOLE_DIR));
        let Some(scan) = self.dirs.get_mut(&dir).filter(|scan| now < scan.missed_at + MAX_PAUSE) else {
            if self.dirs.len() >= MAX_SCANS {
                self.dirs.clear();
            }
            self.dirs.insert(dir, Scan { missed_at: now, skip: 0, fetched: 0, hits: 0 });
            // A program that uses the page of one directory is likely to use that of the next.
            let are_pages_used = self.page_used_at.is_some_and(|at| now < at + MAX_PAUSE);
            return (is_small && are_pages_used).then_some(MAX_WHOLE_DIR);
        };
        scan.missed_at = now;
        let (fetched, hits) = (std::mem::take(&mut scan.fetched), std::mem::take(&mut scan.hits));
        if fetched > 0 && hits <= 1 + fetched / 4 {
            scan.skip = BACKOFF_MISSES;
        }
        if scan.skip > 0 {
            scan.skip -= 1;
            return None;
        }
        Some(if is_small { MAX_WHOLE_DIR } else { (fetched * 4).clamp(MIN_PAGE, MAX_PAGE) })
    }

    /// Records the page that a miss has fetched.
    pub(super) fn fetched(&mut self, dir: Ino, entries: u32) {
        if let Some(scan) = self.dirs.get_mut(&dir) {
            (scan.fetched, scan.hits) = (entries.max(1), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(7);

    /// The sizes of the pages that some misses fetch, if programs use a page `hits` times.
    fn pages(scans: &mut Scans, misses: u32, hits: impl Fn(u32) -> u32) -> Vec<u32> {
        let mut pages = Vec::new();
        for _ in 0..misses {
            let Some(page) = scans.missed(DIR, None) else { continue };
            scans.fetched(DIR, page);
            (0..hits(page)).for_each(|_| scans.hit(DIR));
            pages.push(page);
        }
        pages
    }

    #[tokio::test(start_paused = true)]
    async fn pages_grow_while_they_are_used() {
        assert_eq!(pages(&mut Scans::default(), 5, |page| page), [64, 256, 512, 512]);
    }

    #[tokio::test(start_paused = true)]
    async fn random_lookups_fetch_few_pages() {
        assert_eq!(pages(&mut Scans::default(), 130, |_| 1), [64, 64]);
    }

    #[tokio::test(start_paused = true)]
    async fn first_miss_fetches_a_small_directory_while_pages_are_used() {
        let mut scans = Scans::default();
        assert_eq!(pages(&mut scans, 2, |_| 1), [64]);
        assert_eq!(scans.missed(Ino(8), Some(200)), None);
        scans.hit(DIR);
        assert_eq!(scans.missed(Ino(9), Some(200)), Some(MAX_WHOLE_DIR));
        assert_eq!(scans.missed(Ino(10), Some(2000)), None);
        tokio::time::advance(MAX_PAUSE).await;
        assert_eq!(scans.missed(Ino(11), Some(200)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn occasional_lookups_fetch_no_page() {
        let mut scans = Scans::default();
        for _ in 0..3 {
            assert_eq!(scans.missed(DIR, Some(10)), None);
            tokio::time::advance(MAX_PAUSE).await;
        }
    }
}
