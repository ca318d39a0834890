//! What the page cache asks of the client. The simulation has the second implementation.

use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use wire::meta::Attr;

use super::POLL_PERIOD;
use crate::client::api::{Client, Reader};
use crate::client::file::{Content, File, Inode};
use crate::error::Error;

/// The contents of files, and the threads on which the page cache waits for the kernel.
pub(crate) trait Source: Clone + Send + Sync + 'static {
    /// A handle through which the kernel reads.
    type File: Sync;

    /// See [`Client::known_content`].
    fn known_content(&self, inode: &Inode) -> Option<(Attr, Content)>;

    /// See [`Client::content`].
    fn content(&self, inode: &Arc<Inode>) -> impl Future<Output = Result<(Attr, Content), Error>> + Send;

    /// The bytes for some pages, if memory has them.
    fn try_read_pages(&self, file: &Self::File, offset: u64, len: usize) -> Option<Bytes>;

    /// The bytes for some pages. They are fewer than `len` only at the end of the file.
    fn read_pages(
        &self,
        file: &Self::File,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = Result<Bytes, Error>> + Send;

    fn runtime(&self) -> &Handle;

    /// Runs work that awaits [`Blocking`](super::Blocking) calls to its end.
    fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T>;

    /// Pauses such work between two checks.
    fn pause(&self) -> impl Future<Output = ()> + Send;
}

impl Source for Client {
    type File = Arc<File>;

    fn known_content(&self, inode: &Inode) -> Option<(Attr, Content)> {
        Client::known_content(self, inode)
    }

    async fn content(&self, inode: &Arc<Inode>) -> Result<(Attr, Content), Error> {
        Client::content(self, inode).await
    }

    fn try_read_pages(&self, file: &Arc<File>, offset: u64, len: usize) -> Option<Bytes> {
        self.try_read_for(Reader::Plain, file, offset, len)
    }

    async fn read_pages(&self, file: &Arc<File>, offset: u64, len: usize) -> Result<Bytes, Error> {
        self.read_for(Reader::Plain, file, offset, len).await
    }

    fn runtime(&self) -> &Handle {
        Client::runtime(self)
    }

    fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let runtime = self.runtime().clone();
        self.runtime().spawn_blocking(move || runtime.block_on(work))
    }

    async fn pause(&self) {
        std::thread::sleep(POLL_PERIOD);
    }
}
