//! `brickyard setup`, `join` and `leave`.

pub mod invitation;
