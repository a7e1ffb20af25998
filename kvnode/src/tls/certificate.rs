//! Parses the subject and the validity period of a certificate.

use placement::NodeName;
use rustls::pki_types::CertificateDer;
use thiserror::Error;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The URI prefix of node certificates: `ringkv://node/NAME`.
const NODE: &str = "ringkv://node/";
/// The URI of an operator who holds the CA key.
const OPERATOR: &str = "ringkv://operator";

/// The identity that a certificate names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    Node(NodeName),
    /// An operator, whose certificate was signed with the CA key.
    Operator,
}

/// A parsed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// `None` if the certificate has no recognized URI.
    pub subject: Option<Subject>,
    pub host_names: Vec<String>,
    pub validity: Validity,
}

/// A certificate's validity period, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before_s: i64,
    pub expires_s: i64,
}

impl Validity {
    /// Renewal is overdue in the last sixth of the lifetime. Automatic issuers renew in the last third.
    const OVERDUE_DIVISOR: i64 = 6;
    /// Limits that share for long-lived certificates, such as a CA's.
    const OVERDUE_S_MAX: i64 = 60 * 24 * 3600;

    pub fn lifetime_s(self) -> i64 {
        self.expires_s.saturating_sub(self.not_before_s)
    }

    pub fn is_renewal_overdue(self, now_s: i64) -> bool {
        let threshold_s = (self.lifetime_s() / Self::OVERDUE_DIVISOR).min(Self::OVERDUE_S_MAX);
        self.expires_s.saturating_sub(now_s) < threshold_s
    }

    /// Moves the expiry to that of an issuer that expires first. The longer lifetime counts, so that a
    /// short-lived CA does not delay the warning.
    pub fn limited_by(self, issuer: Self) -> Self {
        if issuer.expires_s >= self.expires_s {
            return self;
        }

        let lifetime_s = self.lifetime_s().max(issuer.lifetime_s());
        Self { not_before_s: issuer.expires_s.saturating_sub(lifetime_s), ..issuer }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("not a valid certificate")]
pub struct InvalidCertificate;

impl Certificate {
    /// Parses a certificate without verifying it.
    pub fn parse(certificate: &CertificateDer<'_>) -> Result<Self, InvalidCertificate> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_malformed| InvalidCertificate)?;
        let names = parsed.subject_alternative_name().map_err(|_malformed| InvalidCertificate)?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let host_names = names.clone().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        let subject = names.filter_map(|name| match name {
            GeneralName::URI(uri) => subject_of(uri),
            _ => None,
        });
        let validity = parsed.validity();
        Ok(Self {
            subject: subject.take(1).next(),
            host_names: host_names.collect(),
            validity: Validity {
                not_before_s: validity.not_before.timestamp(),
                expires_s: validity.not_after.timestamp(),
            },
        })
    }
}

fn subject_of(uri: &str) -> Option<Subject> {
    match uri.strip_prefix(NODE) {
        Some(name) => NodeName::parse(name).ok().map(Subject::Node),
        None => (uri == OPERATOR).then_some(Subject::Operator),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_names_its_subject_by_a_uri() {
        let node = |name| Some(Subject::Node(NodeName::parse(name).unwrap()));
        assert_eq!(subject_of("ringkv://node/n1"), node("n1"));
        assert_eq!(subject_of("ringkv://operator"), Some(Subject::Operator));
        for other in ["ringkv://node/", "ringkv://node/a/b", "ringkv://operators", "https://n1", ""]
        {
            assert_eq!(subject_of(other), None, "{other}");
        }
    }

    #[test]
    fn renewal_is_overdue_in_the_last_sixth_of_the_lifetime_and_the_last_60_days() {
        const DAY: i64 = 24 * 3600;

        for (days, threshold_s) in [(1, DAY / 6), (90, 15 * DAY), (365, 60 * DAY), (3650, 60 * DAY)]
        {
            let validity = Validity { not_before_s: 0, expires_s: days * DAY };
            assert!(!validity.is_renewal_overdue(days * DAY - threshold_s), "{days} days");
            assert!(validity.is_renewal_overdue(days * DAY - threshold_s + 1), "{days} days");
        }
    }

    #[test]
    fn garbage_is_not_a_certificate() {
        for length in 0..64 {
            let bytes: Vec<u8> = (0..length).map(|byte: u8| byte.wrapping_mul(37)).collect();
            assert_eq!(Certificate::parse(&CertificateDer::from(bytes)), Err(InvalidCertificate));
        }
    }
}
