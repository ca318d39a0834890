//! `brickyard up`, and the commands of its administrator.

pub mod background;
pub mod bad_input;
pub mod top;
pub mod two_clusters;
pub mod up;
