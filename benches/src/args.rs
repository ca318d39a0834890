//! What the command lines of the parts have in common.

use clap::ValueEnum;
use clap::builder::RangedU64ValueParser;

/// Parses a number above 0.
pub fn positive() -> RangedU64ValueParser {
    clap::value_parser!(u64).range(1..)
}

/// The named variants in their order of declaration, or all variants if none is named.
pub fn selected<T: ValueEnum + PartialEq>(named: &[T]) -> Vec<T> {
    T::value_variants()
        .iter()
        .filter(|variant| named.is_empty() || named.contains(variant))
        .cloned()
        .collect()
}
