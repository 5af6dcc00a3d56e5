//! Single HTTP requests to receivers outside the cell, with the address checks of drains.

use std::sync::Arc;

use flynn_discovery::Backend;
use flynn_sched::remote::log_drain::Resource;

use super::{Api, Dialer, HttpSink, http::post_to, patiently};

/// Posts `body` to a receiver that a user named. As with a drain, the cell's own ports and link-local addresses are refused.
/// `own` is the address of this host.
///
/// # Errors
///
/// A sentence without credentials and without any text of the receiver.
pub async fn post_outside(
    to: &Resource,
    headers: &[(String, String)],
    body: Vec<u8>,
    (own, store): (&str, &Arc<dyn Backend>),
) -> Result<(), String> {
    let mut request = post_to(to);
    for (name, value) in headers {
        request = request.header(name, value);
    }
    let request = request.body(body.into());
    let request = request.map_err(|error| format!("no request can be made: {error}"))?;
    let dialer = Dialer::new(&to.server, true, own, store);
    let mut sink = HttpSink::new(dialer, to.clone(), Api::Bulk);
    match patiently(sink.exchange(request)).await? {
        (status, _) if status.is_success() => Ok(()),
        (status, _) => Err(format!("the receiver answered {status}")),
    }
}
