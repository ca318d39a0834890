//! Tells from its bytes what an imported file is. Its name plays no part.
//!
//! 1. A file of a known foreign format is never taken for a raw disk (`no_foreign_file_becomes_a_raw_disk`).
//! 2. A disk that names another file is refused before `qemu-img` sees it (`no_disk_leads_to_another_file`).

use std::fs::File;
use std::io;

use super::format::{Bytes, QCOW2_MAGIC};

/// So much of a file's start holds every header that is read here.
const HEAD_BYTES: usize = 64 << 10;
/// The first volume descriptor of a CD.
const VOLUME: usize = 32768;
/// The formats that are refused: the offset of their magic bytes, those bytes, and what the file is.
const REFUSED: [(usize, &[u8], &str); 20] = [
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive: extract the disk first"),
    (0, b"Rar!\x1a\x07", "a RAR archive: extract the disk first"),
    (0, b"07070", "a cpio archive, and no disk"),
    (0, b"VMA\0", "a Proxmox backup: extract the disk with `vma extract`"),
    (0, b"MSWIM\0\0\0", "a WIM archive, and no disk"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4: decompress it first"),
    (0, b"LZIP\x01", "compressed with lzip: decompress it first"),
    (0, b"\x89LZO\0", "compressed with lzop: decompress it first"),
    (0, b"\x5d\0\0", "compressed with lzma: decompress it first"),
    (0, b"QFI\xfb\0\0\0\x01", "a qcow disk of version 1: convert it with `qemu-img convert -O qcow2`"),
    (0, b"QED\0", "a QED disk: convert it with `qemu-img convert -O qcow2`"),
    (0, b"WithoutFreeSpace", "a Parallels disk: convert it with `qemu-img convert -O qcow2`"),
    (0, b"WithouFreSpacExt", "a Parallels disk: convert it with `qemu-img convert -O qcow2`"),
    (0, b"Bochs Virtual HD", "a Bochs disk: convert it with `qemu-img convert -O qcow2`"),
    (0, b"#!/bin/sh\n#V2.0", "a cloop disk: convert it with `qemu-img convert -O qcow2`"),
    (0, b"\x3a\xff\x26\xed", "an Android sparse image: convert it with `simg2img`"),
    (0, b"COWD", "a VMDK snapshot of ESXi: export the VM as an OVA"),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", "a VMDK snapshot of ESXi: export the VM as an OVA"),
    (0, b"\x7fELF", "a program or a kernel, and no disk"),
    (0x202, b"HdrS", "a Linux kernel: give it with --kernel, beside a disk"),
];

/// A compressed stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    Gzip,
    /// Its blocks have `level` times 100 kB.
    Bzip2 {
        level: u8,
    },
    Xz,
    /// With the size that its first frame states.
    Zstd(Option<u64>),
}

/// A disk that `qemu-img` converts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Foreign {
    Vmdk,
    Vhd,
    Vhdx,
    Vdi,
}

/// What a file is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Content {
    Raw,
    Qcow2,
    Iso,
    Compressed(Compression),
    Tar,
    Zip,
    Foreign(Foreign),
    /// With the reason.
    Refused(String),
}

pub(super) fn recognize(file: &File) -> io::Result<Content> {
    let (size, head) = (file.metadata()?.len(), Bytes::read(file, 0, HEAD_BYTES)?);
    let tail = Bytes::read(file, size.saturating_sub(512), 512)?;
    if let Some((.., what)) = REFUSED.iter().find(|(at, magic, _)| head.has(*at, magic)) {
        return Ok(refused(what));
    }
    Ok(match &head.0[..] {
        _ if head.has(0, QCOW2_MAGIC) => Content::Qcow2,
        [0x1f, 0x8b, 8, ..] | [0x1f, 0x9d, 0x90, ..] => Content::Compressed(Compression::Gzip),
        [b'B', b'Z', b'h', digit @ b'1'..=b'9', ..] => {
            Content::Compressed(Compression::Bzip2 { level: digit - b'0' })
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Content::Compressed(Compression::Xz),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Content::Compressed(Compression::Zstd(zstd_size(&head))),
        // `pzstd` begins with a skippable frame.
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Content::Compressed(Compression::Zstd(None)),
        [b'P', b'K', 3, 4, _, _, flags, ..] if flags & 1 != 0 => {
            refused("a zip archive with a password: extract the disk first")
        }
        [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] | [b'P', b'K', 7, 8, ..] => Content::Zip,
        _ if head.has(257, b"ustar") => Content::Tar,
        _ if head.has(0, b"KDMV") => vmdk(&head),
        _ if head.has(0, b"vhdxfile") => Content::Foreign(Foreign::Vhdx),
        _ if head.has(0, b"conectix") => vhd(&head),
        _ if tail.has(0, b"conectix") => vhd(&tail),
        _ if head.has(64, b"\x7f\x10\xda\xbe") => {
            // `qemu-img` would read the missing blocks as zeros.
            whole(
                Content::Foreign(Foreign::Vdi),
                size,
                head.little(0x158, 4) + head.little(0x178, 4) * head.little(0x184, 4),
            )
        }
        _ if tail.has(0, b"koly") => {
            refused("an Apple disk image: convert it with `qemu-img convert -f dmg -O qcow2`")
        }
        _ if head.has(VOLUME, b"\x01CD001") => whole(Content::Iso, size, head.little(VOLUME + 80, 4) * 2048),
        _ if head.has(VOLUME, b"\0BEA01") => Content::Iso,
        _ => text(&head).unwrap_or(Content::Raw),
    })
}

fn refused(what: &str) -> Content {
    Content::Refused(format!("it is {what}"))
}

fn whole(content: Content, size: u64, needed: u64) -> Content {
    if needed > size {
        refused(&format!("truncated: it has {size} bytes, and its content needs {needed}"))
    } else {
        content
    }
}

/// The content size in a frame's header (RFC 8878, 3.1.1.1). Sizes of under four bytes are too small to matter.
fn zstd_size(head: &Bytes) -> Option<u64> {
    let flags = head.little(4, 1) as usize;
    let at = 5 + usize::from(flags & 0x20 == 0) + [0, 1, 2, 4][flags & 3];
    [None, None, Some(4), Some(8)][flags >> 6].map(|length| head.little(at, length))
}

/// A sparse extent is a whole disk only if its embedded descriptor says so.
fn vmdk(head: &Bytes) -> Content {
    let descriptor = String::from_utf8_lossy(head.get(512, HEAD_BYTES));
    let descriptor = descriptor.split('\0').next().unwrap_or_default();
    let value = |key: &str| {
        let mut pairs = descriptor.lines().filter_map(|line| line.split_once('='));
        pairs
            .find(|(name, _)| name.trim() == key)
            .map(|(_, value)| value.trim().trim_matches('"').to_lowercase())
    };
    if value("parentFileNameHint").is_some_and(|name| !name.is_empty())
        || value("parentCID").is_some_and(|id| id != "ffffffff")
    {
        return refused(
            "a VMDK snapshot, which names a parent disk: merge the two with `qemu-img convert -O qcow2`",
        );
    }
    // With a capacity of 0, `qemu-img` opens the files that the descriptor names.
    match value("createType").as_deref() {
        Some("monolithicsparse" | "streamoptimized") if head.little(12, 8) != 0 => {
            Content::Foreign(Foreign::Vmdk)
        }
        _ => refused(
            "one of the files of a VMDK disk: join them with `qemu-img convert -O qcow2 DESCRIPTOR.vmdk`",
        ),
    }
}

fn vhd(footer: &Bytes) -> Content {
    match footer.big(60, 4) {
        2 | 3 => Content::Foreign(Foreign::Vhd),
        _ => refused("a differencing VHD, which names a parent disk: merge the two in Hyper-V"),
    }
}

/// The text files that come with disks, or in place of them after a failed download.
fn text(head: &Bytes) -> Option<Content> {
    let start = head.0.split(|byte| *byte == 0).next()?;
    let start = std::str::from_utf8(start).ok()?.trim_start_matches('\u{feff}').trim_start().to_lowercase();
    if start.starts_with("# disk descriptorfile") || start.contains("createtype=") {
        Some(refused(
            "a VMDK descriptor, which names other files: join them with `qemu-img convert -O qcow2`",
        ))
    } else if start.starts_with('<') && start.contains("envelope") {
        Some(refused("an OVF descriptor: import the disk that it names, or the whole OVA"))
    } else {
        ["<?xml", "<!doctype", "<html"]
            .iter()
            .any(|tag| start.starts_with(tag))
            .then(|| refused("an XML or HTML page, and no disk"))
    }
}
