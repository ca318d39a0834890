//! What a server and its child process send to each other: a length of four bytes, and then postcard. Both are the same program.

use std::io::{self, Read, Write};
use std::net::SocketAddrV4;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::loopback::Key;
use crate::message::Content;
use crate::plan::Plan;

/// The first that the child reads.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    pub plan: Plan,
    pub library: String,
    pub directory: PathBuf,
    pub key: Key,
}

/// The first that the child writes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Ready {
    /// Where libpmix listens.
    pub address: SocketAddrV4,
    pub major_version: u32,
}

/// From the server to the child.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// Answer the task's [`Report::Finalize`] or [`Report::Abort`].
    Release {
        rank: u32,
    },
    FromHub(Content),
}

/// From the child to the server.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    Init { rank: u32 },
    Finalize { rank: u32 },
    Abort { rank: u32, code: i32, reason: String },
    ToHub(Content),
}

pub fn write(mut stream: &UnixStream, value: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
    stream.write_all(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
    stream.write_all(&bytes)
}

pub fn read<T: DeserializeOwned>(mut stream: &UnixStream) -> io::Result<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut bytes)?;
    postcard::from_bytes(&bytes).map_err(io::Error::other)
}
