//! End-to-end tests that also use the product's libraries: to damage or compare databases, and to send requests that no
//! mount would send. They are a package of their own, so that the other end-to-end tests link no storage crate.

mod converted;
mod credentials;
mod layers;
mod repair;
mod slow;
mod soak;
