//! The authority of a cell, which makes its certificates.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
    date_time_ymd,
};
use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};

use super::{
    Certificate, Fingerprint, Identity,
    certificate::{identity, provider},
};
use crate::{Error, Result, Secret};

/// The certificate authority of a cell. Its key can sign any identity.
pub struct Authority {
    issuer: Issuer<'static, rcgen::KeyPair>,
    certificate: String,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authority")
    }
}

impl Authority {
    /// A new one, with a new key.
    ///
    /// # Panics
    ///
    /// When the system has no random numbers.
    #[must_use]
    pub fn generate() -> Self {
        let key = new_key();
        let certificate = params().self_signed(&key).expect("a new key signs").pem();
        Self {
            issuer: Issuer::new(params(), key),
            certificate,
        }
    }

    /// Reads what [`to_pem`](Self::to_pem) wrote.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it is something else.
    pub fn from_pem(pem: &Secret) -> Result<Self> {
        let invalid = |why: String| Error::Invalid {
            what: "the cell's authority".to_owned(),
            why,
        };
        let (certificate, key) = pem
            .expose()
            .split_once(BETWEEN)
            .ok_or_else(|| invalid("a certificate and a key are expected".to_owned()))?;
        let key = format!("-----BEGIN PRIVATE{key}");
        let key = rcgen::KeyPair::from_pem(&key).map_err(|error| invalid(error.to_string()))?;
        Ok(Self {
            issuer: Issuer::new(params(), key),
            certificate: certificate.to_owned(),
        })
    }

    /// The certificate and the key, for keeping them.
    #[must_use]
    pub fn to_pem(&self) -> Secret {
        Secret::new(format!(
            "{}{}",
            self.certificate,
            self.issuer.key().serialize_pem()
        ))
    }

    /// The fingerprint by which joining hosts recognise the authority.
    ///
    /// # Panics
    ///
    /// Never: its certificate was read before.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes());
        Fingerprint::of(&certificate.expect("it was made here"))
    }

    /// A certificate for the holder of this public key, and the authority's own after it. It ends after `lifetime`; without one
    /// it ends when its host is removed from the cell.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when the identity cannot be in a certificate, or the key is none.
    #[expect(
        clippy::disallowed_methods,
        reason = "certificates end by the clock on the wall"
    )]
    pub fn sign(
        &self,
        identity: &Identity,
        public_key: &[u8],
        lifetime: Option<Duration>,
    ) -> Result<String> {
        let invalid = |why: String| Error::Invalid {
            what: format!("a certificate for the {identity}"),
            why,
        };
        let Identity {
            role,
            host,
            admission,
        } = identity;
        if [role, host]
            .iter()
            .any(|it| it.is_empty() || it.contains('.'))
        {
            return Err(invalid("roles and hosts have names without dots".into()));
        }
        let invalid = |error: rcgen::Error| invalid(error.to_string());
        // The second name is for clients that accept any server of this role.
        let names = [format!("{admission:x}.{host}.{role}"), role.clone()];
        let mut params = CertificateParams::new(names).map_err(invalid)?;
        params.distinguished_name = named(&identity.to_string());
        // A machine whose clock has no battery starts in 1970.
        params.not_before = date_time_ymd(1970, 1, 1);
        // `read` would refuse to renew a certificate that ends earlier.
        let earliest_end = SystemTime::UNIX_EPOCH + IN_2000;
        params.not_after = match lifetime {
            Some(lifetime) => earliest_end.max(SystemTime::now() + lifetime).into(),
            None => date_time_ymd(4096, 1, 1),
        };
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let certificate = params
            .signed_by(&PublicKey(public_key), &self.issuer)
            .map_err(invalid)?;
        Ok(format!("{}{}", certificate.pem(), self.certificate))
    }

    /// Verifies a certificate that this authority has [signed](Self::sign), and returns its identity and public key.
    /// The certificate may have expired.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it has not signed this.
    pub fn read(&self, signed: &str) -> Result<(Identity, Vec<u8>)> {
        let read = || {
            let [own, shown] = [&self.certificate, signed].map(|pem| {
                let certificate = CertificateDer::from_pem_slice(pem.as_bytes());
                certificate.map_err(|error| error.to_string())
            });
            let (own, shown) = (own?, shown?);
            let refused = |error: webpki::Error| error.to_string();
            let own = webpki::anchor_from_trusted_cert(&own).map_err(refused)?;
            let certificate = webpki::EndEntityCert::try_from(&shown).map_err(refused)?;
            certificate
                .verify_for_usage(
                    provider().signature_verification_algorithms.all,
                    &[own],
                    &[],
                    UnixTime::since_unix_epoch(IN_2000),
                    webpki::KeyUsage::client_auth(),
                    None,
                    None,
                )
                .map_err(refused)?;
            let public_key = certificate.subject_public_key_info();
            let public_key = public_key.last_chunk::<PUBLIC_KEY_BYTES>();
            let known = identity(&shown).zip(public_key.map(|key| key.to_vec()));
            known.ok_or_else(|| "it names nobody".to_owned())
        };
        read().map_err(|why| Error::Invalid {
            what: "the certificate".to_owned(),
            why,
        })
    }

    /// A new key with its certificate, which has no end by date.
    ///
    /// # Errors
    ///
    /// As [`sign`](Self::sign).
    pub fn issue(&self, identity: &Identity) -> Result<Certificate> {
        let key = KeyPair::generate();
        key.with_certificate(&self.sign(identity, key.public(), None)?)
    }
}

/// A key without a certificate yet.
pub struct KeyPair(rcgen::KeyPair);

impl std::fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyPair(…)")
    }
}

impl KeyPair {
    /// A new one.
    ///
    /// # Panics
    ///
    /// When the system has no random numbers.
    #[must_use]
    pub fn generate() -> Self {
        Self(new_key())
    }

    /// The key that [`to_pem`](Self::to_pem) wrote, or that a [certificate's](Certificate::to_pem) text begins with.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it is something else.
    pub fn from_pem(pem: &Secret) -> Result<Self> {
        let key = rcgen::KeyPair::from_pem(pem.expose());
        key.map(Self).map_err(|error| Error::Invalid {
            what: "the key".to_owned(),
            why: error.to_string(),
        })
    }

    /// The key, for keeping it until there is a certificate.
    #[must_use]
    pub fn to_pem(&self) -> Secret {
        Secret::new(self.0.serialize_pem())
    }

    /// The public half, which the authority signs.
    #[must_use]
    pub fn public(&self) -> &[u8] {
        self.0.der_bytes()
    }

    /// Combines the key with the certificate that [`Authority::sign`] returned for it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when that is another key's.
    pub fn with_certificate(&self, signed: &str) -> Result<Certificate> {
        Certificate::from_pem(&Secret::new(format!("{}{signed}", self.0.serialize_pem())))
    }
}

/// The public half of a key of ours.
struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

fn new_key() -> rcgen::KeyPair {
    rcgen::KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the system has random numbers")
}

/// The parameters of an authority's own certificate. Authorities differ only in their keys.
fn params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = named("cell");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.not_after = date_time_ymd(4096, 1, 1);
    params
}

fn named(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

/// Since the Unix epoch. No certificate of ours begins later than this, or ends earlier.
const IN_2000: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

/// The length of a P-256 point, which is the end of a `SubjectPublicKeyInfo`.
const PUBLIC_KEY_BYTES: usize = 65;

/// Where the key begins after the certificate.
const BETWEEN: &str = "-----BEGIN PRIVATE";
