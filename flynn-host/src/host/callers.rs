//! Those who send requests to jobs because discovery names them.

use std::{fmt, time::Duration};

use async_trait::async_trait;
use flynn_discovery::{InstanceId, ServiceName};

/// Those who send requests to jobs because discovery names them, such as routers.
#[async_trait]
pub trait Callers: fmt::Debug + Send + Sync + 'static {
    /// Waits until they send nothing more to this instance, which has left its service, and have the answers to what they sent.
    async fn gone(&self, service: &ServiceName, instance: &InstanceId);
}

/// How long a job waits for its callers before it is asked to stop.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
