//! This library only has the tests compile the code in `docs/write-a-scheduler.md`. The example is `main.rs`.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/write-a-scheduler.md")]
struct Guide;
