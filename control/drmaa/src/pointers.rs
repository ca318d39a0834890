//! The pointers that a C caller passes.
//!
//! Rust code cannot make a value of these types. Each one therefore comes from the caller, who promises in `drmaa.h` that it
//! is null or valid during the call. The other arguments are references and boxes, for which `None` is the null pointer.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};
use std::mem::MaybeUninit;

use crate::error::{Error, INVALID_ARGUMENT, Result};

/// A place for a result.
pub(crate) type Out<'a, T> = Option<&'a mut MaybeUninit<T>>;

/// Refuses a null pointer.
pub(crate) fn required<T>(argument: Option<T>) -> Result<T> {
    argument.ok_or_else(|| Error::new(INVALID_ARGUMENT, "an argument is a null pointer"))
}

/// Stores a result that the caller must have a place for.
pub(crate) fn store<T>(out: Out<'_, T>, value: T) -> Result<()> {
    required(out)?.write(value);
    Ok(())
}

/// `const char *`.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Text(*const c_char);

impl Text {
    /// `None` for a null pointer.
    pub fn optional(self) -> Result<Option<String>> {
        if self.0.is_null() {
            return Ok(None);
        }
        // SAFETY: the pointer is not null, so it leads to a string that ends with NUL. The string is copied at once.
        let text = unsafe { CStr::from_ptr(self.0) };
        let invalid = |_| Error::new(INVALID_ARGUMENT, format!("{text:?} is not UTF-8 text"));
        text.to_str().map(|text| Some(text.to_owned())).map_err(invalid)
    }

    pub fn read(self) -> Result<String> {
        required(self.optional()?)
    }
}

/// `const char *[]`, which ends with a null pointer.
#[repr(transparent)]
pub(crate) struct Texts(*const Text);

impl Texts {
    pub fn read(self) -> Result<Vec<String>> {
        let (first, mut all) = (required((!self.0.is_null()).then_some(self.0))?, Vec::new());
        // SAFETY: no earlier element was the null pointer, so the array has this one.
        while let Some(text) = unsafe { first.add(all.len()).read() }.optional()? {
            all.push(text);
        }
        Ok(all)
    }
}

/// `char *`. The next argument is its size.
#[repr(transparent)]
pub(crate) struct Buffer(*mut c_char);

/// The size of the [`Buffer`] before it.
#[repr(transparent)]
pub(crate) struct Size(usize);

/// A buffer with room for a NUL at least.
pub(crate) struct Writable(Buffer, Size);

impl Buffer {
    /// `None` for a null pointer, and for the size 0. `size` must be the argument that follows this one.
    pub fn with(self, size: Size) -> Option<Writable> {
        (!self.0.is_null() && size.0 > 0).then_some(Writable(self, size))
    }
}

impl Writable {
    /// Writes as many whole characters as fit, and a NUL.
    pub fn write(self, text: &str) {
        let Writable(Buffer(start), Size(size)) = self;
        let length = (0..=text.len().min(size - 1)).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
        // SAFETY: the buffer has `size` bytes, and `length` is less. `text` is the library's own, so the two do not overlap.
        unsafe {
            start.cast::<u8>().copy_from_nonoverlapping(text.as_ptr(), length);
            start.add(length).write(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_buffer_gets_whole_characters_and_nothing_beyond_its_end() {
        for (size, expected) in
            [(0, &b"xxxxx"[..]), (1, b"\0xxxx"), (3, b"a\0xxx"), (4, b"a\xc3\xa9\0x"), (5, b"a\xc3\xa9\0x")]
        {
            let mut bytes = *b"xxxxx";
            if let Some(buffer) = Buffer(bytes.as_mut_ptr().cast()).with(Size(size)) {
                buffer.write("a\u{e9}");
            }
            assert_eq!(bytes, expected, "size {size}");
        }
    }

    #[test]
    fn null_pointers_and_other_encodings_are_invalid_arguments() {
        let null = Text(std::ptr::null());
        assert_eq!(Texts([Text(c"a".as_ptr()), null].as_ptr()).read(), Ok(vec!["a".to_owned()]));
        let refused =
            [null.read().err(), Text(c"\xff".as_ptr()).read().err(), Texts(std::ptr::null()).read().err()];
        assert_eq!(refused.map(|error| error.map(|error| error.code)), [Some(INVALID_ARGUMENT); 3]);
    }
}
