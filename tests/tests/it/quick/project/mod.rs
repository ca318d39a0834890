//! The project's structure, and the models that other tests use.

pub mod imports;
pub mod model_hardware;
