//! [`Callers`]: lets a stopping job wait for its clients.

use std::{fmt, time::Duration};

use async_trait::async_trait;
use flynn_discovery::{InstanceId, ServiceName};

/// The clients that find jobs in discovery, such as routers.
#[async_trait]
pub trait Callers: fmt::Debug + Send + Sync + 'static {
    /// Waits until the clients have stopped using this deregistered instance, and all their requests to it are answered.
    async fn gone(&self, service: &ServiceName, instance: &InstanceId);
}

/// How long a job waits for its callers before it is asked to stop.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
