//! POSIX calls on one mount. These tests also run in a local directory (`BRICKYARD_TEST_DIR`), except `layers` and `watch`.

pub mod files;
pub mod layers;
pub mod locks;
pub mod mapping;
pub mod names;
pub mod privileges;
pub mod sparse;
pub mod watch;
