//! Completes a restricted client's read with the [remote layers](Remote) below those in the brick's chain.
//!
//! 1. The reply has no byte of a remote layer in a block that a local layer covers (`covered_blocks_hide_remote_bytes`,
//!    `tests/whitebox`: `restricted_client_uses_a_coded_file`).
//! 2. The brick holds no chunk lock while it waits for other bricks.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use wire::brick::{BrickReply, Extent, LayerQuery, LayerRead, Remote, RemoteRead};
use wire::status::{FsError, Status};

use super::Reads;
use super::layers::{self, Chunks};

/// The longest read of remote layers. It ends long before the namespace can free a layer that a grant names.
const REMOTE_DEADLINE: Duration = Duration::from_secs(30);

/// As [`layers::answer`], for a read that may have remote layers.
///
/// # Errors
/// Also [`Status::Corrupt`] if remote bytes are lost, and [`Status::Busy`] if they are unavailable.
pub async fn answer(
    reads: &Reads,
    chunks: &impl Chunks,
    mut read: LayerRead,
    is_stale: bool,
) -> Result<(BrickReply, Bytes), Status> {
    let remote: Remote = std::mem::take(&mut read.remote);
    let Some(&(highest, _)) = remote.layers.first() else {
        return layers::answer(&reads.disk, chunks, &read).await;
    };
    let range = match read.query {
        LayerQuery::Bytes(range) if remote.is_valid(read.index) => range,
        _ => return Err(Status::Malformed),
    };
    read.query = LayerQuery::CoveredBytes(range);
    let (BrickReply::Extents { extents: covered, .. }, upper) =
        layers::answer(&reads.disk, chunks, &read).await?
    else {
        return Err(Status::Malformed);
    };
    let visible = read.layers.iter().fold(highest.visible_bytes, |end, layer| end.min(layer.visible_bytes));
    let gaps = gaps(range.offset..range.end().min(visible), &covered);
    let Some((first, last)) = gaps.first().zip(gaps.last()) else { return Ok((BrickReply::Done, upper)) };
    let span = Extent { offset: first.start, len: last.end - first.start };
    let wanted = RemoteRead { map: reads.cluster.map(), index: read.index, remote, range: span, is_stale };
    let reader = reads.remote_reader.as_ref().ok_or(Status::Fs(FsError::NotSupported))?;
    let lower = timeout(REMOTE_DEADLINE, reader.read(wanted)).await.map_err(|_| Status::Busy)??;
    Ok((BrickReply::Done, fill((range.offset, &upper[..]), &gaps, (span.offset, lower))))
}

/// The parts of a range outside sorted, disjoint extents.
fn gaps(bytes: Range<u32>, covered: &[Extent]) -> Vec<Range<u32>> {
    let starts = std::iter::once(0).chain(covered.iter().map(Extent::end));
    let ends = covered.iter().map(|extent| extent.offset).chain([u32::MAX]);
    let clipped = starts.zip(ends).map(|(start, end)| start.max(bytes.start)..end.min(bytes.end));
    clipped.filter(|gap| !gap.is_empty()).collect()
}

/// The upper bytes, with the lower ones in the gaps. Both come with their offset, and zeros follow both.
fn fill((offset, upper): (u32, &[u8]), gaps: &[Range<u32>], (lower_offset, lower): (u32, Bytes)) -> Bytes {
    if upper.is_empty() && gaps.len() == 1 && lower_offset == offset {
        return lower;
    }
    let mut all = upper.to_vec();
    for gap in gaps {
        let in_lower = |at: u32| lower.len().min((at - lower_offset) as usize);
        let (bytes, at) = (&lower[in_lower(gap.start)..in_lower(gap.end)], (gap.start - offset) as usize);
        all.resize(all.len().max(at + bytes.len()), 0);
        all[at..][..bytes.len()].copy_from_slice(bytes);
    }
    all.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn covered_blocks_hide_remote_bytes() {
        let covered = [(0, 2), (4, 2), (7, 1), (20, 4)].map(|(offset, len)| Extent { offset, len });
        let gaps = gaps(1..11, &covered);
        assert_eq!(gaps, [2..4, 6..7, 8..11]);
        // The third extent is a hole, and the lower layers end before the range.
        let filled = fill((1, &b"U\0\0UU"[..]), &gaps, (2, Bytes::from_static(b"abcdefgh")));
        assert_eq!(filled[..], *b"UabUUe\0gh");
    }
}
