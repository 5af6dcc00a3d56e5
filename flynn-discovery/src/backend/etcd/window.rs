//! Keeps watches that nobody reads from blocking the other calls on their HTTP/2 connection.
//!
//! An unread watch holds up to 2 MiB, its stream's window. The connection's default window is 5 MiB, so three such watches
//! would stop all answers of a member, also those to renewals.

use etcd_client::{BalancedChannelBuilder, Channel};
use tokio::sync::mpsc::{self, Sender};
use tonic::transport::{self, Endpoint, Uri, channel::Change};

/// Makes the same channel as etcd's client, with a wider window. The client has no option for that.
pub(super) struct WideWindow;

impl BalancedChannelBuilder for WideWindow {
    type Error = transport::Error;

    fn balanced_channel(
        self,
        buffer_size: usize,
    ) -> Result<(Channel, Sender<Change<Uri, Endpoint>>), Self::Error> {
        let (channel, widened) = transport::Channel::balance_channel(buffer_size);
        let (sender, mut changes) = mpsc::channel::<Change<Uri, Endpoint>>(buffer_size);
        // The task ends with the client, which holds the sender. This backend never removes an endpoint.
        tokio::spawn(async move {
            while let Some(Change::Insert(uri, endpoint)) = changes.recv().await {
                let endpoint = endpoint.initial_connection_window_size(WINDOW_BYTES);
                let _ = widened.send(Change::Insert(uri, endpoint)).await;
            }
        });
        Ok((Channel::Tonic(channel), sender))
    }
}

/// Enough for 500 unread watches. It is a limit, and reserves no memory.
const WINDOW_BYTES: u32 = 1024 * 1024 * 1024;
