//! A brick that only computes checksums, accesses its disk, and forwards writes to the next replica.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::OFlags;
use twox_hash::XxHash3_64;

use super::link::{Header, Link};
use super::{FILE_BYTES, PAGE, aligned};
use crate::data::MIB;

/// Creates a brick's data file, and opens it for direct I/O.
pub fn create_data(path: &Path) -> Result<File> {
    std::fs::write(path, vec![1; FILE_BYTES as usize])?;
    let file =
        File::options().read(true).write(true).custom_flags(OFlags::DIRECT.bits() as i32).open(path)?;
    file.sync_all()?;
    Ok(file)
}

/// Serves requests until `client` is closed.
pub fn serve(mut client: Link, mut next: Option<Link>, data: &File) -> Result<()> {
    let mut memory = Vec::new();
    let buffer = aligned(&mut memory, MIB as usize);
    while let Some(request) = client.receive(buffer)? {
        if request.wanted > 0 {
            let read = &mut buffer[..request.wanted as usize];
            data.read_exact_at(read, request.offset)?;
            checksum(read);
            client.send(Header::default(), read)?;
            continue;
        }
        let written = &mut buffer[..request.payload as usize];
        next.iter_mut().try_for_each(|next| next.send(request, written))?;
        checksum(written);
        // A small write can stay in memory until a commit.
        if written.len() > PAGE {
            data.write_all_at(written, request.offset)?;
        }
        if let Some(next) = &mut next {
            next.receive(&mut [])?.context("the replica has ended")?;
        }
        client.send(Header::default(), &mut [])?;
    }
    Ok(())
}

fn checksum(bytes: &[u8]) {
    for block in bytes.chunks(PAGE) {
        std::hint::black_box(XxHash3_64::oneshot(block));
    }
}
