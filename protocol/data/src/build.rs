//! Lets the other protocol crates write literals of this crate's `#[non_exhaustive]` structs.
//!
//! A new field breaks such a literal, so that the compiler finds the code that must fill it in. Programs outside this
//! workspace must therefore not use this module.

/// Converts between a struct and an exhaustive one with the same fields. `#[derive(Build)]` implements it.
pub trait Build {
    type Fields;
    fn from_fields(fields: Self::Fields) -> Self;
    fn into_fields(value: Self) -> Self::Fields;
}

pub type Fields<T> = <T as Build>::Fields;

/// A literal of a struct that derives `Build`, as in `build!(Row { name, size: 1 })`.
#[doc(hidden)]
#[macro_export]
macro_rules! build {
    ($type:path { $($field:ident $(: $value:expr)?),+ $(, $(..$rest:expr)?)? }) => {
        <$type as $crate::build::Build>::from_fields($crate::build::Fields::<$type> {
            $($field $(: $value)?,)+
            $($(..<$type as $crate::build::Build>::into_fields($rest))?)?
        })
    };
}
