//! A guest's console log on a terminal. Firmware clears the screen and moves the cursor, which would hide the messages
//! before it.

use std::io::{self, Write};

const ESCAPE: u8 = 0x1b;
/// A longer sequence is no command to a terminal.
const SEQUENCE_MAX: usize = 32;

/// Passes on text and colours. A move of the cursor becomes a new line, and other escape sequences are dropped.
#[derive(Debug)]
pub struct GuestText<W> {
    to: W,
    /// The escape sequence that has begun.
    sequence: Vec<u8>,
    is_line_empty: bool,
}

impl<W> GuestText<W> {
    /// Writes to `to`.
    pub fn new(to: W) -> Self {
        GuestText { to, sequence: Vec::new(), is_line_empty: true }
    }

    fn take(&mut self, byte: u8, shown: &mut Vec<u8>) {
        if byte == ESCAPE || self.sequence.len() >= SEQUENCE_MAX {
            self.sequence.clear();
        }
        self.sequence.push(byte);
        match self.sequence[..] {
            [ESCAPE] | [ESCAPE, b'['] | [ESCAPE, .., 0x20..=0x3f] => return,
            [ESCAPE, b'[', .., b'm'] => shown.extend(&self.sequence),
            [ESCAPE, b'c'] | [ESCAPE, b'[', .., b'H' | b'J'] => {
                shown.extend((!std::mem::replace(&mut self.is_line_empty, true)).then_some(b'\n'))
            }
            [ESCAPE, ..] => {}
            _ => {
                self.is_line_empty = byte == b'\n' || (byte == b'\r' && self.is_line_empty);
                shown.push(byte);
            }
        }
        self.sequence.clear();
    }
}

impl<W: Write> Write for GuestText<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut shown = Vec::with_capacity(bytes.len());
        bytes.iter().for_each(|byte| self.take(*byte, &mut shown));
        self.to.write_all(&shown).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn firmware_cannot_clear_the_screen() {
        let log = "Booting..\x1bc\x1b[?7l\x1b[2J\x1b[0mSeaBIOS\r\n\x1b[01;01H\x1b[=3h\x1b(BBdsDxe\x1b[5;1H\x1b[32mok";
        for piece in [1, log.len()] {
            let mut text = GuestText::new(Vec::new());
            log.as_bytes().chunks(piece).for_each(|bytes| text.write_all(bytes).unwrap());
            assert_eq!(
                String::from_utf8(text.to).unwrap(),
                "Booting..\n\x1b[0mSeaBIOS\r\nBdsDxe\n\x1b[32mok"
            );
        }
    }
}
