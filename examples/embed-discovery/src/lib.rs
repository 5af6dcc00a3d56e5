//! This library only has the tests compile the code in `docs/embed-discovery.md`. The example is `main.rs`.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/embed-discovery.md")]
struct Guide;
