//! One ACME order, from its creation to the certificate.

use std::{io, process::Stdio, sync::Arc, time::Duration};

use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType,
    Error as AcmeError, Identifier, NewAccount, NewOrder, Order, OrderStatus, Problem, RetryPolicy,
};
use jiff::{SignedDuration, Timestamp};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::ClientConfig;
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

use super::{
    failure::{Failure, kind},
    schedule::{PresentOrder, Record, Renewal},
    store::{Answer, StoredAccount},
    worker::Worker,
};
use crate::{Certificate, Domain, PrivateKey, RouteId, tls::provider};

/// An authority takes ten seconds or more to give up on a port that a firewall closes, and only then tells why.
const POLLS: RetryPolicy = RetryPolicy::new()
    .backoff(1.3)
    .timeout(Duration::from_secs(120));

/// A published challenge response. It is removed when the attempt ends.
#[derive(Debug)]
pub(super) enum Proof {
    Answer { token: String },
    Dns { name: String, value: String },
}

/// The certificate that is wanted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) route: &'a RouteId,
    pub(super) domain: &'a Domain,
    /// The one that it replaces.
    pub(super) old: Option<&'a Certificate>,
}

impl Worker<'_> {
    /// Obtains a certificate, or continues the order of the previous worker. Returns the certificate and its lifetime. Published
    /// challenge responses are added to `proofs`, also on failure.
    pub(super) async fn obtain(
        &self,
        wanted: Wanted<'_>,
        way: ChallengeType,
        record: &mut Record,
        proofs: &mut Vec<Proof>,
    ) -> Result<(Certificate, SignedDuration), Failure> {
        let account = self.account().await?;
        let (mut order, key) = self.order(&account, wanted, record).await?;
        if order.state().status == OrderStatus::Pending {
            self.prove(&mut order, wanted.domain, way, proofs).await?;
        }
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(&request(wanted.domain, &key)?).await?;
        }
        let chain = order.poll_certificate(&POLLS).await?;
        let certificate = Certificate::new(&chain, key)?;
        let validity = certificate.validity();
        let (begin, end) = validity.ok_or(AcmeError::Str("a certificate with an end"))?;
        Ok((certificate, end.duration_since(begin)))
    }

    async fn order(
        &self,
        account: &Account,
        wanted: Wanted<'_>,
        record: &mut Record,
    ) -> Result<(Order, PrivateKey), Failure> {
        if let Some(PresentOrder { url, key }) = record.order.clone() {
            match account.order(url).await {
                Ok(mut order) => {
                    if order.state().status != OrderStatus::Invalid {
                        return Ok((order, key));
                    }
                }
                // The order has expired, or belongs to another authority. If the authority is only down, no new order replaces it.
                Err(AcmeError::Api(_) | AcmeError::Json(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let names = [Identifier::Dns(wanted.domain.to_string())];
        let mut new = NewOrder::new(&names);
        let chain = wanted.old.and_then(|old| old.read().ok());
        let old = chain.as_ref().and_then(|chain| chain.first());
        // Authorities with renewal information exempt replacements from their rate limits. After a failure, order a new certificate.
        if record.renewal.at.is_some()
            && record.failures == 0
            && let Some(Ok(old)) = old.map(CertificateIdentifier::try_from)
        {
            new = new.replaces(old);
        }
        let order = match account.new_order(&new).await {
            Err(AcmeError::Api(problem)) if refuses_account(&problem) => {
                // The refusal may be about this order only. The next attempt opens the account again, and so finds out.
                *self.account.lock().await = None;
                return Err(problem.into());
            }
            other => other?,
        };
        let key = KeyPair::generate().map_err(|error| Failure::own(error.to_string()))?;
        let key = PrivateKey::new(key.serialize_pem());
        record.order = Some(PresentOrder {
            url: order.url().to_owned(),
            key: key.clone(),
        });
        self.store.put_record(wanted.route, record).await?;
        Ok((order, key))
    }

    /// Shows the authority that the name is ours.
    async fn prove(
        &self,
        order: &mut Order,
        domain: &Domain,
        way: ChallengeType,
        proofs: &mut Vec<Proof>,
    ) -> Result<(), Failure> {
        /// The time that routers get to learn of a new challenge.
        const SPREAD: Duration = Duration::from_secs(1);
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            let Some(mut challenge) = authorization.challenge(way.clone()) else {
                return Err(AcmeError::Unsupported("this way to prove a name").into());
            };
            let answer = challenge.key_authorization();
            if way == ChallengeType::Dns01 {
                let parent = domain.wildcard().unwrap_or(domain.as_str());
                let (name, value) = (format!("_acme-challenge.{parent}"), answer.dns_value());
                // Noted first, so that a record is also deleted when the command fails halfway.
                proofs.push(Proof::Dns {
                    name: name.clone(),
                    value: value.clone(),
                });
                self.change_dns("set", &name, &value).await?;
            } else {
                let token = challenge.token.clone();
                let answer = Answer {
                    name: domain.to_string(),
                    text: answer.as_str().to_owned(),
                };
                self.store.put_answer(&token, &answer).await?;
                proofs.push(Proof::Answer { token });
                sleep(SPREAD).await;
            }
            if challenge.status == ChallengeStatus::Pending {
                challenge.set_ready().await?;
            }
        }
        match order.poll_ready(&POLLS).await {
            Ok(OrderStatus::Ready) => Ok(()),
            Ok(_) | Err(AcmeError::Api(_)) => Err(refusal(order).await),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the published challenge responses. The next worker deletes leftovers in the store.
    pub(super) async fn retract(&self, proofs: Vec<Proof>) {
        for proof in proofs {
            let retracted = match &proof {
                Proof::Answer { token } => {
                    let deleted = self.store.delete_answer(token).await;
                    deleted.map_err(Failure::from)
                }
                Proof::Dns { name, value } => self.change_dns("delete", name, value).await,
            };
            if let Err(failure) = retracted {
                tracing::warn!(why = failure.why, "an answer to an authority is left over");
            }
        }
    }

    async fn change_dns(&self, verb: &str, name: &str, value: &str) -> Result<(), Failure> {
        /// Records take a while to reach all servers of a name.
        const PATIENCE: Duration = Duration::from_secs(300);
        let command = self.acme.dns_command.as_deref().unwrap_or_default();
        let output = Command::new("sh")
            .args(["-c", &format!("{command} \"$@\""), "sh", verb, name, value])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = timeout(PATIENCE, output).await;
        let why = match output.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => format!(
                "{}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr).trim()
            ),
            Err(error) => error.to_string(),
        };
        tracing::warn!(verb, name, why, "the command for DNS records failed");
        Err(Failure::own(
            "the operator's command for DNS records failed, and its output is in the log; it is tried again in a few minutes",
        ))
    }

    /// Asks when the authority wants the certificate to be renewed.
    pub(super) async fn ask_about_renewal(
        &self,
        certificate: &Certificate,
        present: &Renewal,
    ) -> Result<Renewal, Failure> {
        let account = self.account().await?;
        let chain = certificate.read()?;
        let id = CertificateIdentifier::try_from(&chain[0]).map_err(Failure::own)?;
        let (info, wait) = account.renewal_info(&id).await?;
        let window = info.suggested_window;
        let (begin, end) = (window.start.unix_timestamp(), window.end.unix_timestamp());
        // Pick a random time in the window, so that renewals spread out. An earlier pick stays while it is in the window.
        let chosen = present.at.map(Timestamp::as_second);
        let chosen = chosen.filter(|at| (begin..=end).contains(at));
        let at = chosen.unwrap_or_else(|| rand::random_range(begin..=end.max(begin)));
        Ok(Renewal {
            at: Timestamp::from_second(at).ok(),
            ask_at: Some(Renewal::next_ask(Timestamp::now(), wait)),
        })
    }

    /// The account with the authority. A new one is made when there is none, the contacts have changed, or the authority refuses it.
    async fn account(&self) -> Result<Account, Failure> {
        let mut known = self.account.lock().await;
        if let Some(account) = &*known {
            return Ok(account.clone());
        }
        let (acme, store) = (self.acme, self.store);
        let contact: Vec<&str> = acme.contact.iter().map(String::as_str).collect();
        let stored = store.account().await?;
        let stored = stored.filter(|stored| stored.directory == acme.directory);
        let mut former = None;
        if let Some(stored) = stored {
            let credentials = serde_json::to_vec(&stored.credentials);
            let credentials = credentials.and_then(|json| serde_json::from_slice(&json));
            let credentials = credentials.map_err(AcmeError::from)?;
            let account = self.client()?.from_credentials(credentials).await?;
            if stored.contact == acme.contact {
                // The answer tells whether the account is still valid.
                match account.update_contacts(&contact).await {
                    Err(AcmeError::Api(problem)) if refuses_account(&problem) => {
                        tracing::warn!(why = ?problem.detail, "the authority refuses the account; a new one is made");
                    }
                    _ => return Ok(known.insert(account).clone()),
                }
            } else {
                former = Some(account);
            }
        }
        let new = NewAccount {
            contact: &contact,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let directory = acme.directory.clone();
        let (account, credentials) = self.client()?.create(&new, directory, None).await?;
        // Only now: the authority may have refused the new contacts.
        if let Some(former) = former {
            // This call fails only if the authority cannot be reached: it ignores the answer. So try the account afterwards.
            former.clone().deactivate().await?;
            match former.update_contacts(&contact).await {
                Err(AcmeError::Api(problem)) if refuses_account(&problem) => {}
                // A thief may have changed its key. That must not stop the certificates.
                answer => tracing::warn!(
                    ?answer,
                    "the former account may still be valid: if it was stolen, tell the authority"
                ),
            }
        }
        let stored = StoredAccount {
            directory: acme.directory.clone(),
            contact: acme.contact.clone(),
            credentials,
        };
        store.put_account(&stored).await?;
        Ok(known.insert(account).clone())
    }

    fn client(&self) -> Result<instant_acme::AccountBuilder, Failure> {
        let builder = HttpsConnectorBuilder::new();
        let builder = match &self.acme.roots {
            Some(roots) => {
                let config = ClientConfig::builder_with_provider(provider())
                    .with_safe_default_protocol_versions()
                    .expect("the provider has the suites of both versions");
                let config = config.with_root_certificates(Arc::clone(roots));
                builder.with_tls_config(config.with_no_client_auth())
            }
            None => builder
                .with_provider_and_platform_verifier(provider())
                .map_err(|error| Failure::own(error.to_string()))?,
        };
        let connector = builder.https_only().enable_http1().build();
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Ok(Account::builder_with_http(Box::new(client)))
    }
}

/// Is this what an authority answers to an unknown account, or a deactivated one (RFC 8555, 7.3.6)?
fn refuses_account(problem: &Problem) -> bool {
    matches!(kind(problem), "accountDoesNotExist" | "unauthorized")
}

/// Why the authority did not believe that the name is ours.
async fn refusal(order: &mut Order) -> Failure {
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        let state = authorization.refresh().await;
        let mut challenges = state.iter().flat_map(|state| &state.challenges);
        if let Some(problem) = challenges.find_map(|challenge| challenge.error.clone()) {
            return problem.into();
        }
    }
    AcmeError::Str("the order was refused without a reason").into()
}

/// Makes a certificate signing request.
fn request(domain: &Domain, key: &PrivateKey) -> Result<Vec<u8>, Failure> {
    let make = || {
        let mut params = CertificateParams::new([domain.to_string()])?;
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&KeyPair::from_pem(key.expose())?)?;
        Ok(request.der().to_vec())
    };
    make().map_err(|error: rcgen::Error| Failure::own(error.to_string()))
}
