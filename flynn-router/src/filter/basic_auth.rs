//! The filter for HTTP basic authentication.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
    time::Instant,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::{Mutex, Semaphore, oneshot},
    task::spawn_blocking,
    time::sleep,
};

use super::{
    HttpAnswer, HttpFilter, HttpRequest,
    limiter::{Limiter, too_many},
};
use crate::BasicAuth;

/// Lets a request pass only with the route's user name and password.
///
/// The stored hash is slow to verify, by design. So [`learn`](Self::learn) verifies it on a blocking thread until one client is
/// right. From then on, a SHA-256 of those credentials is compared.
#[derive(Debug)]
pub(super) struct PasswordCheck {
    auth: BasicAuth,
    /// The SHA-256 of the correct credentials.
    right: OnceLock<[u8; 32]>,
    /// The same of the last wrong ones. To repeat those is no guess: a script with an old password would lock out its whole office.
    wrong: parking_lot::Mutex<VecDeque<[u8; 32]>>,
    /// How often each client may be wrong.
    errors: Limiter,
    /// Allows one slow verification at a time for this route.
    turn: Semaphore,
}

impl PasswordCheck {
    pub(super) fn new(auth: BasicAuth) -> Self {
        const ERRORS: &str = "10/m,20";
        Self {
            auth,
            right: OnceLock::new(),
            wrong: parking_lot::Mutex::default(),
            errors: Limiter::new(&ERRORS.parse().expect("a literal that is a rate")),
            turn: Semaphore::new(1),
        }
    }

    /// Verifies the client's credentials against the slow hash, unless the correct ones are known already.
    pub(super) async fn learn(
        &self,
        request: &HttpRequest<'_>,
        owners_turn: &Arc<Mutex<()>>,
        now: Instant,
    ) {
        /// Allows one slow verification at a time for all routes.
        static PROCESSOR: Semaphore = Semaphore::const_new(1);
        /// After a wrong guess, or one whose client has left, the owner's routes pause for this multiple of the time taken. So guessing at them uses at most a
        /// quarter of a core, and other owners get their turn.
        const REST: u32 = 3;
        if self.right.get().is_some() {
            return;
        }
        let Some(shown) = shown(request) else { return };
        let _turn = self.turn.acquire().await;
        if self.right.get().is_some() || self.errors.peek(request.client, now).is_err() {
            return;
        }
        let (auth, digest) = (self.auth.clone(), Sha256::digest(&shown).into());
        if self.wrong.lock().contains(&digest) {
            return;
        }
        let owners_turn = Arc::clone(owners_turn).lock_owned().await;
        let processor = PROCESSOR.acquire().await;
        // In a task, which keeps both turns: a client that leaves drops this future, but does not stop the hashing.
        let (tell, verified) = oneshot::channel();
        tokio::spawn(async move {
            let started = tokio::time::Instant::now();
            let fits = spawn_blocking(move || auth.fits(&shown)).await;
            let fits = fits.unwrap_or(false);
            drop(processor);
            if !fits || tell.is_closed() {
                sleep(started.elapsed() * REST).await;
            }
            drop(owners_turn);
            let _ = tell.send(fits);
        });
        if verified.await.unwrap_or(false) {
            let _ = self.right.set(digest);
        }
    }
}

impl HttpFilter for PasswordCheck {
    fn check(&self, request: &HttpRequest<'_>, now: Instant) -> Option<HttpAnswer> {
        let challenge = || {
            let value = format!("Basic realm=\"{}\", charset=\"UTF-8\"", request.host);
            HttpAnswer::new(401, "this needs a user name and a password")
                .with_header("WWW-Authenticate", value)
        };
        let Some(shown) = shown(request) else {
            return Some(challenge());
        };
        // Check the limit first: otherwise a right guess would pass, and guessing could go on at full speed.
        if let Err(wait) = self.errors.peek(request.client, now) {
            return Some(too_many(wait));
        }
        let digest: [u8; 32] = Sha256::digest(shown).into();
        if self.right.get() == Some(&digest) {
            return None;
        }
        let mut wrong = self.wrong.lock();
        if !wrong.contains(&digest) {
            let _ = self.errors.take(request.client, now);
            wrong.truncate(REMEMBERED - 1);
            wrong.push_front(digest);
        }
        Some(challenge())
    }
}

/// The number of wrong credentials that a route remembers.
const REMEMBERED: usize = 16;

/// `USER:PASSWORD`, as the client shows it.
fn shown(request: &HttpRequest<'_>) -> Option<Vec<u8>> {
    let (scheme, value) = request.header("authorization")?.split_once(' ')?;
    let is_basic = scheme.eq_ignore_ascii_case("basic");
    is_basic.then(|| STANDARD.decode(value.trim()).ok())?
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{FutureExt as _, StreamExt as _, stream::FuturesOrdered};

    use super::*;

    #[tokio::test]
    async fn who_guesses_at_some_passwords_does_not_hold_up_those_of_other_routes() {
        let auth = BasicAuth::new("anna", "secret").unwrap();
        let now = tokio::time::Instant::now().into_std();
        let owners = [(); 2].map(|()| Arc::new(Mutex::new(())));
        // One route of the same owner, or six of another.
        for (guessed, owner) in [([0; 6], 0), ([0, 1, 2, 3, 4, 5], 1)] {
            let routes = [(); 7].map(|()| PasswordCheck::new(auth.clone()));
            let learn = async |route: usize, owner: usize, shown: &str| {
                let headers = format!("Authorization: Basic {}\r\n", STANDARD.encode(shown));
                routes[route]
                    .learn(&request(&headers, 1), &owners[owner], now)
                    .await;
            };
            let mut guesses =
                FuturesOrdered::from_iter(guessed.map(|it| learn(it, 0, "anna:wrong")));
            let two = async { (guesses.next().await, guesses.next().await) };
            tokio::select! {
                biased;
                _ = two => panic!("the client of the other route had to wait for several guesses"),
                () = learn(6, owner, "anna:secret") => {}
            }
            assert!(routes[6].right.get().is_some());
        }
    }

    #[tokio::test]
    async fn a_client_that_leaves_does_not_free_the_turn_of_its_guess() {
        let password = PasswordCheck::new(BasicAuth::new("anna", "secret").unwrap());
        let now = tokio::time::Instant::now().into_std();
        let headers = format!("Authorization: Basic {}\r\n", STANDARD.encode("anna:wrong"));
        let (request, owner) = (request(&headers, 1), Arc::new(Mutex::new(())));
        // Other tests may have the processor, and a guess that still waits for that has begun nothing.
        let is_kept = async {
            while password
                .learn(&request, &owner, now)
                .now_or_never()
                .is_some()
                || owner.try_lock().is_ok()
            {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let is_kept = tokio::time::timeout(Duration::from_secs(60), is_kept).await;
        assert!(is_kept.is_ok(), "the turn is free while the hash runs");
    }

    fn request(headers: &str, client: u8) -> HttpRequest<'_> {
        HttpRequest {
            method: "GET",
            scheme: "https",
            host: "a.test",
            path: "/",
            headers: headers.as_bytes(),
            client: [192, 0, 2, client].into(),
        }
    }

    /// The first credentials that fit are the only ones that the route takes from then on.
    #[test]
    fn a_password_has_one_spelling() {
        let auth = BasicAuth::new("anna", "secret").unwrap();
        assert!(auth.fits(b"anna:secret"));
        assert!(!auth.fits(b"anna:secret\0"));
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_wrong_too_often_has_to_wait_also_with_the_right_password() {
        let password = PasswordCheck::new(BasicAuth::new("anna", "secret").unwrap());
        let now = tokio::time::Instant::now().into_std();
        let status = async |shown: &str, client: u8, now| {
            let headers = format!("Authorization: Basic {}\r\n", STANDARD.encode(shown));
            let request = request(&headers, client);
            password.learn(&request, &Arc::default(), now).await;
            password
                .check(&request, now)
                .map_or(200, |answer| answer.status)
        };
        assert_eq!(status("anna:wrong", 1, now).await, 401);
        assert_eq!(status("anna:secret", 1, now).await, 200);
        // A repeated error does not count.
        for guess in (0..19).chain([18; 50]).rev() {
            assert_eq!(status(&format!("otto:{guess}"), 1, now).await, 401);
        }
        assert_eq!(status("anna:guess", 1, now).await, 429);
        assert_eq!(status("anna:secret", 1, now).await, 429);
        assert_eq!(status("anna:secret", 2, now).await, 200);
        let later = now + Duration::from_secs(6);
        assert_eq!(status("anna:secret", 1, later).await, 200);
    }
}
