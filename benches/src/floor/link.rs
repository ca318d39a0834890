//! Messages over TCP. Each payload passes once through AES-GCM at each end.

use std::io::{IoSlice, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Result, anyhow, ensure};
use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

/// The size of a TLS record.
const RECORD_BYTES: usize = 16 << 10;

/// The start of a message.
#[derive(Debug, Clone, Copy, Default)]
pub struct Header {
    pub offset: u64,
    /// The bytes that a read asks for.
    pub wanted: u64,
    /// The bytes that follow the header.
    pub payload: u64,
}

/// One end of a connection.
#[derive(Debug)]
pub struct Link {
    stream: TcpStream,
    key: LessSafeKey,
}

impl Link {
    /// Both ends of a new connection.
    pub fn pair() -> Result<[Link; 2]> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let near = TcpStream::connect(listener.local_addr()?)?;
        Ok([Link::new(near)?, Link::new(listener.accept()?.0)?])
    }

    fn new(stream: TcpStream) -> Result<Link> {
        stream.set_nodelay(true)?;
        let key = UnboundKey::new(&AES_128_GCM, &[0; 16]).map_err(|_| anyhow!("cannot make a key"))?;
        Ok(Link { stream, key: LessSafeKey::new(key) })
    }

    /// Sends a message. It encrypts the payload in place.
    pub fn send(&mut self, header: Header, payload: &mut [u8]) -> Result<()> {
        self.apply_cipher(payload)?;
        let words = [header.offset, header.wanted, payload.len() as u64].map(u64::to_le_bytes);
        let mut parts = [IoSlice::new(words.as_flattened()), IoSlice::new(payload)];
        let mut left = &mut parts[..];
        while !left.is_empty() {
            let written = self.stream.write_vectored(left)?;
            IoSlice::advance_slices(&mut left, written);
        }
        Ok(())
    }

    /// Receives a message, with its payload at the start of `buffer`. Returns `None` if the other end has closed.
    pub fn receive(&mut self, buffer: &mut [u8]) -> Result<Option<Header>> {
        let mut words = [[0; 8]; 3];
        let received = self.stream.read(words.as_flattened_mut())?;
        if received == 0 {
            return Ok(None);
        }
        self.stream.read_exact(&mut words.as_flattened_mut()[received..])?;
        let [offset, wanted, payload] = words.map(u64::from_le_bytes);
        ensure!(payload <= buffer.len() as u64, "a message has {payload} bytes");
        self.stream.read_exact(&mut buffer[..payload as usize])?;
        self.apply_cipher(&mut buffer[..payload as usize])?;
        Ok(Some(Header { offset, wanted, payload }))
    }

    /// With a fixed nonce, a second pass restores the plain text. Only the cost matters here.
    fn apply_cipher(&self, payload: &mut [u8]) -> Result<()> {
        for record in payload.chunks_mut(RECORD_BYTES) {
            let nonce = Nonce::assume_unique_for_key([0; 12]);
            let tag = self.key.seal_in_place_separate_tag(nonce, Aad::empty(), record);
            std::hint::black_box(&tag.map_err(|_| anyhow!("cannot encrypt"))?);
        }
        Ok(())
    }
}
