//! All of [`synod_operator`], for programs that take it from this package.

pub use synod_operator::explain as journey;
pub use synod_operator::*;
