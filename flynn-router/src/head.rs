//! Parses message heads in place, and refuses those that two parsers could read differently.
//!
//! Request smuggling exploits disagreements between a proxy and a backend. So the length of a message has exactly one reading here,
//! or the message is refused.

mod fields;
mod request;
mod response;

pub(crate) use self::{
    fields::{Field, Fields, Role, Span},
    request::RequestHead,
    response::ResponseHead,
};

/// The most header lines of a message.
pub(crate) const MAX_FIELDS: usize = 100;

/// Why a request is refused: the status, and one sentence for the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: u16,
    pub(crate) why: &'static str,
}

impl Refusal {
    const fn new(status: u16, why: &'static str) -> Self {
        Self { status, why }
    }
}

/// Why a backend's response cannot be passed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BadResponse(pub(crate) &'static str);

/// Could the head in `bytes` be complete, if the first `seen` of them were not? Saves parsing a head again for every
/// byte of a slow sender.
pub(crate) fn may_be_complete(bytes: &[u8], seen: usize) -> bool {
    let from = seen.saturating_sub(3);
    seen == 0
        || bytes[from..].windows(2).any(|w| w == b"\n\n")
        || bytes[from..].windows(3).any(|w| w == b"\n\r\n")
}

/// Parses a `Content-Length` strictly: digits only, no sign, no list.
fn content_length(value: &[u8]) -> Option<u64> {
    let is_number = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
    let text = std::str::from_utf8(value).ok()?;
    is_number.then(|| text.parse().ok()).flatten()
}

#[cfg(test)]
mod tests;
