//! Authorization: each route declares the right that it needs.

use std::{collections::HashMap, fmt, sync::Arc};

use axum::{
    Router,
    extract::{MatchedPath, Request, State},
    handler::Handler,
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{MethodFilter, on},
};
use http::{Method, StatusCode};

use super::{Failure, Keys, auth::unauthorized};
use crate::{
    Identity,
    backend::{Access, Claim, Op},
};

/// What a route lets its callers do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Right {
    /// Learn where services are, and who leads the store.
    Discover,
    /// Use the store, as far as the [`Policy`] lets the caller.
    Store,
    /// See the jobs of a host, and what they say.
    Observe,
    /// Stop, signal and enter jobs, and delete their volumes.
    Control,
    /// Change services, hosts, the members of the store, and which jobs there are.
    Operate,
    /// Read blobs.
    ReadBlobs,
    /// Write blobs.
    WriteBlobs,
    /// Bring one's own host, and its member of the store, into the cell.
    Join,
    /// Get certificates for what runs on one's own host.
    Certify,
}

/// The permissions of certificate holders; everything else is refused.
pub trait Policy: fmt::Debug + Send + Sync + 'static {
    /// Whether the caller has this right.
    fn may(&self, caller: &Identity, right: Right) -> bool;

    /// Whether the caller has this access to all keys that begin with `keys`.
    fn may_touch(&self, caller: &Identity, access: Access, keys: &str) -> bool;

    /// The further condition for this change, beside that the caller [may touch](Self::may_touch) its key.
    fn claim(&self, caller: &Identity, op: &Op) -> Claim;

    /// Whether the caller may renew and revoke a lease that was granted to `holder`, of which only the role and the host
    /// are known; `None` if it was not granted through this API.
    fn may_end(&self, caller: &Identity, holder: Option<&Identity>) -> bool;

    /// How many leases the caller's host may have. By default, any number.
    fn max_leases(&self, _caller: &Identity) -> Option<usize> {
        None
    }
}

/// The routes of an API, each with its right. [`guarded`](Self::guarded) makes a router that checks them; a plain
/// conversion into a router checks nothing.
#[derive(Debug, Clone)]
pub struct Routes<S = ()> {
    router: Router<S>,
    rights: HashMap<(Method, &'static str), Right>,
}

impl<S: Clone + Send + Sync + 'static> Default for Routes<S> {
    fn default() -> Self {
        Self {
            router: Router::new(),
            rights: HashMap::new(),
        }
    }
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    /// Adds a route that needs `right`.
    ///
    /// # Panics
    ///
    /// When it is there already, or the method is none of HTTP's own.
    #[must_use]
    pub fn on<H: Handler<T, S>, T: 'static>(
        mut self,
        right: Right,
        method: Method,
        path: &'static str,
        handler: H,
    ) -> Self {
        let filter = MethodFilter::try_from(method.clone()).expect("it is one of HTTP's methods");
        self.router = self.router.route(path, on(filter, handler));
        self.rights.insert((method, path), right);
        self
    }

    /// Changes the router below, for example by a layer. Routes that this adds are refused to certificates.
    #[must_use]
    pub fn map<T>(self, change: impl FnOnce(Router<S>) -> Router<T>) -> Routes<T> {
        Routes {
            router: change(self.router),
            rights: self.rights,
        }
    }

    /// With the routes of another API.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.router = self.router.merge(other.router);
        self.rights.extend(other.rights);
        self
    }

    /// The method, path and right of each route.
    pub fn rights(&self) -> impl Iterator<Item = (&Method, &'static str, Right)> {
        let rights = self.rights.iter();
        rights.map(|((method, path), right)| (method, *path, *right))
    }
}

impl Routes {
    /// A router that admits callers with one of `keys`, and callers whose certificate gives them the route's right.
    ///
    /// Without a key and a certificate the answer is 401 with an empty body, as Flynn's; without the right it is 403.
    pub fn guarded(self, keys: Keys) -> Router {
        let guard = Guard {
            keys,
            rights: self.rights,
        };
        let check = middleware::from_fn_with_state(Arc::new(guard), check);
        self.router.layer(check)
    }
}

/// Routes that take a key: they are refused to certificates.
impl From<Router> for Routes {
    fn from(router: Router) -> Self {
        Self {
            router,
            rights: HashMap::new(),
        }
    }
}

impl From<Routes> for Router {
    fn from(routes: Routes) -> Self {
        routes.router
    }
}

struct Guard {
    keys: Keys,
    rights: HashMap<(Method, &'static str), Right>,
}

async fn check(State(guard): State<Arc<Guard>>, mut request: Request, next: Next) -> Response {
    if guard.keys.opens(request.headers()) || guard.keys.is_open(&request) {
        return next.run(request).await;
    }
    let caller = request.extensions().get::<Identity>().cloned();
    let (Some(caller), Some(policy)) = (caller, guard.keys.policy()) else {
        return unauthorized();
    };
    if let Some(path) = request.extensions().get::<MatchedPath>() {
        // A `HEAD` is answered by the route for `GET`.
        let method = match request.method() {
            &Method::HEAD => Method::GET,
            method => method.clone(),
        };
        let right = guard.rights.get(&(method, path.as_str()));
        if !right.is_some_and(|right| policy.may(&caller, *right)) {
            let path = request.uri().path();
            return Failure::new(
                StatusCode::FORBIDDEN,
                "unauthorized",
                format!("the {caller} may not do this: {} {path}", request.method()),
            )
            .into_response();
        }
    }
    let policy = Arc::clone(policy);
    request
        .extensions_mut()
        .insert(Restriction { policy, caller });
    next.run(request).await
}

/// Marks the request of a caller that may use only a part of the store.
#[derive(Clone)]
pub(super) struct Restriction {
    pub(super) policy: Arc<dyn Policy>,
    pub(super) caller: Identity,
}
