//! The key of one direction, its nonces (RFC 8446, 5.3) and its successors (7.2, 7.3).

use std::io;

use aws_lc_rs::aead::{AES_128_GCM, Algorithm, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};
use rustls::ConnectionTrafficSecrets;
use zeroize::Zeroizing;

use super::invalid;

/// Both cipher suites use SHA-256.
const SECRET_BYTES: usize = 32;

/// The current key of one direction.
pub(super) struct Keys {
    secret: Prk,
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    /// The number of records so far, which is also the next sequence number.
    used: u64,
}

impl Keys {
    /// Continues at rustls's sequence number. `secret` is the direction's first traffic secret.
    ///
    /// # Errors
    /// rustls has already updated the key, so its sequence number does not belong to this secret.
    pub(super) fn resume(secret: Prk, (used, state): (u64, ConnectionTrafficSecrets)) -> io::Result<Keys> {
        let (cipher, iv) = match &state {
            ConnectionTrafficSecrets::Aes128Gcm { iv, .. } => (&AES_128_GCM, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { iv, .. } => (&CHACHA20_POLY1305, iv),
            _ => return Err(invalid("a cipher that was not offered")),
        };
        let keys = Keys::of(secret, cipher)?;
        if keys.iv != iv.as_ref() {
            return Err(invalid("keys were replaced during the handshake"));
        }
        Ok(Keys { used, ..keys })
    }

    /// Derives a fresh key from a traffic secret.
    pub(super) fn of(secret: Prk, cipher: &'static Algorithm) -> io::Result<Keys> {
        let (mut key, mut iv) = (Zeroizing::new([0; SECRET_BYTES]), [0; NONCE_LEN]);
        let key = &mut key[..cipher.key_len()];
        expand_label(&secret, b"key", key)?;
        expand_label(&secret, b"iv", &mut iv)?;
        let key = UnboundKey::new(cipher, key).map_err(|_| invalid("the cipher rejected the key"))?;
        Ok(Keys { secret, key: LessSafeKey::new(key), iv, used: 0 })
    }

    /// The number of records that this key has protected.
    pub(super) fn used(&self) -> u64 {
        self.used
    }

    /// The key and nonce for the next record.
    pub(super) fn next(&mut self) -> (&LessSafeKey, Nonce) {
        let mut nonce = self.iv;
        let number = self.used.to_be_bytes();
        nonce[NONCE_LEN - number.len()..].iter_mut().zip(number).for_each(|(byte, other)| *byte ^= other);
        self.used += 1;
        (&self.key, Nonce::assume_unique_for_key(nonce))
    }

    /// Switches to the next key.
    pub(super) fn update(&mut self) -> io::Result<()> {
        let mut next = Zeroizing::new([0; SECRET_BYTES]);
        expand_label(&self.secret, b"traffic upd", &mut *next)?;
        *self = Keys::of(secret_of(&*next), self.key.algorithm())?;
        Ok(())
    }
}

/// Wraps the bytes of a traffic secret.
pub(super) fn secret_of(bytes: &[u8]) -> Prk {
    Prk::new_less_safe(HKDF_SHA256, bytes)
}

/// HKDF-Expand-Label (7.1) with an empty context, for outputs below 256 bytes.
fn expand_label(secret: &Prk, label: &[u8], out: &mut [u8]) -> io::Result<()> {
    struct Length(usize);
    impl KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    const PREFIX: &[u8] = b"tls13 ";
    let lengths = [0, out.len() as u8, (PREFIX.len() + label.len()) as u8];
    let info = [&lengths, PREFIX, label, &[0]];
    let expanded = secret.expand(&info, Length(out.len())).and_then(|material| material.fill(out));
    expanded.map_err(|_| invalid("no key can be derived"))
}
