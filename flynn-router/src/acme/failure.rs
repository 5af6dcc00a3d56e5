//! Why there is no certificate, in one sentence with the remedy.

use instant_acme::{Error as AcmeError, Problem};

use super::schedule::Fault;

/// Why there is no certificate.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) fault: Fault,
    /// The message for the owner of the route.
    pub(super) why: String,
}

impl Failure {
    /// A failure on our side. It does not count against the authority's rate limits.
    pub(super) fn own(why: impl Into<String>) -> Self {
        let fault = Fault::Unreachable;
        let why = why.into();
        Self { fault, why }
    }

    fn refused(why: String) -> Self {
        let fault = Fault::Refused;
        Self { fault, why }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        let kind = kind(&problem);
        let remedy = match kind {
            "connection" => "let everybody reach ports 80 and 443",
            "dns" => "check the DNS records of the name",
            "caa" => "allow the authority in the CAA record of the name",
            "unauthorized" | "incorrectResponse" | "tls" => "let the name lead here only",
            "rejectedIdentifier" | "unsupportedIdentifier" => {
                "use another name, or upload a certificate"
            }
            _ => "it is asked again later",
        };
        let detail = problem.detail.as_deref().unwrap_or(kind);
        let mut failure =
            Self::refused(format!("the authority refused: {}; {remedy}", tame(detail)));
        failure.fault = match kind {
            // Let's Encrypt says that, too, when it is only busy for a moment.
            "rateLimited" if problem.status == Some(503) => Fault::Unreachable,
            "rateLimited" => Fault::TooOften,
            "badNonce" => Fault::Hurried,
            "serverInternal" => Fault::Unreachable,
            _ => Fault::Refused,
        };
        failure
    }
}

impl From<AcmeError> for Failure {
    fn from(error: AcmeError) -> Self {
        // As a refusal, it makes the next order do without that field.
        let ignores_replaces = error.to_string().contains("replaces field mismatch");
        match error {
            AcmeError::Api(problem) => problem.into(),
            // An authority that is down also answers with a page in place of JSON, or gives no nonce.
            AcmeError::Timeout(_)
            | AcmeError::Other(_)
            | AcmeError::Hyper(_)
            | AcmeError::Json(_)
            | AcmeError::Str("error response from newNonce resource")
                if !ignores_replaces =>
            {
                let mut why = error.to_string();
                let mut cause = std::error::Error::source(&error);
                while let Some(error) = cause {
                    why = format!("{why}: {error}");
                    cause = error.source();
                }
                let why = tame(&why);
                Self::own(format!(
                    "the authority cannot be reached ({why}); it is asked again in a few minutes"
                ))
            }
            other => {
                let why = tame(&other.to_string());
                Self::refused(format!(
                    "the authority cannot be understood ({why}); it is asked again later"
                ))
            }
        }
    }
}

/// The store cannot be reached, or another worker has taken the lock.
impl From<crate::Error> for Failure {
    fn from(error: crate::Error) -> Self {
        Self::own(format!("{error}; it is tried again in a few minutes"))
    }
}

/// The last part of a problem's type, which is a URN.
pub(super) fn kind(problem: &Problem) -> &str {
    let kind = problem.r#type.as_deref().unwrap_or_default();
    kind.rsplit(':').next().unwrap_or_default()
}

/// Makes foreign text safe to print: no control characters, and a bounded length.
fn tame(text: &str) -> String {
    const MOST: usize = 300;
    text.chars()
        .filter(|c| !c.is_control())
        .take(MOST)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_what_to_do_and_nothing_that_a_terminal_obeys() {
        let problem = |kind: &str| -> Failure {
            let problem = serde_json::json!({
                "type": format!("urn:ietf:params:acme:error:{kind}"),
                "detail": "192.0.2.1: \u{1b}[2Jrefused",
            });
            serde_json::from_value::<Problem>(problem).unwrap().into()
        };
        let refused = problem("connection");
        assert_eq!(refused.fault, Fault::Refused);
        let expected =
            "the authority refused: 192.0.2.1: [2Jrefused; let everybody reach ports 80 and 443";
        assert_eq!(refused.why, expected);
        assert_eq!(problem("rateLimited").fault, Fault::TooOften);
        let busy = r#"{"type": "urn:ietf:params:acme:error:rateLimited", "status": 503}"#;
        let busy: Failure = serde_json::from_str::<Problem>(busy).unwrap().into();
        assert_eq!(busy.fault, Fault::Unreachable);
    }

    #[test]
    fn an_authority_that_answers_with_a_page_is_down() {
        let page = serde_json::from_str::<Problem>("<html>503").unwrap_err();
        assert_eq!(
            Failure::from(AcmeError::Json(page)).fault,
            Fault::Unreachable
        );
    }

    #[test]
    fn an_authority_that_ignores_which_certificate_is_replaced_has_refused() {
        let fault = |why: &str| Failure::from(AcmeError::Other(why.into())).fault;
        let mismatch = r#"replaces field mismatch: expected Some("a"), found None"#;
        assert_eq!(fault(mismatch), Fault::Refused);
        assert_eq!(fault("connection reset"), Fault::Unreachable);
    }
}
