//! Groups the pieces that are due into requests. Small pieces of whole blocks in one chunk share a [`Scatter`].

use wire::brick::Scatter;

use crate::client::writeback::{Content, Piece};

/// The pieces of one request.
#[derive(Debug)]
pub(super) enum Pieces {
    One(Piece),
    /// They lie in the chunk with this index.
    Scattered(u64, Scatter, Vec<Piece>),
}

impl Pieces {
    pub(super) fn all(&self) -> &[Piece] {
        match self {
            Pieces::One(piece) => std::slice::from_ref(piece),
            Pieces::Scattered(_, _, pieces) => pieces,
        }
    }
}

/// Groups neighbours in the list. `may_share` says whether the piece at an offset needs only a plain write.
pub(super) fn group(pieces: Vec<Piece>, chunk_bytes: u32, may_share: impl Fn(u64) -> bool) -> Vec<Pieces> {
    let chunk_of = |piece: &Piece| piece.offset / u64::from(chunk_bytes);
    let add = |scatter: Scatter, piece: &Piece| match &piece.content {
        Content::Data(data) if may_share(piece.offset) => {
            scatter.with((piece.offset % u64::from(chunk_bytes)) as u32, data.len() as u32)
        }
        _ => None,
    };
    let mut groups = Vec::new();
    let mut pieces = pieces.into_iter().peekable();
    while let Some(first) = pieces.next() {
        let Some(mut scatter) = add(Scatter::default(), &first) else {
            groups.push(Pieces::One(first));
            continue;
        };
        // The space that a replay allocates was counted before.
        let fits = |next: &Piece| chunk_of(next) == chunk_of(&first) && next.is_replay == first.is_replay;
        let mut group = Vec::new();
        while let Some(larger) = pieces.peek().filter(|next| fits(next)).and_then(|next| add(scatter, next)) {
            scatter = larger;
            group.extend(pieces.next());
        }
        if group.is_empty() {
            groups.push(Pieces::One(first));
        } else {
            let index = chunk_of(&first);
            group.insert(0, first);
            groups.push(Pieces::Scattered(index, scatter, group));
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 1 << 20;

    fn data(offset: u64, len: usize) -> Piece {
        Piece { offset, content: Content::Data(vec![1; len].into()), is_replay: false }
    }

    fn sizes(pieces: Vec<Piece>, shares_from: u64) -> Vec<usize> {
        let groups = group(pieces, CHUNK as u32, |offset| offset >= shares_from);
        groups.iter().map(|group| group.all().len()).collect()
    }

    #[test]
    fn whole_blocks_of_a_chunk_share_a_request() {
        let blocks = |count: u64| Vec::from_iter((0..count).map(|number| data(number * 8192, 4096)));
        assert_eq!(sizes(blocks(32), 0), [15, 15, 2]);
        assert_eq!(sizes(blocks(4), 8193), [1, 1, 2]);
        for other in [
            data(CHUNK + 16384, 4096),
            data(16384, 100),
            data(16385, 4096),
            data(16384, 64 << 10),
            Piece { is_replay: true, ..data(16384, 4096) },
            Piece { content: Content::Zeros(4096), ..data(16384, 0) },
        ] {
            assert_eq!(sizes([blocks(2), vec![other.clone()]].concat(), 0), [2, 1], "at {}", other.offset);
        }
    }
}
